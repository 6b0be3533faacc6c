use std::path::PathBuf;
use std::sync::OnceLock;

use futures_util::future::BoxFuture;
use octopii::identity::{ClusterAuthority, PeerRole};
use octopii::{NodeBuilder, NodeId};
use tempfile::TempDir;

use super::*;
use crate::node::{self, Network};

/// The tests give no task with a job.
struct NoJobs;

impl Jobs for NoJobs {
    fn serve_rsync(
        &self,
        _: &[u8],
        _: NodeBuilder,
        _: Arc<OnceLock<OctopiiNode>>,
    ) -> (NodeBuilder, String) {
        unreachable!()
    }

    fn after_switch(&self, _: &[u8]) -> io::Result<AfterSwitch> {
        unreachable!()
    }

    fn finish(&self) -> BoxFuture<'_, ()> {
        unreachable!()
    }
}

const CLIENT: NodeId = 1;
const HOST: NodeId = 2;
const OTHER_HOST: NodeId = 3;

/// A command with its authority, and the directories `site` and `there`.
struct Scene {
    runtime: OctopiiRuntime,
    authority: ClusterAuthority,
    dir: TempDir,
}

impl Scene {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        for name in ["site", "there"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        std::fs::write(dir.path().join("site/page"), "page").unwrap();
        Self {
            runtime: OctopiiRuntime::new(1),
            authority: ClusterAuthority::generate().unwrap(),
            dir,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    async fn remote(&self, task: Task) -> OctopiiNode {
        let identity = self.authority.issue_as(HOST, PeerRole::Client).unwrap().to_pem();
        let request = Request {
            tcp: false,
            bulk: false,
            silence: None,
            items: 1,
            probe: None,
            proxied: false,
            identity,
            client: CLIENT,
            port: 0,
            path: self.path("there").into(),
            task,
            file: None,
            more: Vec::new(),
            job: Vec::new(),
        };
        task::start(&self.runtime, &request, &Tunnels::default(), &NoJobs)
            .await
            .unwrap()
            .0
            .node()
            .clone()
    }

    async fn node(&self, authority: &ClusterAuthority, id: NodeId) -> OctopiiNode {
        let (identity, bind) =
            (authority.issue_as(id, PeerRole::Client).unwrap(), ([127, 0, 0, 1], 0).into());
        let network = Network {
            bind,
            listens: false,
            tunnels: &Tunnels::default(),
            is_tcp: false,
            silence: SILENCE,
        };
        node::start(&self.runtime, identity, network, &Ok).await.unwrap().node().clone()
    }

    /// Sends a file and a directory, and checks that both fail with these words.
    async fn is_refused(&self, from: &OctopiiNode, to: SocketAddr, words: &str) {
        for source in ["site/page", "site"] {
            let error = from.transfer(self.path(source), to).await.unwrap_err().to_string();
            assert!(error.contains(words), "{source}: {error}");
        }
        assert!(!self.path("there/page").exists() && !self.path("there/site").exists());
    }
}

#[test]
fn only_the_command_can_write_and_only_as_it_has_asked() {
    let scene = Scene::new();
    scene.runtime.block_on(Box::pin(async {
        let remote = scene
            .remote(Task::Receive { delete: false, force: false, archive: false, dry_run: false })
            .await;
        let addr = remote.local_addr();
        let stranger = scene.node(&ClusterAuthority::generate().unwrap(), CLIENT).await;
        stranger.connect(addr).await.unwrap_err();
        scene
            .is_refused(&scene.node(&scene.authority, OTHER_HOST).await, addr, "has not asked")
            .await;
        let client = scene.node(&scene.authority, CLIENT).await;
        client.transfer(scene.path("site"), addr).delete().await.unwrap_err();
        client.transfer(scene.path("site"), addr).await.unwrap();
        client.fetch(addr, "there", scene.path("copy")).await.unwrap_err();
    }));
}

#[test]
fn only_the_command_can_read_and_nobody_can_write() {
    let scene = Scene::new();
    scene.runtime.block_on(Box::pin(async {
        let remote = scene.remote(Task::plain_share()).await;
        let addr = remote.local_addr();
        let other = scene.node(&scene.authority, OTHER_HOST).await;
        other.fetch(addr, "there", scene.path("copy")).await.unwrap_err();
        let client = scene.node(&scene.authority, CLIENT).await;
        client.fetch(addr, "there/../site", scene.path("copy")).await.unwrap_err();
        client.fetch(addr, "there", scene.path("copy")).await.unwrap();
        scene.is_refused(&client, addr, "has not asked").await;
        // The host cannot use the connection of a pull to send something else.
        let connections = remote.connections();
        let back = connections.iter().find(|connection| connection.peer.node_id == CLIENT).unwrap();
        scene.is_refused(&remote, back.remote, "has not asked").await;
    }));
}
