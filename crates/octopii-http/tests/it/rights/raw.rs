//! Streams of transfers by hand, as in `octopii-transfer/formats/transfer.md`.

use octopii::identity::Identity;
use octopii::transfer::InboxPolicy;
use octopii_testkit::DEADLINE;
use octopii_transport::{Endpoint, EndpointOptions, RecvStream, SendStream, StreamKind};
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use super::Fixture;

const BLOCK: [u8; 4096] = [7; 4096];
/// The relay key and the resume key of every offer.
const KEY: [u8; 16] = [9; 16];

pub(super) struct Raw(SendStream, RecvStream);

impl Fixture {
    pub(super) fn endpoint(&self, identity: &Identity) -> Endpoint {
        Endpoint::bind(self.node().executor(), identity, EndpointOptions::default()).unwrap()
    }
}

impl Raw {
    /// Begins a file of two blocks, with the purpose `raw`.
    pub(super) async fn begin(fixture: &Fixture, from: &Endpoint) -> Self {
        let mut raw = Self::offer(fixture, from, "raw").await;
        assert_eq!(raw.answer().await, 2);
        raw.block(0).await;
        raw
    }

    /// Returns whether the node relays that file.
    pub(super) async fn is_relayed(fixture: &Fixture, to: &Endpoint) -> bool {
        let mut raw = Self::open(fixture, to, 1).await;
        raw.write(14, &[&KEY, &[0; 8]]).await;
        raw.answer().await == 15
    }

    async fn open(fixture: &Fixture, from: &Endpoint, version: u8) -> Self {
        let connection = from.connect(fixture.node().local_addr()).await.unwrap();
        let (mut send, recv) = connection.open(StreamKind::Transfer).await.unwrap();
        send.write_all(&[version]).await.unwrap();
        Self(send, recv)
    }

    async fn offer(fixture: &Fixture, from: &Endpoint, purpose: &str) -> Self {
        let mut raw = Self::open(fixture, from, 2).await;
        let (block, size) = (4096_u32.to_le_bytes(), 8192_u64.to_le_bytes());
        let lengths = [purpose.len() as u8, 1, 0, 0, 0, 0, 0];
        raw.write(
            1,
            &[&[15], &[1; 16], &block, &size, &lengths, purpose.as_bytes(), b"f", &KEY, &KEY, &[0]],
        )
        .await;
        raw
    }

    async fn block(&mut self, index: usize) {
        let offset = (index as u64 * 4096).to_le_bytes();
        self.write(4, &[&offset, &BLOCK, &Sha256::digest(BLOCK.repeat(index + 1))]).await;
    }

    async fn write(&mut self, tag: u8, parts: &[&[u8]]) {
        let body = parts.concat();
        self.0
            .write_all(&[&[tag][..], &(body.len() as u32).to_le_bytes(), &body].concat())
            .await
            .unwrap();
    }

    /// Returns the tag of the next message, except progress.
    async fn answer(&mut self) -> u8 {
        loop {
            let mut header = [0; 5];
            timeout(DEADLINE, self.1.read_exact(&mut header)).await.unwrap().unwrap();
            let mut body = vec![0; u32::from_le_bytes(header[1..].try_into().unwrap()) as usize];
            self.1.read_exact(&mut body).await.unwrap();
            if header[0] != 6 {
                return header[0];
            }
        }
    }
}

#[tokio::test]
async fn unexpected_offer_ends_no_other_transfer() {
    let inbox = tempfile::tempdir().unwrap();
    let fixture =
        Fixture::with(|builder| builder.receive("raw", InboxPolicy::new(inbox.path()))).await;
    let [sender, limited] = [(10, ""), (11, "prefix=a")]
        .map(|(id, rights)| fixture.endpoint(&fixture.limited(id, rights)));
    let mut running = Raw::begin(&fixture, &sender).await;
    for purpose in ["raw", "octopii.tree", "octopii.packs", "octopii.fetch"] {
        assert_eq!(Raw::offer(&fixture, &limited, purpose).await.answer().await, 3, "{purpose}");
    }
    running.block(1).await;
    running.write(5, &[&8192_u64.to_le_bytes(), &Sha256::digest(BLOCK.repeat(2))]).await;
    assert_eq!(running.answer().await, 7, "no acknowledgement");
}
