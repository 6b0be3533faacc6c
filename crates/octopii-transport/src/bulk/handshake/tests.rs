use std::io::{Read, Write};

use bytes::Bytes;
use tokio::net::TcpListener;

use super::*;
use crate::ClusterAuthority;

const SECRET: BulkSecret = [5; 32];

fn side(own: &Identity, peer: &Identity, is_client: bool) -> BulkHandshake {
    BulkHandshake {
        own: Arc::new(own.clone()),
        peer: CertificateHash::of(&peer.chain()[0]),
        is_client,
        time: Arc::new(FixedTime(UnixTime::now())),
    }
}

/// Returns node 1, node 2, and another valid certificate of node 2.
fn identities() -> [Identity; 3] {
    let authority = ClusterAuthority::generate().unwrap();
    [1, 2, 2].map(|id| authority.issue(id).unwrap())
}

async fn sockets() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    (near, listener.accept().await.unwrap().0)
}

async fn connect(
    sender: BulkHandshake,
    receiver: BulkHandshake,
    shown: BulkSecret,
) -> (io::Result<BulkWriter>, io::Result<BulkReader>) {
    let (near, far) = sockets().await;
    let sending = async {
        let mut writer = sender.as_sender(near).await?;
        writer.push(&Bytes::copy_from_slice(&shown))?;
        writer.flush().await?;
        Ok(writer)
    };
    tokio::join!(sending, receiver.as_receiver(far, &SECRET))
}

/// Pieces around the length of a record. They end with zeroes, which must not count as padding.
fn pieces() -> Vec<Vec<u8>> {
    [1, 16_383, 16_384, 16_385, 300_000]
        .map(|len| (0..len).rev().map(|n| (n % 251) as u8).collect())
        .into()
}

#[tokio::test]
async fn sender_without_the_secret_is_refused() {
    let [one, two, _] = identities();
    for is_client in [true, false] {
        let attempt =
            |shown| connect(side(&one, &two, is_client), side(&two, &one, !is_client), shown);
        attempt(SECRET).await.1.unwrap();
        let error = attempt([6; 32]).await.1.unwrap_err();
        assert!(error.to_string().contains("secret"), "{error}");
    }
}

#[tokio::test]
async fn another_certificate_is_refused_in_each_role() {
    let [one, two, other] = identities();
    for is_client in [true, false] {
        let honest = || side(&one, &two, is_client);
        let stranger = || side(&other, &one, !is_client);
        let at_sender = connect(honest(), stranger(), SECRET).await.0.unwrap_err();
        let at_receiver = connect(stranger(), honest(), SECRET).await.1.unwrap_err();
        for error in [at_sender, at_receiver] {
            assert!(error.to_string().contains("different certificate on the TCP"), "{error}");
        }
    }
}

#[tokio::test]
async fn rustls_reads_our_records() {
    let [one, two, _] = identities();
    for is_client in [true, false] {
        let (near, mut far) = sockets().await;
        let ours = async {
            let mut writer = side(&one, &two, is_client).as_sender(near).await.unwrap();
            for piece in pieces() {
                writer.push(&piece.into()).unwrap();
            }
            writer.push_end().unwrap();
            writer.flush().await.unwrap();
            writer
        };
        let theirs = async {
            let mut tls = side(&two, &one, !is_client).begin().unwrap();
            exchange(&mut tls, &mut far).await.unwrap();
            let mut content = Vec::new();
            // The read succeeds only after `close_notify`.
            while tls.reader().read_to_end(&mut content).is_err() {
                let record = read_record(&mut far).await.unwrap();
                let mut rest = &record[..];
                while !rest.is_empty() {
                    tls.read_tls(&mut rest).unwrap();
                }
                tls.process_new_packets().unwrap();
            }
            content
        };
        let (_writer, content) = tokio::join!(ours, theirs);
        assert!(content == pieces().concat());
    }
}

#[tokio::test]
async fn we_read_the_records_of_rustls() {
    let [one, two, _] = identities();
    for is_client in [true, false] {
        let (mut near, mut far) = sockets().await;
        let ours = async {
            let (sequence, secrets) = side(&one, &two, is_client).run(&mut near).await.unwrap().rx;
            let mut reader = BulkReader::tcp(near, RecordCipher::new(sequence, secrets).unwrap());
            let mut content = Vec::new();
            while let Some(chunk) = reader.read().await.unwrap() {
                content.extend(chunk);
            }
            content
        };
        let theirs = async {
            let mut tls = side(&two, &one, !is_client).begin().unwrap();
            exchange(&mut tls, &mut far).await.unwrap();
            tls.set_buffer_limit(None);
            for piece in pieces() {
                tls.writer().write_all(&piece).unwrap();
            }
            tls.send_close_notify();
            exchange(&mut tls, &mut far).await.unwrap();
        };
        let (content, ()) = tokio::join!(ours, theirs);
        assert!(content == pieces().concat());
    }
}
