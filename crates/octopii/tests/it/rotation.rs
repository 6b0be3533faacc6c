//! Tests of replacing the key of a running node: which nodes may issue the certificate, and the
//! state after a failed change.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use bytes::Bytes;
use octopii::identity::{ClusterAuthority, PeerRole, RevocationSubject, RotateError};
use octopii::network::Executor;
use octopii::rpc::{Bincode, Codec, Context, Router, RpcClient, ServerOptions};
use octopii::vfs::{RealVfs, Vfs};
use octopii::{Code, Config, IdentitySource, OctopiiNode, OctopiiRuntime, Status};
use octopii_rpc::{Server, StreamKind};
use octopii_testkit::eventually;
use octopii_transport::{Endpoint, EndpointOptions};
use octopii_vfs::VfsLayer;
use tempfile::tempdir;

use crate::write_secret;

const RENEW: &str = "octopii.renew";
const SOON: Duration = Duration::from_secs(60);

/// Configuration of an issuing node.
fn issuing(home: &Path, file: &Path) -> Config {
    Config {
        authority: Some(file.to_owned()),
        consensus: false,
        ..Config::new(home.join("issuing"))
    }
}

fn authority(home: &Path) -> (ClusterAuthority, PathBuf) {
    let authority = ClusterAuthority::generate().unwrap();
    let file = home.join("authority.pem");
    write_secret(&file, &authority.to_pem());
    (authority, file)
}

/// Starts a node with its key in the data directory. It does not issue certificates.
async fn victim(
    home: &Path,
    authority: &ClusterAuthority,
    runtime: &OctopiiRuntime,
) -> OctopiiNode {
    let dir = home.join("victim");
    std::fs::create_dir(&dir).unwrap();
    write_secret(&dir.join("identity.pem"), &authority.issue(7).unwrap().to_pem());
    OctopiiNode::start(Config { consensus: false, ..Config::new(dir) }, runtime).await.unwrap()
}

/// Answers a request of node 7.
fn certificate_for(request: &[u8], authority: &ClusterAuthority) -> Bytes {
    let key = request[..32].try_into().unwrap();
    let certified = authority.certify(7, PeerRole::Member, &key).unwrap();
    Bincode::encode(&certified.to_bytes()).unwrap().into()
}

type Answer = Pin<Box<dyn Future<Output = Result<Bytes, Status>> + Send>>;

/// A certificate holder that gives manipulated answers to requests for certificates.
struct ForgingIssuer {
    endpoint: Endpoint,
    asked: Arc<AtomicUsize>,
    _server: Server,
}

impl ForgingIssuer {
    fn new(
        executor: &Executor,
        authority: &ClusterAuthority,
        role: PeerRole,
        answer: impl Fn(Bytes, RpcClient) -> Answer + Send + Sync + 'static,
    ) -> Self {
        let identity = authority.issue_as(66, role).unwrap();
        let endpoint = Endpoint::bind(executor, &identity, EndpointOptions::default()).unwrap();
        let (asked, rpc) =
            (Arc::new(AtomicUsize::new(0)), RpcClient::new(&endpoint, StreamKind::Rpc));
        let counting = Arc::clone(&asked);
        let mut router = Router::new();
        router.register_raw(RENEW, move |_: Context, request: Bytes| {
            counting.fetch_add(1, Ordering::Relaxed);
            answer(request, rpc.clone())
        });
        let server =
            Server::spawn(&endpoint, StreamKind::Rpc, router, ServerOptions::default()).unwrap();
        Self { endpoint, asked, _server: server }
    }

    /// Creates a forger that returns certificates for node 7 from the authority `by`.
    fn forging(
        executor: &Executor,
        ours: &ClusterAuthority,
        role: PeerRole,
        by: ClusterAuthority,
    ) -> Self {
        Self::new(executor, ours, role, move |request, _| {
            let answer = certificate_for(&request, &by);
            Box::pin(async move { Ok(answer) })
        })
    }

    /// Creates a forger that forwards each request to the issuing node under its own identity.
    fn relaying(
        executor: &Executor,
        ours: &ClusterAuthority,
        to: SocketAddr,
        answer: &Arc<Mutex<Option<Result<Bytes, Status>>>>,
    ) -> Self {
        let answer = Arc::clone(answer);
        Self::new(executor, ours, PeerRole::Member, move |request, rpc| {
            let answer = Arc::clone(&answer);
            Box::pin(async move {
                let told = rpc.call_raw(to, RENEW, request, SOON).await;
                answer.lock().unwrap().insert(told).clone()
            })
        })
    }
}

