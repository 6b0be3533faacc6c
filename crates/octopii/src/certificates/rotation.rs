//! Replaces the identity of a running node.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use octopii_rpc::{Bincode, Client as RpcClient, Code, Codec, Status};
use octopii_transport::internal::{expiry_of, renewal_of};
use octopii_transport::{
    Address, CertificateHash, Endpoint, Identity, IdentityError, IssuedCertificate, NodeKey,
    PeerRole, RevokeError,
};
use octopii_vfs::{FileKind, Vfs};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use tokio::task::AbortHandle;

use crate::certificates::issuing::{
    CertificateIssuer, RENEW, RETIRE, RenewError, Renewal, renew_status,
};
use crate::certificates::renewal::follow_renewals;
use crate::certificates::{control_executor, now};
use crate::config::ExternalIdentity;
use crate::data_dir::DataDirWriteLease;
use crate::data_dir::identity_files::{
    check_identity, read_external, read_identity, write_identity,
};
use crate::error::{DataDirError, io_error};
use crate::service::builtins::BuiltinRouter;
use crate::service::connect_to_member;

/// Error of an identity change. The node keeps its current identity, unless the error says
/// otherwise.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RotateError {
    /// The node does not manage its identity: it was given in code, or comes from files that the
    /// user or an external authority manages.
    #[error(
        "the identity of this node comes from {0}: replace the identity there, then send SIGHUP \
         to the node. If the node is embedded in your own program, have the program reload the \
         identity"
    )]
    NotManaged(String),
    /// The identity was given in code, so there is no file to read.
    #[error("the identity of this node was set in code, so there is no file to reload")]
    NoFile,
    /// The call named no issuing node, and this node does not issue certificates.
    #[error("this node issues no certificates: specify the issuing node with --issuer")]
    NoIssuer,
    /// The issuing node returned no certificate.
    #[error("the issuing node returned no certificate: {0}")]
    NotIssued(Status),
    /// The node uses its new key, but the issuing node has not revoked the old one.
    #[error("the node has a new key, but its old key still works, so rotate it again: {0}")]
    OldKeyStays(Status),
    /// The new authority could not sign the revocations of the old authority, so the change would
    /// lose them.
    #[error(
        "the new authority could not sign the existing revocations, so the identity stays unchanged: {0}"
    )]
    RevocationsNotSigned(#[from] RevokeError),
    /// The runtime shut down during the change. The next start uses the identity on disk.
    #[error(
        "the runtime is shutting down, so the identity may or may not have been replaced: check \
         the certificate after the node restarts"
    )]
    ShuttingDown,
    /// The new identity is invalid.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The identity cannot be read or written.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// Location of a node's identity.
#[derive(Debug, Clone)]
pub(crate) enum IdentityLocation {
    /// In the data directory.
    DataDir(PathBuf),
    /// In a file that the user manages.
    UserFile(PathBuf),
    /// In files that an external authority manages.
    External(ExternalIdentity),
    /// Given in code.
    Memory,
}

impl IdentityLocation {
    /// Fails for a named pipe, which would wait for a writer without a limit.
    fn require_regular_files(&self, vfs: &dyn Vfs) -> Result<(), DataDirError> {
        let paths = match self {
            Self::DataDir(path) | Self::UserFile(path) => vec![path],
            Self::External(files) => vec![&files.certificate, &files.key, &files.roots],
            Self::Memory => Vec::new(),
        };
        for path in paths {
            let is_pipe = match vfs.canonicalize(path).and_then(|real| vfs.metadata(&real)) {
                Ok(found) => found.kind == FileKind::Other,
                // A pipe of the shell has no real path.
                Err(_) => path.starts_with("/dev"),
            };
            if is_pipe {
                let advice =
                    "this is not a regular file, so it cannot be read again: restart the node";
                return Err(io_error(path, std::io::Error::other(advice)));
            }
        }
        Ok(())
    }

