use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::OnceLock;

use futures_util::future::BoxFuture;
use octopii_files::internal::FileNodeBuilder;
use octopii_rpc::{Bincode, Codec, Router};
use octopii_transfer::{Exclude, TransferPlan};
use octopii_transport::{ClusterAuthority, NodeId, PeerRole};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::io::DuplexStream;
use tokio::runtime::{Builder, Runtime};

use super::*;
use crate::delegation::Delegation;
use crate::node::{self, NodeNetworkConfig};
use crate::paths::foreign_links::LinkPolicy;
use crate::protocol::message::{ReceivePermissions, encode_paths};
use crate::protocol::permits::{Permit, Permits};

/// The tests give no task with a job, and search for no sources.
struct NoJobs;

impl JobHandler for NoJobs {
    fn serve_rsync(
        &self,
        _: &[u8],
        _: FileNodeBuilder,
        _: Arc<OnceLock<FileNode>>,
    ) -> io::Result<(FileNodeBuilder, Vec<u8>)> {
        unreachable!()
    }

    fn serve_sources(&self, _: NodeId, _: LinkPolicy, _: &Executor) -> Router {
        Router::new()
    }

    fn after_switch(&self, _: &[u8]) -> io::Result<AfterSwitch> {
        unreachable!()
    }

    fn send(&self, _: Delegation, _: DuplexStream) -> BoxFuture<'_, io::Result<()>> {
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
    runtime: Runtime,
    authority: ClusterAuthority,
    dir: TempDir,
    remotes: Mutex<Vec<FileNode>>,
}

impl Scene {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        for name in ["site", "there"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        std::fs::write(dir.path().join("site/page"), "page").unwrap();
        Self {
            runtime: Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap(),
            authority: ClusterAuthority::generate().unwrap(),
            dir,
            remotes: Mutex::default(),
        }
    }

    fn executor(&self) -> Executor {
        Executor::new(self.runtime.handle().clone())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    async fn remote(&self, task: Task) -> FileNode {
        self.remote_with(task, Vec::new()).await
    }

    /// Starts a destination of `send --from` with the file `there/site/old`. Returns the node of
    /// the source host, and the address of the destination.
    async fn destination(
        &self,
        consent: ReceivePermissions,
        permits: &Permits,
    ) -> (FileNode, SocketAddr) {
        std::fs::create_dir(self.path("there/site")).unwrap();
        std::fs::write(self.path("there/site/old"), "old").unwrap();
        let job = Bincode::encode(permits).unwrap();
        let remote = self.remote_with(Task::ReceiveFrom(consent), job).await;
        let addr = remote.local_addr();
        self.remotes.lock().push(remote);
        (self.node(&self.authority, CLIENT).await, addr)
    }

    async fn remote_with(&self, task: Task, job: Vec<u8>) -> FileNode {
        let identity = self.authority.issue_as(HOST, PeerRole::Client).unwrap().to_pem();
        let request = Request {
            tcp: false,
            bulk: false,
            encrypted: false,
            silence: SILENCE,
            items: 1,
            probe: None,
            proxied: false,
            login: 0,
            source: None,
            identity,
            client: CLIENT,
            port: 0,
            path: self.path("there").into(),
            task,
            file: None,
            links: LinkPolicy::Checked,
            suspects: Vec::new(),
            job,
        };
        let side =
            RemoteSide { machine: this_machine(), executor: &self.executor(), jobs: &NoJobs };
        task::start(&side, &request, &Tunnels::default()).await.unwrap().0.node().clone()
    }

    async fn node(&self, authority: &ClusterAuthority, id: NodeId) -> FileNode {
        let (identity, bind) =
            (authority.issue_as(id, PeerRole::Client).unwrap(), ([127, 0, 0, 1], 0).into());
        let network = NodeNetworkConfig {
            machine: &*this_machine(),
            bind,
            listens: false,
            tunnels: &Tunnels::default(),
            is_tcp: false,
            silence: SILENCE,
        };
        node::start(&self.executor(), identity, network, &Ok).await.unwrap().node().clone()
    }

    /// Sends a file and a directory, and checks that both fail with these words.
    async fn is_refused(&self, from: &FileNode, to: SocketAddr, words: &str) {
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
        let remote = scene.remote(Task::Receive(ReceivePermissions::default())).await;
        let addr = remote.local_addr();
        let stranger = scene.node(&ClusterAuthority::generate().unwrap(), CLIENT).await;
        stranger.endpoint().connect(addr).await.unwrap_err();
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
        let job = encode_paths(&[scene.path("there").into()]);
        let remote = scene.remote_with(Task::plain_share(), job).await;
        let addr = remote.local_addr();
        let other = scene.node(&scene.authority, OTHER_HOST).await;
        let typed = |path| scene.path(path).to_str().unwrap().to_owned();
        other.fetch(addr, typed("there"), scene.path("copy")).await.unwrap_err();
        let client = scene.node(&scene.authority, CLIENT).await;
        client.fetch(addr, typed("there"), scene.path("copy")).await.unwrap();
        scene.is_refused(&client, addr, "has not asked").await;
        // The host cannot use the connection of a pull to send something else.
        let connections = remote.connections();
        let back = connections.iter().find(|connection| connection.peer.node_id == CLIENT).unwrap();
        scene.is_refused(&remote, back.remote, "has not asked").await;
    }));
}

