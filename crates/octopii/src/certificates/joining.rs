//! Exchanges a join token for the identity of a node.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::{
    Executor, Identity, JoinError, JoinRefusal, JoinToken, NodeKey, PeerRole, Transport,
};
use octopii_vfs::internal::{create_dir_all_durable, write_file_durable};
use octopii_vfs::{LockGuard, Vfs};

use crate::certificates::{now, seconds};
use crate::data_dir::identity_files::{read_identity, read_secret, write_identity};
use crate::data_dir::{JOIN_KEY_FILE, check_unowned, lock_dir, protect_keys, remove_join_key};
use crate::error::{DataDirError, JoinClusterError, io_error};

/// Time limit for an answer from the nodes in the token.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Ensures that `dir` contains `identity.pem`. If the file exists, the token is not used, so the
/// same command can start a node again. Otherwise exchanges the token for a certificate. The
/// directory is locked before the token is used.
///
/// Only a certificate with an end is replaced, and only by one for the same node. If that fails, it
/// stays in use while it is valid.
///
/// The key is stored before the token is used. If the node is killed in between, the next start
/// requests the certificate again with the same key. The issuing node then returns the same
/// certificate, until the token expires.
pub(crate) async fn join_into(
    executor: &Executor,
    vfs: &Arc<dyn Vfs>,
    dir: &Path,
    token: &JoinToken,
    transport: Transport,
) -> Result<(), JoinClusterError> {
    let own_vfs = Arc::clone(vfs);
    let own_dir = dir.to_owned();
    let own_token = token.clone();
    let prepared = executor.blocking(move || prepare(&*own_vfs, &own_dir, &own_token)).await?;
    let Some(PreparedJoin { key, current, _lock }) = prepared else { return Ok(()) };
    let joined = match (
        octopii_transport::internal::join_over(transport, executor, token, key, TIMEOUT).await,
        &current,
    ) {
        // A token does not show its node id.
        (Ok(new), Some(current)) if new.node_id() != current.node_id() => {
            Err(JoinClusterError::OtherNode { found: new.node_id(), expected: current.node_id() })
        }
        (joined, _) => joined.map_err(JoinClusterError::Join),
    };
    let is_valid = current.is_some_and(|current| current.rights().expires() >= Some(now()));
    let identity = match joined {
        // That is a restart with the token of the current certificate.
        Err(JoinClusterError::Join(JoinError::Refused(JoinRefusal::Used))) if is_valid => {
            return Ok(());
        }
        Err(e) if is_valid => {
            tracing::warn!(
                "could not get a new certificate with the join token, so the current certificate \
                 stays in use: {e}"
            );
            return Ok(());
        }
        joined => joined?,
    };
    let vfs = Arc::clone(vfs);
    let dir = dir.to_owned();
    // The write holds the lock until it has ended, even if this future is dropped. The next start
    // writes to the same file.
    let finishing = move || {
        let _lock = _lock;
        finish(&vfs, &dir, &identity)
    };
    executor.blocking(finishing).await?;
    Ok(())
}

/// State of a joining node before its request.
struct PreparedJoin {
    key: NodeKey,
    /// The identity that the token may replace.
    current: Option<Identity>,
    _lock: Box<dyn LockGuard>,
}

/// Locks the directory and prepares the key. Returns `None` if the directory contains an identity
/// that the token cannot replace.
fn prepare(
    vfs: &dyn Vfs,
    dir: &Path,
    token: &JoinToken,
) -> Result<Option<PreparedJoin>, JoinClusterError> {
    create_dir_all_durable(vfs, dir).map_err(|source| io_error(dir, source))?;
    let lock = lock_dir(vfs, dir)?;
    protect_keys(vfs, dir);
    let current = read_identity(vfs, &dir.join("identity.pem"))?;
    let can_renew = token.role() == PeerRole::Client && seconds(token.expires()) > now();
    match &current {
        Some(identity) if identity.cluster() != token.cluster() => {
            return Err(JoinClusterError::OtherCluster { dir: dir.display().to_string() });
        }
        Some(identity) if can_renew && identity.rights().expires().is_some() => {}
        Some(_) => {
            remove_join_key(vfs, dir)?;
            return Ok(None);
        }
        None => check_unowned(vfs, dir)?,
    }
    let key = match read_join_key(vfs, dir, token)? {
        Some(key) => key,
        None => create_join_key(vfs, dir, token)?,
    };
    Ok(Some(PreparedJoin { key, current, _lock: lock }))
}