    /// Returns the identity without a check, and the file of its certificate.
    fn read(&self, vfs: &dyn Vfs) -> Result<(Identity, PathBuf), RotateError> {
        self.require_regular_files(vfs)?;
        let (identity, path) = match self {
            Self::DataDir(path) | Self::UserFile(path) => {
                let missing = || io_error(path, std::io::ErrorKind::NotFound.into());
                (read_identity(vfs, path)?.ok_or_else(missing)?, path)
            }
            Self::External(files) => (read_external(vfs, files)?, &files.certificate),
            Self::Memory => return Err(RotateError::NoFile),
        };
        Ok((identity, path.clone()))
    }
}

/// Replaces the identity of a node. Only one change runs at a time.
#[derive(Debug, Clone)]
pub(crate) struct IdentityRotator(Arc<IdentityRotatorInner>);

#[derive(Debug)]
struct IdentityRotatorInner {
    endpoint: Endpoint,
    rpc: RpcClient,
    vfs: Arc<dyn Vfs>,
    location: IdentityLocation,
    lease: DataDirWriteLease,
    issuer: Option<Arc<CertificateIssuer>>,
    changing: Arc<Mutex<()>>,
}

pub(crate) const ROTATE: &str = "octopii.rotate";

const RENEW_TRIES: usize = 3;

/// Time limit for an answer of the issuing node.
const RENEW_TIMEOUT: Duration = Duration::from_secs(10);

impl IdentityRotator {
    pub(crate) fn new(
        endpoint: Endpoint,
        rpc: RpcClient,
        vfs: Arc<dyn Vfs>,
        location: IdentityLocation,
        lease: DataDirWriteLease,
        issuer: Option<Arc<CertificateIssuer>>,
    ) -> Self {
        Self(Arc::new(IdentityRotatorInner {
            endpoint,
            rpc,
            vfs,
            location,
            lease,
            issuer,
            changing: Arc::default(),
        }))
    }

    /// Creates a new key and gets a certificate for it. Stores both, uses them, and then has the
    /// earlier certificates revoked.
    ///
    /// If the future is dropped before the issuing node has answered, the old key remains in use.
    /// Later, the change completes.
    pub(crate) async fn rotate(
        &self,
        issuer: Option<Address>,
    ) -> Result<CertificateHash, RotateError> {
        let inner = &*self.0;
        let path = match &inner.location {
            IdentityLocation::DataDir(path) => path.clone(),
            IdentityLocation::UserFile(path) => {
                return Err(RotateError::NotManaged(path.display().to_string()));
            }
            IdentityLocation::External(files) => {
                return Err(RotateError::NotManaged(files.certificate.display().to_string()));
            }
            IdentityLocation::Memory => {
                return Err(RotateError::NotManaged("the program".to_owned()));
            }
        };
        let change_lock = Arc::clone(&inner.changing).lock_owned().await;
        let key = NodeKey::generate()?;
        let certified = inner.request_certificate(&key, issuer.as_ref()).await?;
        // This check precedes the replacement of the old key. Any node may have answered, but only
        // an authority that this node trusts can have signed the certificate.
        let identity = inner.endpoint.identity().renewed(key, certified)?;
        inner.sign_revocations_again().await?;
        let rotation = Arc::clone(&self.0);
        let vfs = Arc::clone(&inner.vfs);
        // A separate task holds the lock and completes the change. Otherwise the key on disk could
        // differ from the key in use, or a second change could write to the same file.
        let changing = async move {
            let path = path;
            let stored = identity.clone();
            let lease = rotation.lease.clone();
            let writing = move || {
                let _lease = lease.begin_write().map_err(|source| io_error(&path, source))?;
                write_identity(&vfs, &path, &stored)
            };
            control_executor(&rotation.endpoint).blocking(writing).await?;
            rotation.activate(&identity)?;
            let retiring = rotation.retire_earlier_keys(&identity, issuer.as_ref());
            retiring.await.map_err(RotateError::OldKeyStays)?;
            drop(change_lock);
            Ok(identity.hash())
        };
        match inner.endpoint.executor().spawn(changing).await {
            Ok(outcome) => outcome,
            Err(e) if e.is_panic() => std::panic::resume_unwind(e.into_panic()),
            Err(_) => Err(RotateError::ShuttingDown),
        }
    }

