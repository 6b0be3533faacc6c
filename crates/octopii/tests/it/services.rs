//! What a program meets when it runs services on several nodes.

mod chunks;
mod endings;
mod fetches;
mod growth;
mod replicas;
mod servers;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use octopii::identity::{ClusterAuthority, PeerRole, Rights};
use octopii::rpc::{CallOptions, Context, Requests, Router};
use octopii::testing::{self, Configs};
use octopii::transfer::Digest;
use octopii::{
    Address, Bytes, ChunkSource, Client, Code, Config, IdentitySource, OctopiiNode, Replica,
    Replicated, Status,
};
use octopii_testkit::{eventually, simulated, world};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{SOON, fixture, soon};

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A node of the test's authority that takes no part in consensus.
fn alone(config: &Config) -> Config {
    Config { consensus: false, members: BTreeMap::new(), ..config.clone() }
}

async fn serve(config: &Config, router: Router) -> OctopiiNode {
    fixture::builder(alone(config)).router(router).start(&fixture::runtime()).await.unwrap()
}

/// Returns a caller, a server, and their directories.
async fn pair(router: Router) -> (OctopiiNode, OctopiiNode, Configs) {
    let configs = testing::configs(2);
    (serve(&configs[0], Router::new()).await, serve(&configs[1], router).await, configs)
}

fn authority(config: &Config) -> ClusterAuthority {
    let IdentitySource::LocalAuthority(dir) = &config.identity else {
        panic!("not a test configuration")
    };
    octopii::internal::local_authority(&octopii::vfs::RealVfs, dir).unwrap()
}

fn client(configs: &[Config], id: u64, rights: &Rights) -> Client {
    let identity = authority(&configs[0]).issue_with(id, PeerRole::Client, rights).unwrap();
    fixture::client(&identity, configs.iter().map(|config| config.bind), Duration::from_secs(15))
}

fn noise(len: usize, seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; len];
    octopii_testkit::Rng::labelled(seed, "noise").fill(&mut bytes);
    bytes
}

fn site(text: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("index.html"), text).unwrap();
    dir
}

fn counting() -> Router {
    let mut router = Router::new();
    router.register("double", |_: Context, n: u64| async move { Ok(2 * n) });
    router.register_server_stream("count", |_: Context, n: u64| async move {
        Ok(stream::iter((0..n).map(Ok)))
    });
    router
}

/// A queue of jobs in memory.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Queue {
    waiting: VecDeque<String>,
    taken: u64,
}

#[derive(Serialize, Deserialize)]
enum QueueCommand {
    Push(String),
    Pop,
    Drain,
}

impl Replicated for Queue {
    type Command = QueueCommand;
    type Reply = Vec<String>;

    fn apply(&mut self, command: QueueCommand) -> Vec<String> {
        let taken: Vec<_> = match command {
            QueueCommand::Push(job) => {
                self.waiting.push_back(job);
                Vec::new()
            }
            QueueCommand::Pop => self.waiting.pop_front().into_iter().collect(),
            QueueCommand::Drain => self.waiting.drain(..).collect(),
        };
        self.taken += taken.len() as u64;
        taken
    }
}

async fn replicas<T: Replicated + Default>(configs: &[Config]) -> Vec<Replica<T>> {
    let mut nodes = Vec::new();
    for config in configs {
        nodes.push(
            fixture::builder(config.clone())
                .replicate(T::default())
                .start(&fixture::runtime())
                .await
                .unwrap(),
        );
    }
    for node in &nodes {
        node.wait_for_leader(SOON).await.unwrap();
    }
    nodes
}

/// Starts peers that each share a directory `blobs`, and returns these directories too.
async fn sharing(count: usize) -> (Vec<OctopiiNode>, Vec<PathBuf>, Configs) {
    // Partial files expire by their real times.
    world::use_real_calendar();
    let configs = testing::configs(count);
    let mut nodes = Vec::new();
    let mut dirs = Vec::new();
    for config in configs.iter() {
        let dir = config.data_dir.with_extension("files").join("blobs");
        std::fs::create_dir_all(&dir).unwrap();
        nodes.push(
            fixture::builder(alone(config)).share(&dir).start(&fixture::runtime()).await.unwrap(),
        );
        dirs.push(dir);
    }
    (nodes, dirs, configs)
}

/// Resolves every name to the same addresses.
#[derive(Debug)]
struct Names(Vec<SocketAddr>);

impl octopii::network::Resolve for Names {
    fn resolve(&self, _: &str, _: u16) -> std::io::Result<Vec<SocketAddr>> {
        Ok(self.0.clone())
    }
}