fn finish(vfs: &Arc<dyn Vfs>, dir: &Path, identity: &Identity) -> Result<(), DataDirError> {
    write_identity(vfs, &dir.join("identity.pem"), identity)?;
    remove_join_key(&**vfs, dir)
}

fn first_line(token: &JoinToken) -> String {
    format!("# for the join token {}\n", token.verifier())
}

/// Returns the key of an earlier request with this token. Ignores the key of another token.
fn read_join_key(
    vfs: &dyn Vfs,
    dir: &Path,
    token: &JoinToken,
) -> Result<Option<NodeKey>, DataDirError> {
    let path = dir.join(JOIN_KEY_FILE);
    let Some(text) = read_secret(vfs, &path)? else { return Ok(None) };
    let Some(pem) = text.strip_prefix(&first_line(token)) else { return Ok(None) };
    // The file is written atomically, so the damage came from outside. With a new key, the issuing
    // node would refuse the token, and its error would not show the cause.
    NodeKey::from_pem(pem).map(Some).map_err(|source| DataDirError::Identity { path, source })
}

/// Creates a key for the token and stores it. Durable on return.
fn create_join_key(
    vfs: &dyn Vfs,
    dir: &Path,
    token: &JoinToken,
) -> Result<NodeKey, JoinClusterError> {
    let path = dir.join(JOIN_KEY_FILE);
    let key = NodeKey::generate().map_err(JoinError::Identity)?;
    let text = first_line(token) + &key.to_pem();
    write_file_durable(vfs, &path, text.as_bytes()).map_err(|source| io_error(&path, source))?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::path::PathBuf;
    use std::time::SystemTime;

    use octopii_transport::{
        Admission, Applicant, ClusterAuthority, Endpoint, EndpointOptions, IssuedCertificate,
        Rights,
    };
    use octopii_vfs::RealVfs;

    use super::*;
    use crate::certificates::issuing::{
        CertificateIssuer, IssuedCertificatesFile, TokenRequest, TokenStore,
    };
    use crate::data_dir::LeasedFile;

    /// An issuing node that restarts for every request. Its only state is in the files of its
    /// directory.
    #[derive(Debug)]
    struct IssuingNode {
        authority: ClusterAuthority,
        dir: PathBuf,
    }

    impl IssuingNode {
        fn issuer(&self) -> Arc<CertificateIssuer> {
            let store = TokenStore::open(LeasedFile::at(self.dir.join("tokens.toml"))).unwrap();
            let authority = ClusterAuthority::from_pem(&self.authority.to_pem()).unwrap();
            let issued =
                IssuedCertificatesFile::open(LeasedFile::at(self.dir.join("issued"))).unwrap();
            CertificateIssuer::new(
                authority,
                self.authority.hash(),
                store,
                issued,
                vec![1],
                Vec::new(),
            )
        }

        fn token(&self, endpoint: &Endpoint) -> JoinToken {
            self.token_for(endpoint, "member", None, Rights::default())
        }

        fn token_for(
            &self,
            endpoint: &Endpoint,
            role: &str,
            node_id: Option<u64>,
            rights: Rights,
        ) -> JoinToken {
            let request = TokenRequest {
                role: role.to_owned(),
                lifetime_secs: 600,
                node_id,
                addresses: vec![endpoint.local_addr().to_string()],
            };
            self.issuer().create(&request, rights, |_| false, SystemTime::now()).unwrap()
        }
    }

    impl Admission for IssuingNode {
        fn admit(&self, applicant: &Applicant) -> Result<IssuedCertificate, JoinRefusal> {
            self.issuer().admit(applicant)
        }
    }

    #[tokio::test]
    async fn interrupted_join_continues_with_the_same_token() {
        let home = tempfile::tempdir().unwrap();
        let (vfs, executor) = (RealVfs::shared(), Executor::new(tokio::runtime::Handle::current()));
        let (mine, others) = (home.path().join("mine"), home.path().join("others"));
        let authority = ClusterAuthority::generate().unwrap();
        let identity = authority.issue(1).unwrap();
        let issuing = Arc::new(IssuingNode { authority, dir: home.path().to_owned() });
        let admission: Arc<dyn Admission> = Arc::<IssuingNode>::clone(&issuing);
        let options = EndpointOptions { admission: Some(admission), ..EndpointOptions::default() };
        let endpoint = Endpoint::bind(&executor, &identity, options).unwrap();
        let token = issuing.token(&endpoint);

        // The node is killed after the use of the token and before the write of the identity.
        let prepared = prepare(&*vfs, &mine, &token).unwrap().unwrap();
        let PreparedJoin { key, _lock, .. } = prepared;
        let first = octopii_transport::join(&executor, &token, key, TIMEOUT).await.unwrap();
        drop(_lock);

        let refused =
            join_into(&executor, &vfs, &others, &token, Transport::Auto).await.unwrap_err();
        let used = matches!(refused, JoinClusterError::Join(JoinError::Refused(JoinRefusal::Used)));
        assert!(used, "a second key could use the token: {refused}");
        join_into(&executor, &vfs, &mine, &token, Transport::Auto).await.unwrap();
        let kept = read_identity(&*vfs, &mine.join("identity.pem")).unwrap().unwrap();
        assert_eq!(
            (kept.node_id(), kept.hash()),
            (first.node_id(), first.hash()),
            "the node got another certificate"
        );
        assert!(!mine.join(JOIN_KEY_FILE).exists() && !others.join("identity.pem").exists());
        // The node is killed again, before it removes its key. A start without the token removes
        // the file.
        create_join_key(&*vfs, &mine, &token).unwrap();
        let mut config =
            crate::Config { bind: ([10, 0, 0, 1], 1).into(), ..crate::Config::new(&mine) };
        drop(
            crate::data_dir::DataDir::open(&vfs, &mut config)
                .unwrap()
                .assign_to_node(&vfs)
                .unwrap(),
        );
        assert!(!mine.join(JOIN_KEY_FILE).exists());
        // The same command succeeds again, because the directory contains an identity.
        join_into(&executor, &vfs, &mine, &token, Transport::Auto).await.unwrap();
        // A different token requires a different key.
        let before = read_join_key(&*vfs, &others, &token)
            .unwrap()
            .expect("the key was not stored before the request");
        let another = prepare(&*vfs, &others, &issuing.token(&endpoint)).unwrap().unwrap();
        assert_ne!(before.public(), another.key.public());
    }

    #[tokio::test]
    async fn token_renews_only_an_ending_certificate_of_its_own_node() {
        let home = tempfile::tempdir().unwrap();
        let (vfs, executor) = (RealVfs::shared(), Executor::new(tokio::runtime::Handle::current()));
        let authority = ClusterAuthority::generate().unwrap();
        let identity = authority.issue(1).unwrap();
        let issuing = Arc::new(IssuingNode { authority, dir: home.path().to_owned() });
        let admission: Arc<dyn Admission> = Arc::<IssuingNode>::clone(&issuing);
        let options = EndpointOptions { admission: Some(admission), ..EndpointOptions::default() };
        let endpoint = Endpoint::bind(&executor, &identity, options).unwrap();
        let (dir, end) = (home.path().join("node"), now() + 3600);
        let token = |id, rights| issuing.token_for(&endpoint, "client", Some(id), rights);
        let until = |end| Rights::default().until(end);
        let start = async |token: &JoinToken| {
            join_into(&executor, &vfs, &dir, token, Transport::Auto).await.unwrap();
            let mut config = crate::Config::new(&dir);
            let opened = crate::data_dir::DataDir::open(&vfs, &mut config).unwrap();
            let identity = opened.assign_to_node(&vfs).unwrap().identity;
            (identity.node_id(), identity.rights().expires())
        };
        let first = token(7, until(end));
        assert_eq!(start(&first).await, (7, Some(end)));
        assert_eq!(start(&token(7, until(end + 1))).await, (7, Some(end + 1)));
        assert_eq!(start(&first).await, (7, Some(end + 1)), "a used token");
        assert_eq!(
            start(&token(8, until(end + 2))).await,
            (7, Some(end + 1)),
            "the token of another node"
        );

        // The response is lost, and the node starts with its current certificate. The next start
        // still has the key.
        let next = token(7, until(end + 3));
        let PreparedJoin { key, _lock: lock, .. } = prepare(&*vfs, &dir, &next).unwrap().unwrap();
        octopii_transport::join(&executor, &next, key, TIMEOUT).await.unwrap();
        drop(lock);
        let opened = crate::data_dir::DataDir::open(&vfs, &mut crate::Config::new(&dir)).unwrap();
        drop(opened.assign_to_node(&vfs).unwrap());
        assert_eq!(start(&next).await, (7, Some(end + 3)));

        assert_eq!(start(&token(7, Rights::default())).await, (7, None));
        assert_eq!(start(&token(7, until(end))).await, (7, None), "a certificate without an end");
    }

    /// File system that can fail to create the name `identity.pem`.
    #[derive(Debug)]
    struct FailingRename(std::sync::atomic::AtomicBool);

    impl octopii_vfs::VfsLayer for FailingRename {
        fn inner(&self) -> &dyn Vfs {
            &RealVfs
        }

        fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
            if to.ends_with("identity.pem") && self.0.load(std::sync::atomic::Ordering::Relaxed) {
                return Err(io::Error::other("the disk is full"));
            }
            RealVfs.rename(from, to)
        }
    }

    /// At this point the token has been used. Its key must remain until the certificate is stored.
    #[tokio::test]
    async fn join_can_be_repeated_after_a_failed_write() {
        let home = tempfile::tempdir().unwrap();
        let executor = Executor::new(tokio::runtime::Handle::current());
        let full = Arc::new(FailingRename(true.into()));
        let vfs: Arc<dyn Vfs> = Arc::<FailingRename>::clone(&full);
        let authority = ClusterAuthority::generate().unwrap();
        let identity = authority.issue(1).unwrap();
        let issuing = Arc::new(IssuingNode { authority, dir: home.path().to_owned() });
        let admission: Arc<dyn Admission> = Arc::<IssuingNode>::clone(&issuing);
        let options = EndpointOptions { admission: Some(admission), ..EndpointOptions::default() };
        let endpoint = Endpoint::bind(&executor, &identity, options).unwrap();
        let (token, dir) = (issuing.token(&endpoint), home.path().join("node"));
        let refused = join_into(&executor, &vfs, &dir, &token, Transport::Auto).await.unwrap_err();
        assert!(matches!(refused, JoinClusterError::DataDir(_)), "{refused}");
        assert!(dir.join(JOIN_KEY_FILE).exists() && !dir.join("identity.pem").exists());
        full.0.store(false, std::sync::atomic::Ordering::Relaxed);
        join_into(&executor, &vfs, &dir, &token, Transport::Auto).await.unwrap();
        assert!(!dir.join(JOIN_KEY_FILE).exists() && dir.join("identity.pem").exists());
    }

    #[test]
    fn join_key_is_private_and_belongs_to_one_token() {
        use std::os::unix::fs::PermissionsExt;
        let (home, vfs) = (tempfile::tempdir().unwrap(), RealVfs::shared());
        let authority = ClusterAuthority::generate().unwrap();
        let token = || {
            let (cluster, hash, expires) =
                (authority.cluster(), authority.hash(), SystemTime::now());
            let role = PeerRole::Member;
            JoinToken::generate(cluster, hash, role, expires, vec!["a:1".to_owned()]).unwrap()
        };
        let (token, other) = (token(), token());
        let made = create_join_key(&*vfs, home.path(), &token).unwrap();
        let path = home.path().join(JOIN_KEY_FILE);
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o077, 0);
        let kept =
            |token| read_join_key(&*vfs, home.path(), token).map(|key| key.map(|key| key.public()));
        assert_eq!(kept(&token).unwrap(), Some(made.public()));
        assert_eq!(kept(&other).unwrap(), None);
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(!text.contains(&token.expose()), "the file contains the token");
        write_file_durable(&*vfs, &path, &text.as_bytes()[..text.len() - 40]).unwrap();
        assert!(matches!(kept(&token), Err(DataDirError::Identity { .. })));
    }
}