    /// Reads the identity's file again. Returns whether the identity has changed. Keeps the current
    /// one if peers would refuse the new one.
    pub(crate) async fn reload(&self) -> Result<bool, RotateError> {
        let inner = &*self.0;
        let _change_lock = inner.changing.lock().await;
        let (identity, path) = inner.read().await?;
        check_identity(&identity, &path)?;
        let changed = identity.to_pem() != inner.endpoint.identity().to_pem();
        if changed {
            inner.install(&identity).await?;
        }
        Ok(changed)
    }

    /// Spawns the task that warns of the expiry of the certificate. It also takes renewals, if
    /// somebody else manages the files.
    pub(crate) fn follow_renewals(&self) -> AbortHandle {
        let inner = Arc::clone(&self.0);
        let following = async move {
            let is_renewable = inner.is_renewable().await;
            let expiry = || expiry_of(&inner.endpoint.identity());
            let renew =
                || async { if is_renewable { inner.take_renewal().await } else { Ok(false) } };
            let node = inner.endpoint.node_id();
            let monitor = inner.endpoint.monitor();
            follow_renewals(node, monitor, "this node's certificate", expiry, renew).await;
        };
        self.0.endpoint.executor().spawn(following).abort_handle()
    }

    pub(crate) fn register(&self, router: &mut BuiltinRouter) {
        router.add_for_administrators(
            ROTATE,
            self,
            |rotation, issuer: Option<Address>| async move {
                Ok(rotation.rotate(issuer).await.map_err(status)?.to_string())
            },
        );
    }
}

impl IdentityRotatorInner {
    async fn is_renewable(&self) -> bool {
        let location = self.location.clone();
        if !matches!(location, IdentityLocation::UserFile(_) | IdentityLocation::External(_)) {
            return false;
        }
        let vfs = Arc::clone(&self.vfs);
        let checking = move || location.require_regular_files(&*vfs);
        let checked = control_executor(&self.endpoint).blocking(checking).await;
        checked
            .inspect_err(|e| tracing::debug!("cannot watch for a renewed certificate: {e}"))
            .is_ok()
    }

    async fn read(&self) -> Result<(Identity, PathBuf), RotateError> {
        let location = self.location.clone();
        let vfs = Arc::clone(&self.vfs);
        control_executor(&self.endpoint).blocking(move || location.read(&*vfs)).await
    }

    /// Uses the certificate in the files, if it renews the current one. Returns whether it is new.
    async fn take_renewal(&self) -> Result<bool, String> {
        let _change_lock = self.changing.lock().await;
        let (found, path) = self.read().await.map_err(|error| error.to_string())?;
        let renewal = renewal_of(&self.endpoint.identity(), &found);
        let renewal = renewal.map_err(|reason| format!("{}: {reason}", path.display()))?;
        let Some(renewal) = renewal else { return Ok(false) };
        self.install(&renewal).await.map_err(|error| error.to_string())?;
        Ok(true)
    }

    /// Uses an identity that somebody else has written.
    async fn install(&self, identity: &Identity) -> Result<(), RotateError> {
        self.check_successor(identity)?;
        self.sign_revocations_again().await?;
        self.record(identity).await?;
        Ok(self.activate(identity)?)
    }

    /// Checks that this node can continue its work with `next`.
    fn check_successor(&self, next: &Identity) -> Result<(), IdentityError> {
        let own = self.endpoint.identity().peer();
        if (next.node_id(), next.cluster()) != (own.node_id, own.cluster) {
            Err(IdentityError::AnotherNode { found: next.node_id(), expected: own.node_id })
        } else if own.role == PeerRole::Member && next.role() != own.role {
            Err(IdentityError::AnotherRole { found: next.role(), expected: own.role })
        } else {
            self.endpoint.check_not_revoked(next)
        }
    }

    /// Signs the revocations of nodes again with this node's authority. The next identity may no
    /// longer trust the authority that signed them.
    async fn sign_revocations_again(&self) -> Result<(), RotateError> {
        match &self.issuer {
            Some(issuer) => Ok(self.endpoint.sign_again(issuer.authority(), now()).await?),
            None => Ok(()),
        }
    }