#[test]
fn forged_certificates_are_refused() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let (ours, file) = authority(home.path());
        let issuing = OctopiiNode::start(issuing(home.path(), &file), &runtime).await.unwrap();
        let victim = victim(home.path(), &ours, &runtime).await;
        let on_disk = || std::fs::read(victim.data_dir().join("identity.pem")).unwrap();
        let (before, hash, executor) =
            (on_disk(), victim.identity().hash(), victim.executor().clone());
        let passed_on = Arc::new(Mutex::new(None));
        let own = || ours.successor().unwrap().without_predecessors();
        let forgers = [
            ForgingIssuer::forging(&executor, &ours, PeerRole::Member, own()),
            ForgingIssuer::relaying(&executor, &ours, issuing.local_addr(), &passed_on),
        ];
        for forger in &forgers {
            victim.rotate_identity(Some(forger.endpoint.local_addr().into())).await.unwrap_err();
            assert_eq!(forger.asked.load(Ordering::Relaxed), 1);
            assert!(on_disk() == before, "the old key is gone");
            assert_eq!(victim.identity().hash(), hash);
        }
        // The issuing node does not certify a key on behalf of another node.
        let answer = passed_on.lock().unwrap().take().expect("the forger has asked");
        assert_eq!(answer.unwrap_err().code, Code::PermissionDenied);
        // The victim sends no request to a node that is not a member.
        for role in [PeerRole::Client, PeerRole::Operator] {
            let authority = ClusterAuthority::from_pem(&ours.to_pem()).unwrap();
            let forger = ForgingIssuer::forging(&executor, &ours, role, authority);
            let error = victim
                .rotate_identity(Some(forger.endpoint.local_addr().into()))
                .await
                .unwrap_err();
            assert!(matches!(error, RotateError::NotIssued(_)), "{error}");
            assert!(error.to_string().contains("instead of a member"), "{error}");
            assert_eq!(forger.asked.load(Ordering::Relaxed), 0);
        }
        let renewed = victim.rotate_identity(Some(issuing.local_addr().into())).await.unwrap();
        assert_eq!(victim.identity().hash(), renewed);
        assert!(String::from_utf8(on_disk()).unwrap() == victim.identity().to_pem());
    });
}

/// A connection to an earlier process of the issuing node fails a call with either code.
#[test]
fn rotation_asks_again_after_a_lost_call() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let (ours, _) = authority(home.path());
        let node = victim(home.path(), &ours, &runtime).await;
        let signer = ClusterAuthority::from_pem(&ours.to_pem()).unwrap();
        let failures = Mutex::new(vec![Code::Unknown, Code::Unavailable]);
        let answer = move |request: Bytes, _| -> Answer {
            let result = match failures.lock().unwrap().pop() {
                Some(code) => Err(Status::new(code, "the connection was lost")),
                None => Ok(certificate_for(&request, &signer)),
            };
            Box::pin(async move { result })
        };
        let issuer = ForgingIssuer::new(node.executor(), &ours, PeerRole::Member, answer);

        let renewed = node.rotate_identity(Some(issuer.endpoint.local_addr().into())).await;

        // Like an issuing node of 0.1.6, this one cannot revoke the old key.
        assert!(matches!(renewed, Err(RotateError::OldKeyStays(_))), "{renewed:?}");
        assert_eq!(issuer.asked.load(Ordering::Relaxed), 3);
    });
}

/// The real file system, but renames to `identity.pem` wait while the gate is shut.
#[derive(Debug)]
struct GatedVfs(Arc<RenameGate>);

#[derive(Debug, Default)]
struct RenameGate {
    state: Mutex<RenameGateState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct RenameGateState {
    shut: bool,
    waiting: usize,
}

impl RenameGate {
    fn shut(&self, shut: bool) {
        self.state.lock().unwrap().shut = shut;
        self.changed.notify_all();
    }

    fn pass(&self) {
        let mut state = self.state.lock().unwrap();
        state.waiting += 1;
        while state.shut {
            state = self.changed.wait(state).unwrap();
        }
        state.waiting -= 1;
    }

    async fn reached(&self) {
        eventually("a rename waits at the gate", async || self.waiting() > 0).await;
    }

    fn waiting(&self) -> usize {
        self.state.lock().unwrap().waiting
    }
}

impl VfsLayer for GatedVfs {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if to.ends_with("identity.pem") {
            self.0.pass();
        }
        RealVfs.rename(from, to)
    }
}

/// A node stops while its disk is slow. The next start must not get the directory before the last
/// write of the stopped node has ended. Otherwise this write would overwrite newer data.
#[test]
fn directory_stays_locked_until_writes_end() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let (_, file) = authority(home.path());
        let gate = Arc::<RenameGate>::default();
        let start = || {
            let vfs = Arc::new(GatedVfs(Arc::clone(&gate)));
            OctopiiNode::builder(issuing(home.path(), &file)).vfs(vfs).start(&runtime)
        };
        let node = start().await.unwrap();
        gate.shut(true);
        tokio::select! {
            done = node.rotate_identity(None) => panic!("the rotation did not wait for the disk: {done:?}"),
            () = gate.reached() => {}
        }
        node.shutdown().await;
        drop(node);
        let refused = start().await.unwrap_err();
        assert!(refused.to_string().contains("in use by another node"), "{refused}");
        gate.shut(false);
        let next = eventually("the directory is free", async || start().await).await;
        let kept = std::fs::read_to_string(next.data_dir().join("identity.pem")).unwrap();
        assert_eq!(next.identity().to_pem(), kept, "a write of the stopped node has replaced the identity");
        next.shutdown().await;
    });
}