/// Permits the directory `site` without its keys, and the file `page`.
fn permits() -> Permits {
    let mut exclude = Exclude::default();
    exclude.add("*.key");
    let items = vec![Permit::directory("site".into(), &exclude), Permit::file("page".into())];
    Permits { items, ..Permits::default() }
}

fn plan(change: impl FnOnce(&mut TransferPlan) -> &mut TransferPlan) -> TransferPlan {
    let mut plan = TransferPlan::push();
    change(&mut plan);
    plan
}

#[test]
fn a_source_host_can_use_only_the_typed_names() {
    let scene = Scene::new();
    scene.runtime.block_on(Box::pin(async {
        let (source, addr) = scene.destination(ReceivePermissions::default(), &permits()).await;
        for (path, name) in
            [("site", ".ssh"), ("site/page", ".bashrc"), ("site", "page"), ("site/page", "site")]
        {
            let renamed = plan(|plan| plan.set_name(Some(name.into())));
            let error = source.transfer(scene.path(path), addr).plan(renamed).await.unwrap_err();
            assert!(error.to_string().contains("has not asked"), "{path} as {name}: {error}");
        }

        let other = scene.node(&scene.authority, OTHER_HOST).await;
        other.transfer(scene.path("site"), addr).await.unwrap_err();
        source.transfer(scene.path("site"), addr).await.unwrap();
        source.transfer(scene.path("site/page"), addr).await.unwrap();
        source.fetch(addr, "site", scene.path("copy")).await.unwrap_err();
    }));
}

#[test]
fn a_source_host_cannot_add_options() {
    let scene = Scene::new();
    scene.runtime.block_on(Box::pin(async {
        let (source, addr) = scene.destination(ReceivePermissions::default(), &permits()).await;
        let send = |plan| source.transfer(scene.path("site"), addr).plan(plan);
        send(plan(|plan| plan.set_delete(true))).await.unwrap_err();
        assert!(scene.path("there/site/old").exists());
        send(plan(|plan| plan.set_link_dest(vec![scene.path("site")]))).await.unwrap_err();

        std::os::unix::fs::symlink("page", scene.path("site/link")).unwrap();
        assert_eq!(
            send(plan(|plan| plan)).await.unwrap_err().into_receipt().unwrap().failures().len(),
            1
        );
        std::fs::hard_link(scene.path("site/page"), scene.path("site/same")).unwrap();
        send(plan(|plan| plan.set_archive(true))).await.unwrap_err();
        assert!(!scene.path("there/site/link").exists() && !scene.path("there/site/same").exists());
    }));
}

#[test]
fn a_source_host_cannot_drop_the_patterns() {
    let scene = Scene::new();
    scene.runtime.block_on(Box::pin(async {
        let consent = ReceivePermissions { delete: true, ..ReceivePermissions::default() };
        let (source, addr) = scene.destination(consent, &permits()).await;
        std::fs::write(scene.path("there/site/tls.key"), "own").unwrap();
        source.transfer(scene.path("site"), addr).delete().await.unwrap();
        assert!(!scene.path("there/site/old").exists());

        std::fs::write(scene.path("site/tls.key"), "foreign").unwrap();
        source.transfer(scene.path("site"), addr).await.unwrap_err();
        assert_eq!(std::fs::read(scene.path("there/site/tls.key")).unwrap(), b"own");
    }));
}

#[test]
fn a_source_host_cannot_remove_more_with_further_transfers() {
    let scene = Scene::new();
    scene.runtime.block_on(Box::pin(async {
        let consent = ReceivePermissions { delete: true, ..ReceivePermissions::default() };
        let permits = Permits { max_delete: Some(1), ..permits() };
        let (source, addr) = scene.destination(consent, &permits).await;
        source.transfer(scene.path("site"), addr).delete().await.unwrap();

        std::fs::rename(scene.path("site/page"), scene.path("site/other")).unwrap();
        source.transfer(scene.path("site"), addr).delete().await.unwrap_err();
        assert!(scene.path("there/site/page").exists() && !scene.path("there/site/old").exists());
    }));
}

#[test]
fn a_source_host_changes_nothing_in_a_dry_run() {
    let scene = Scene::new();
    scene.runtime.block_on(Box::pin(async {
        let consent = ReceivePermissions { dry_run: true, ..ReceivePermissions::default() };
        let (source, addr) = scene.destination(consent, &permits()).await;
        source.transfer(scene.path("site"), addr).await.unwrap_err();
        source.transfer(scene.path("site/page"), addr).await.unwrap_err();
        assert_eq!(scene.path("there").read_dir().unwrap().count(), 1);
        assert!(!scene.path("there/site/page").exists());

        // A file with the same content would only get the time and mode of the source.
        let copy = scene.path("there/page");
        std::fs::write(&copy, "page").unwrap();
        let modified = scene.path("site/page").metadata().unwrap().modified().unwrap();
        std::fs::File::open(&copy).unwrap().set_modified(modified).unwrap();
        std::fs::set_permissions(&copy, PermissionsExt::from_mode(0o600)).unwrap();
        source.transfer(scene.path("site/page"), addr).await.unwrap_err();
        assert_eq!(copy.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }));
}
