//! A blob store. Three replicas keep each chunk under its digest, a write waits for two of them, and
//! a read asks any. The store then meets a slow replica, a damaged chunk and a crash.
//! `cargo run --example blob_store`
#![allow(clippy::disallowed_methods, reason = "an application uses the file system directly")]

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii::transfer::{
    Destination, Digest, Existing, Offer, ReceivePolicy, ReceivedChunk, Refusal, SendToAll,
};
use octopii::{Bytes, Config, OctopiiNode, OctopiiRuntime, testing};
use tokio::sync::Mutex;

type Failure = Box<dyn std::error::Error + Send + Sync>;

const PURPOSE: &str = "blob";
const QUORUM: usize = 2;

/// Stores each chunk in this directory, under the digest that its sender gives as its name.
struct ChunkPolicy(PathBuf);

impl ReceivePolicy for ChunkPolicy {
    fn accept(&self, offer: &Offer) -> Result<Destination, Refusal> {
        let Some(digest) = self.required_digest(offer) else {
            return Err(Refusal::rejected("name the chunk after its SHA-256"));
        };
        // Writing a chunk again repairs a damaged copy.
        let existing = Existing::Replace;
        Ok(Destination::File { dir: self.0.clone(), name: digest.to_string(), existing })
    }

    fn required_digest(&self, offer: &Offer) -> Option<Digest> {
        offer.name.as_ref()?.parse().ok()
    }

    fn received(&self, _: ReceivedChunk) {}
}

struct Replica {
    node: OctopiiNode,
    chunks: PathBuf,
    /// Stands for the database in which a real replica lists its chunks.
    index: Arc<Mutex<BTreeSet<Digest>>>,
}

impl Replica {
    async fn start(config: Config, runtime: &OctopiiRuntime) -> Result<Self, Failure> {
        let chunks = config.data_dir.with_extension("files").join("chunks");
        fs::create_dir_all(&chunks)?;

        // The file is durable by now. Its sender gets the acknowledgement when the index has it
        // too, or the refusal that the handler returns. A refused file would stay in the share, so
        // the policy decides who may write.
        let index = Arc::new(Mutex::new(BTreeSet::new()));
        let own_index = Arc::clone(&index);
        let enter = move |chunk: ReceivedChunk| {
            let index = Arc::clone(&own_index);
            async move {
                index.lock().await.insert(chunk.digest);
                Ok(())
            }
        };

        let node = OctopiiNode::builder(config)
            .receive_with(PURPOSE, ChunkPolicy(chunks.clone()), enter)
            .share(&chunks)
            .start(runtime)
            .await?;
        Ok(Self { node, chunks, index })
    }
}

struct BlobClient {
    node: OctopiiNode,
    replicas: Vec<SocketAddr>,
}

impl BlobClient {
    /// Returns when two replicas have the chunk, with a future of the results of all three.
    async fn put(&self, content: &Bytes) -> Result<(Digest, SendToAll<SocketAddr>), Failure> {
        let digest = Digest::of(content);
        let (results, remaining) = self
            .node
            .transfer_to_all(content.clone(), self.replicas.clone())
            .purpose(PURPOSE)
            .name(digest.to_string())
            .quorum(QUORUM)
            .with_remaining()
            .await;

        if results.iter().filter(|(_, result)| result.is_ok()).count() < QUORUM {
            return Err(format!("too few replicas have stored {digest}: {results:?}").into());
        }
        Ok((digest, remaining))
    }

    /// Reads a chunk from the first replica that has an intact copy.
    async fn get(&self, digest: Digest) -> Result<Vec<u8>, Failure> {
        let dir = tempfile::tempdir()?;
        let fetched = self.node.fetch_digest(digest, self.replicas.clone(), dir.path()).await?;
        Ok(fs::read(fetched.path)?)
    }
}

/// Returns the replicas that lack a chunk in the end. A real store would queue their repair.
async fn failed_replicas(remaining: SendToAll<SocketAddr>) -> Vec<SocketAddr> {
    let mut failed = Vec::new();
    for (replica, result) in remaining.await {
        if let Err(error) = result {
            println!("{replica} needs a repair: {error}");
            failed.push(replica);
        }
    }
    failed
}

/// Changes a file as a bad disk does, without a new modification time.
fn damage(path: &Path) -> std::io::Result<()> {
    let file = fs::File::options().write(true).open(path)?;
    let modified = file.metadata()?.modified()?;
    file.write_all_at(b"#", 0)?;
    file.set_modified(modified)
}

async fn run(runtime: &OctopiiRuntime) -> Result<(), Failure> {
    let configs = testing::configs(4);
    let plain = |config: &Config| Config { consensus: false, ..config.clone() };
    let mut replicas = Vec::new();
    for config in &configs[..3] {
        replicas.push(Replica::start(plain(config), runtime).await?);
    }
    let client = BlobClient {
        node: OctopiiNode::start(plain(&configs[3]), runtime).await?,
        replicas: replicas.iter().map(|replica| replica.node.local_addr()).collect(),
    };

    let first = Bytes::from("the first chunk");
    let busy_index = replicas[2].index.lock().await;
    let (digest, remaining) = client.put(&first).await?;
    drop(busy_index);
    assert!(failed_replicas(remaining).await.is_empty());
    assert!(replicas[2].index.lock().await.contains(&digest));
    println!("a slow replica delays no write, and gets the chunk later");

    assert_eq!(client.get(digest).await?, first);
    let copy = replicas[0].chunks.join(digest.to_string());
    damage(&copy)?;
    assert_eq!(client.get(digest).await?, first);
    let (_, remaining) = client.put(&first).await?;
    assert!(failed_replicas(remaining).await.is_empty());
    assert_eq!(fs::read(copy)?, first);
    println!("a read passes over a damaged copy, and a write repairs it");

    let second = Bytes::from("the second chunk");
    testing::crash(&replicas[0].node).await;
    let (digest, remaining) = client.put(&second).await?;
    assert_eq!(failed_replicas(remaining).await, [client.replicas[0]]);
    assert_eq!(client.get(digest).await?, second);
    println!("writes and reads continue after a crash");

    client.node.shutdown().await;
    for replica in &replicas[1..] {
        replica.node.shutdown().await;
    }
    Ok(())
}

fn main() -> Result<(), Failure> {
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(run(&runtime))
}

#[test]
fn store_survives_a_slow_replica_a_damaged_chunk_and_a_crash() -> Result<(), Failure> {
    main()
}