/// An operator cancels the call while the disk is slow. Afterwards the node must use the identity
/// on disk.
#[test]
fn dropped_rotation_completes() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let (_, file) = authority(home.path());
        let gate = Arc::<RenameGate>::default();
        let vfs = Arc::new(GatedVfs(Arc::clone(&gate)));
        let node = OctopiiNode::builder(issuing(home.path(), &file)).vfs(vfs).start(&runtime).await.unwrap();
        let before = node.identity().hash();
        gate.shut(true);
        tokio::select! {
            done = node.rotate_identity(None) => panic!("the rotation did not wait for the disk: {done:?}"),
            () = gate.reached() => {}
        }
        // The caller has dropped the first change. The next change waits for its end.
        let next = node.rotate_identity(None);
        tokio::pin!(next);
        assert!(tokio::time::timeout(Duration::from_millis(200), &mut next).await.is_err());
        assert_eq!(gate.waiting(), 1, "two rotations write to one file");
        gate.shut(false);
        let last = tokio::time::timeout(SOON, next).await.unwrap().unwrap();
        assert_ne!(last, before);
        // The caller drops another change, and no further change follows.
        gate.shut(true);
        tokio::select! {
            done = node.rotate_identity(None) => panic!("the rotation did not wait for the disk: {done:?}"),
            () = gate.reached() => {}
        }
        gate.shut(false);
        eventually("the node uses the identity on disk", async || {
            let kept = std::fs::read_to_string(node.data_dir().join("identity.pem")).unwrap();
            let identity = node.identity();
            identity.hash() != last && identity.to_pem() == kept
        })
        .await;
    });
}

#[test]
fn node_does_not_return_to_the_key_from_before_a_rotation() {
    let (home, runtime) = (tempdir().unwrap(), OctopiiRuntime::new(2));
    runtime.block_on(async {
        let (authority, file) = authority(home.path());
        let issuing = OctopiiNode::start(issuing(home.path(), &file), &runtime).await.unwrap();
        let node = victim(home.path(), &authority, &runtime).await;
        let stored = node.data_dir().join("identity.pem");
        let backup = std::fs::read(&stored).unwrap();
        let rotated = node.rotate_identity(Some(issuing.local_addr().into())).await.unwrap();
        eventually("the revocation of the old key", async || !node.revocations().is_empty()).await;

        std::fs::write(&stored, backup).unwrap();
        let error = node.reload_identity().await.unwrap_err().to_string();
        assert!(error.contains("revoked"), "{error}");
        assert_eq!(node.identity().hash(), rotated);
    });
}

#[test]
fn node_refuses_identities_that_peers_would_refuse() {
    let (home, runtime) = (tempdir().unwrap(), OctopiiRuntime::new(2));
    runtime.block_on(async {
        let (authority, _) = authority(home.path());
        let file = home.path().join("node.pem");
        let good = authority.issue(7).unwrap();
        // Another authority of the same cluster has issued the certificate.
        let stranger = authority.successor().unwrap().issue(7).unwrap().to_pem();
        let section =
            |pem: &str, n| format!("-----BEGIN{}", pem.split("-----BEGIN").nth(n).unwrap());
        let unchained =
            section(&stranger, 1) + &section(&good.to_pem(), 2) + &section(&stranger, 4);
        let identity = IdentitySource::File(file.clone());
        let config = Config { identity, consensus: false, ..Config::new(home.path().join("data")) };
        write_secret(&file, &unchained);
        let error = OctopiiNode::start(config.clone(), &runtime).await.unwrap_err().to_string();
        assert!(error.contains("node.pem") && error.contains("none of the trusted"), "{error}");

        std::fs::write(&file, good.to_pem()).unwrap();
        let node = OctopiiNode::start(config, &runtime).await.unwrap();
        let revoked = authority.issue(7).unwrap();
        let revocation =
            authority.revoke(RevocationSubject::Certificate(revoked.hash()), 1).unwrap();
        node.revoke(&revocation).await.unwrap();
        for (pem, reason) in [
            (unchained, "none of the trusted"),
            (authority.issue_as(7, PeerRole::Client).unwrap().to_pem(), "the role client"),
            (authority.issue(8).unwrap().to_pem(), "belongs to node 8"),
            (revoked.to_pem(), "revoked"),
            (String::new(), "seems to be empty"),
        ] {
            std::fs::write(&file, pem).unwrap();
            let error = node.reload_identity().await.unwrap_err().to_string();
            assert!(error.contains(reason), "{reason}: {error}");
            assert_eq!(node.identity().hash(), good.hash());
        }
        std::fs::remove_file(&file).unwrap();
        std::os::unix::fs::symlink("/dev/null", &file).unwrap();
        assert!(
            node.reload_identity().await.unwrap_err().to_string().contains("not a regular file")
        );
        node.shutdown().await;
    });
}