    /// Records an identity from outside, if this node issues certificates.
    async fn record(&self, identity: &Identity) -> Result<(), RotateError> {
        let Some(issuer) = self.issuer.clone() else { return Ok(()) };
        let identity = identity.clone();
        let recording = move || issuer.record_own(&identity, SystemTime::now());
        let recorded = control_executor(&self.endpoint).blocking(recording).await;
        recorded.map_err(|e| RotateError::NotIssued(renew_status(&RenewError::NotRecorded(e))))
    }

    fn activate(&self, identity: &Identity) -> Result<(), IdentityError> {
        self.endpoint.set_identity(identity)?;
        if let Some(issuer) = &self.issuer {
            issuer.set_own_authority(identity);
        }
        Ok(())
    }

    async fn request_certificate(
        &self,
        key: &NodeKey,
        issuer: Option<&Address>,
    ) -> Result<IssuedCertificate, RotateError> {
        let identity = self.endpoint.identity();
        let peer = identity.peer();
        let request = Renewal::new(key, &peer)?;
        // An issuing node issues its own certificate and ignores `issuer`.
        if let Some(own) = &self.issuer {
            let own = Arc::clone(own);
            let generation = self.endpoint.next_generation(peer.node_id);
            let renewing = move || own.renew(&peer, identity.rights(), &request, None, generation);
            let renewed = control_executor(&self.endpoint).blocking(renewing).await;
            let certified = renewed.map_err(|e| RotateError::NotIssued(renew_status(&e)))?;
            tracing::info!(node_id = peer.node_id, certificate = %certified.hash(), "renewed the certificate of this node");
            return Ok(certified);
        }
        let addr = issuer.ok_or(RotateError::NoIssuer)?;
        let bytes: Vec<u8> =
            self.ask_issuer(addr, RENEW, &request).await.map_err(RotateError::NotIssued)?;
        Ok(IssuedCertificate::from_bytes(&bytes)?)
    }

    /// Has the certificates from before the `current` one revoked.
    async fn retire_earlier_keys(
        &self,
        current: &Identity,
        issuer: Option<&Address>,
    ) -> Result<(), Status> {
        match (&self.issuer, issuer) {
            (Some(own), _) => {
                own.retire(&self.endpoint, &current.peer(), current.generation()).await
            }
            (None, Some(addr)) if current.generation() > 0 => {
                self.ask_issuer(addr, RETIRE, &current.generation()).await
            }
            _ => Err(Status::new(Code::Unimplemented, "upgrade the issuing node to 0.2.0 first")),
        }
    }

    /// Sends a request that may be repeated. The first call may have used a connection to a
    /// previous process of the issuing node, whose reset can arrive before or after the request.
    async fn ask_issuer<T: DeserializeOwned>(
        &self,
        addr: &Address,
        method: &str,
        request: &(impl Serialize + Sync),
    ) -> Result<T, Status> {
        let request = Bytes::from(Bincode::encode(request)?);
        let may_help = |code: Code| code == Code::Unavailable || code.is_outcome_unknown();
        let mut tries = 0;
        loop {
            tries += 1;
            let connection = connect_to_member(&self.endpoint, addr).await?;
            match self.rpc.call_on(&connection, method, request.clone(), RENEW_TIMEOUT).await {
                Err(status) if tries < RENEW_TRIES && may_help(status.code) => {}
                answered => return Ok(Bincode::decode(&answered?)?),
            }
        }
    }
}

fn status(e: RotateError) -> Status {
    let code = match &e {
        RotateError::NotIssued(status) => status.code,
        RotateError::DataDir(_)
        | RotateError::Identity(_)
        | RotateError::RevocationsNotSigned(_) => Code::Internal,
        RotateError::OldKeyStays(_) => Code::Aborted,
        RotateError::ShuttingDown => Code::Unknown,
        _ => Code::FailedPrecondition,
    };
    Status::new(code, e.to_string())
}
