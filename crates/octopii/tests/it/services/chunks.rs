//! Calls about chunks: their common types, and the search by digest.

use std::fs;
use std::sync::Mutex;

use octopii::rpc::{Bincode, Codec, Encoding, Json, Servers};
use octopii::transfer::FetchError;

use super::*;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind")]
pub(crate) enum Piece {
    Stored { digest: Digest },
    Inline { content: Bytes },
}

octopii::service! {
    mod chunks = "chunks" {
        fn hash(content: Bytes) -> Digest;
        fn echo(digest: Digest, pieces: Vec<Piece>) -> (Digest, Vec<Piece>);
    }
}

impl chunks::Service for () {
    async fn hash(&self, _: Context, content: Bytes) -> Result<Digest, Status> {
        Ok(Digest::of(&content))
    }

    async fn echo(
        &self,
        _: Context,
        digest: Digest,
        pieces: Vec<Piece>,
    ) -> Result<(Digest, Vec<Piece>), Status> {
        Ok((digest, pieces))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn digests_and_bytes_travel_in_every_encoding() {
    let mut router = Router::new();
    chunks::register(&mut router, ());
    let (caller, server, _configs) = pair(router).await;
    let content = Bytes::from(noise(1000, 1));
    let digest = Digest::of(&content);
    assert_eq!(Json::encode(&digest).unwrap(), format!("\"{digest}\"").as_bytes());
    assert_eq!(Bincode::encode(&digest).unwrap(), digest.0);

    for encoding in [Encoding::Native, Encoding::Json] {
        let mut options = CallOptions::new(SOON);
        options.encoding = encoding;
        let client = chunks::Client::new(caller.rpc(), server.local_addr(), options);
        assert_eq!(client.hash(content.clone()).await, Ok(digest));
        let both = vec![Piece::Stored { digest }, Piece::Inline { content: content.clone() }];
        for pieces in [Vec::new(), both] {
            assert_eq!(client.echo(digest, pieces.clone()).await, Ok((digest, pieces)));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_of_transfers_and_fetches_have_a_true_code() {
    let (nodes, dirs, configs) = sharing(3).await;
    let [one, two] = [1, 2].map(|at| nodes[at].local_addr());
    let fetch = async |peers: &[&str]| {
        let fetched = nodes[0].fetch_digest(Digest::of(b"absent"), peers.to_vec(), &dirs[0]).await;
        Status::from(fetched.unwrap_err()).code
    };
    assert_eq!(fetch(&[&one.to_string()]).await, Code::NotFound);
    assert_eq!(fetch(&[&one.to_string(), &two.to_string()]).await, Code::NotFound);
    assert_eq!(fetch(&[&one.to_string(), "no address"]).await, Code::InvalidArgument);
    assert_eq!(fetch(&[]).await, Code::InvalidArgument);
    let error = nodes[0].transfer(dirs[0].join("absent"), one).await.unwrap_err();
    assert_eq!(Status::from(error).code, Code::NotFound);

    // The handler has run, so its caller must not learn that the call was not executed.
    let unreachable = || FetchError::from(octopii::network::ConnectError::EndpointClosed);
    assert_eq!(Status::from(unreachable()).code, Code::Unavailable);
    let mut router = Router::new();
    router.register(
        "work",
        move |_: Context, (): ()| async move { Ok::<(), _>(Err(unreachable())?) },
    );
    nodes[2].shutdown().await;
    let server = serve(&configs[2], router).await;
    let called = nodes[1].rpc().call::<_, ()>(server.local_addr(), "work", &(), SOON).await;
    assert_eq!(called.unwrap_err().code, Code::Unknown);
}

/// A search of everything would hash the large file first, which takes minutes.
#[tokio::test(flavor = "multi_thread")]
async fn a_chunk_is_found_by_its_name_and_beside_a_search() {
    let (nodes, dirs, _configs) = sharing(2).await;
    let fetch = |digest| nodes[1].fetch_digest(digest, [nodes[0].local_addr()], &dirs[1]);
    let honest = Digest::of(b"honest");
    fs::write(dirs[0].join(honest.to_string()), "forged").unwrap();
    assert_eq!(Status::from(fetch(honest).await.unwrap_err()).code, Code::NotFound);
    fs::write(dirs[0].join("other name"), "honest").unwrap();
    fetch(honest).await.unwrap();

    fs::create_dir(dirs[0].join("a")).unwrap();
    fs::File::create(dirs[0].join("a/ large")).unwrap().set_len(1 << 40).unwrap();
    let named = async {
        for layout in 0..5 {
            let content = format!("chunk {layout}");
            let hex = Digest::of(content.as_bytes()).to_string();
            let (first, second) = (&hex[..2], &hex[2..4]);
            let dir = ["", first, &format!("{first}/{second}"), "a", &format!("b/{first}")]
                .map(|dir| dirs[0].join(dir));
            fs::create_dir_all(&dir[layout]).unwrap();
            fs::write(dir[layout].join(&hex), content).unwrap();
            fetch(hex.parse().unwrap()).await.unwrap();
        }
    };
    tokio::select! {
        biased;
        searched = fetch(Digest::of(b"absent")).into_future() => panic!("{searched:?}"),
        () = soon("the named chunks", named) => {}
    }
}

#[simulated]
async fn retries_cover_the_first_dial_of_a_fetch() {
    let configs = testing::configs(2);
    let dir = site("content");
    let mut impatient = alone(&configs[0]);
    impatient.endpoint.connect_timeout = Some(ms(300));
    let builder = fixture::builder(impatient);
    let node = builder.start(&fixture::runtime()).await.unwrap();
    let fetch = |peers: &[SocketAddr], name| {
        let to = configs[0].data_dir.with_extension(name);
        node.fetch_digest(Digest::of(b"content"), peers.to_vec(), to)
    };
    let late = configs[1].bind;
    fetch(&[late], "none").await.unwrap_err();

    let starting = async {
        sleep(ms(800)).await;
        fixture::builder(alone(&configs[1]))
            .share(dir.path())
            .start(&fixture::runtime())
            .await
            .unwrap()
    };
    let alone = fetch(&[late], "alone").retries(20).into_future();
    let second = fetch(&[crate::free_address(), late], "second").retries(20).into_future();
    let (alone, second, _peer) = tokio::join!(alone, second, starting);
    assert_eq!((alone.unwrap().peer, second.unwrap().peer), (late, late));
}

/// Answers with its address, and fails without one.
#[derive(Debug, Default)]
struct Dns(Mutex<Option<SocketAddr>>);

impl octopii::network::Resolve for Dns {
    fn resolve(&self, _: &str, _: u16) -> std::io::Result<Vec<SocketAddr>> {
        let found = self.0.lock().unwrap().map(|addr| vec![addr]);
        found.ok_or_else(|| std::io::Error::other("temporary failure"))
    }
}

#[simulated]
async fn a_quiet_client_keeps_its_servers_while_dns_is_down() {
    let configs = testing::configs(2);
    let server = serve(&configs[1], counting()).await;
    let dns = Arc::new(Dns(Mutex::new(Some(server.local_addr()))));
    let builder = fixture::builder(alone(&configs[0])).resolver(dns.clone());
    let caller = builder.start(&fixture::runtime()).await.unwrap();
    let servers = Servers::new(["workers:4700"]);
    // This starts no probes, so the client is as quiet as one that has rested.
    assert_eq!(servers.addresses(caller.rpc()).await, Ok(vec![server.local_addr()]));

    *dns.0.lock().unwrap() = None;
    eventually("the cached answer expires", async || {
        Servers::new(["workers:4700"]).addresses(caller.rpc()).await.is_err()
    })
    .await;
    assert_eq!(servers.addresses(caller.rpc()).await, Ok(vec![server.local_addr()]));
    assert_eq!(caller.rpc().call::<_, u64>(&servers, "double", &1u64, SOON).await, Ok(2));
}
