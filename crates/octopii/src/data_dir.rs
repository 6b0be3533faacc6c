//! Data directory of a node: its lock, its identity, and the record of its node and log.

pub(crate) mod identity_files;
pub(crate) mod local_authority;
pub(crate) mod membership_record;
mod record;
pub(crate) mod versioned;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use octopii_raft::ensure_incarnation;
use octopii_raft::internal::incarnation;
use octopii_transport::{ClusterAuthority, Executor, Identity, NodeId, PeerRole};
use octopii_vfs::internal::{create_dir_all_durable, read_file, write_file_durable};
use octopii_vfs::{LockGuard, Vfs};
use octopii_wal::{Options as LogOptions, WriteAheadLog};
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

use self::record::LastStart;
pub(crate) use self::record::NodeRecord;
use crate::data_dir::identity_files::{
    MAX_FILE, authority_at, check_identity, protect_own_key, read_external, read_identity,
    write_identity,
};
use crate::data_dir::local_authority::{local_authority, state_dir};
use crate::error::{DataDirError, StartError, io_error};
use crate::{Config, IdentitySource};

/// Data directory of this node. Its lock lasts until [`release`](Self::release), or until this
/// value is dropped.
#[derive(Debug)]
pub(crate) struct DataDir {
    pub(crate) path: PathBuf,
    pub(crate) identity: Identity,
    /// Content of [`Config::authority`], until the issuer takes it.
    pub(crate) authority: Option<ClusterAuthority>,
    record: NodeRecord,
    lock: Arc<SharedDirLock>,
}

/// Lock of the directory. `None` after its release.
type HeldDirLock = Option<Box<dyn LockGuard>>;

/// Writers into the directory hold it for reading. The release takes it for writing.
type SharedDirLock = RwLock<HeldDirLock>;

/// Protects background writes into the directory. A write that has begun ends under the directory's
/// lock. No write begins after the release, because the directory may belong to another node by
/// then.
#[derive(Debug, Clone, Default)]
pub(crate) struct DataDirWriteLease(Option<Weak<SharedDirLock>>);

impl DataDirWriteLease {
    /// Permits a write. The caller must hold the guard until the write has ended.
    pub(crate) fn begin_write(&self) -> io::Result<Option<OwnedRwLockReadGuard<HeldDirLock>>> {
        let Some(lock) = &self.0 else { return Ok(None) };
        // Also fails while the release waits for other writes.
        let held = lock
            .upgrade()
            .and_then(|lock| lock.try_read_owned().ok())
            .filter(|held| held.is_some());
        held.map(Some).ok_or_else(|| io::Error::other("the node has been stopped"))
    }
}

/// A file of the data directory that a running node replaces as a whole.
#[derive(Debug)]
pub(crate) struct LeasedFile {
    pub(crate) vfs: Arc<dyn Vfs>,
    pub(crate) path: PathBuf,
    lease: DataDirWriteLease,
}

impl LeasedFile {
    /// Returns a real file that belongs to no data directory.
    #[cfg(test)]
    pub(crate) fn at(path: PathBuf) -> Self {
        Self { vfs: octopii_vfs::RealVfs::shared(), path, lease: DataDirWriteLease::default() }
    }

    /// Returns the content, or `None` if the file does not exist.
    pub(crate) fn read(&self, limit: u64) -> Result<Option<Vec<u8>>, DataDirError> {
        match read_file(&*self.vfs, &self.path, limit) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(|source| io_error(&self.path, source)),
        }
    }

    /// Replaces the content atomically and durably. Fails after the data directory was released.
    pub(crate) fn write(&self, content: &[u8]) -> io::Result<()> {
        let _lease = self.lease.begin_write()?;
        write_file_durable(&*self.vfs, &self.path, content)
    }
}

/// A locked data directory that was checked but not changed yet.
pub(crate) struct CheckedDataDir {
    path: PathBuf,
    identity: Identity,
    authority: Option<ClusterAuthority>,
    // Whether the identity was issued during this start and must be stored.
    issued: bool,
    record: Option<NodeRecord>,
    lock: Box<dyn LockGuard>,
}

impl DataDir {
    /// Locks and reads the directory. Completes `config` with the address and the members of the
    /// last start.
    pub(crate) fn open(
        vfs: &Arc<dyn Vfs>,
        config: &mut Config,
    ) -> Result<CheckedDataDir, DataDirError> {
        let vfs = &**vfs;
        let dir = config.data_dir.clone();
        create_dir_all_durable(vfs, &dir).map_err(|source| io_error(&dir, source))?;
        // A relative path would change with the working directory of the application.
        let dir = vfs.canonicalize(&dir).map_err(|source| io_error(&dir, source))?;
        let lock = lock_dir(vfs, &dir)?;
        let record = NodeRecord::read(vfs, &dir)?;
        // The node would form an empty cluster in place of the restored one.
        if record.is_none() && vfs.metadata(&dir.join("state/backup.tmp")).is_ok() {
            return Err(DataDirError::UnfinishedRestore(dir));
        }
        if let Some(last) = record.as_ref().and_then(|record| record.last_start.as_ref()) {
            last.complete(config);
        }
        if let (Some(record), Some(id)) = (&record, config.node_id)
            && record.node_id != id
        {
            let found = describe(record.node_id, &record.cluster);
            let expected = describe(id, &record.cluster);
            return Err(DataDirError::OtherOwner { dir, found, expected });
        }
        protect_keys(vfs, &dir);
        let identity_file = match &config.identity {
            IdentitySource::File(path) => path.clone(),
            IdentitySource::External(files) => files.certificate.clone(),
            IdentitySource::Identity(_) => "the identity in the configuration".into(),
            _ => dir.join("identity.pem"),
        };
        if let IdentitySource::File(path) = &config.identity {
            protect_own_key(vfs, &dir, path);
        }
        // The file can be a pipe, so it is read only once.
        let authority =
            config.authority.as_deref().inspect(|path| protect_own_key(vfs, &dir, path));
        let authority = authority.map(|path| authority_at(vfs, path)).transpose()?;
        let (identity, issued) = find_identity(vfs, config, authority.as_ref(), record.as_ref())?;
        check_identity(&identity, &identity_file)?;
        if let Some(expected) = config.node_id.filter(|id| *id != identity.node_id()) {
            return Err(DataDirError::OtherIdentity { found: identity.node_id(), expected });
        }
        Ok(CheckedDataDir { path: dir, identity, authority, issued, record, lock })
    }
}

impl DataDir {
    /// Opens the write-ahead log and verifies that it belongs to this node. After its first start
    /// with a log, a node never starts with another one.
    ///
    /// The log syncs its incarnation before `node.toml` records it. If the node stops in between,
    /// the next start reads the incarnation from the log and records it then.
    pub(crate) fn open_log(&mut self, options: LogOptions) -> Result<WriteAheadLog, StartError> {
        let path = self.path.join("wal");
        let vfs = Arc::clone(&options.vfs);
        let failed = |source| io_error(&path, source);
        let lost = || DataDirError::LogLost { path: path.clone(), node: self.record.node_id };
        // Opening would create a new log. It would also hide the right one if its volume is not
        // mounted.
        if self.record.in_log && is_empty(&*vfs, &path).map_err(failed)? {
            return Err(lost().into());
        }
        let log = WriteAheadLog::open(&path, options)?;
        if self.record.in_log {
            if incarnation(&log).map_err(failed)? != self.record.incarnation {
                return Err(lost().into());
            }
        } else {
            let incarnation = ensure_incarnation(&log, self.record.incarnation).map_err(failed)?;
            self.record.incarnation = Some(incarnation);
            self.record.in_log = true;
            self.record.write(&*vfs, &self.path)?;
        }
        Ok(log)
    }

    /// Returns the port to try first for the configured address.
    pub(crate) fn port_for(&self, bind: SocketAddr) -> u16 {
        self.record.last_start.as_ref().map_or(bind.port(), |last| last.port_for(bind))
    }

    /// Records the settings of this start for the next one. `port` is the port that the node
    /// listens on.
    pub(crate) fn record_start(&mut self, vfs: &dyn Vfs, config: &Config, port: u16) {
        // If another program uses the node's port this time, keep the recorded port, because the
        // peers still use it.
        let port = Some(self.port_for(config.bind)).filter(|port| *port != 0).unwrap_or(port);
        let start = Some(LastStart::new(config, port));
        if self.record.last_start == start {
            return;
        }
        self.record.last_start = start;
        // An error, for example on a full disk, does not stop the running node.
        if let Err(e) = self.record.write(vfs, &self.path) {
            tracing::warn!(
                "cannot save this node's address and member list, so you must specify them again \
                 at the next start: {e}"
            );
        }
    }

    pub(crate) fn lease(&self) -> DataDirWriteLease {
        DataDirWriteLease(Some(Arc::downgrade(&self.lock)))
    }

    pub(crate) fn file(&self, vfs: &Arc<dyn Vfs>, name: &str) -> LeasedFile {
        LeasedFile { vfs: Arc::clone(vfs), path: self.path.join(name), lease: self.lease() }
    }

    /// Releases the directory after the current writes. Waits up to `limit`, because a disk may
    /// hang. Idempotent.
    pub(crate) async fn release(&self, executor: &Executor, limit: Duration) {
        let lock = Arc::clone(&self.lock);
        let releasing = executor.spawn(async move { drop(lock.write_owned().await.take()) });
        if executor.timeout(limit, releasing).await.is_none() {
            tracing::warn!(
                "the data directory {} stays locked until a pending write has finished",
                self.path.display()
            );
        }
    }

    /// Returns the secret in `reset.key`, and creates the file if it is missing. With this secret,
    /// a restarted node can end the connections of its previous process.
    pub(crate) fn reset_secret(&self, vfs: &dyn Vfs) -> Result<[u8; 32], DataDirError> {
        let path = self.path.join("reset.key");
        match read_file(vfs, &path, MAX_FILE) {
            Ok(bytes) => match bytes.try_into() {
                Ok(secret) => return Ok(secret),
                // After a change of the secret, peers only have to wait until old connections time
                // out.
                Err(_) => tracing::warn!("replaced the damaged file {}", path.display()),
            },
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(source) => return Err(io_error(&path, source)),
        }
        let secret: [u8; 32] = rand::random();
        write_file_durable(vfs, &path, &secret).map_err(|source| io_error(&path, source))?;
        Ok(secret)
    }
}

impl CheckedDataDir {
    pub(crate) fn node_id(&self) -> NodeId {
        self.identity.node_id()
    }

    pub(crate) fn role(&self) -> PeerRole {
        self.identity.role()
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns whether a node has taken part in consensus with this directory.
    pub(crate) fn has_log(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.incarnation.is_some())
    }

    /// Assigns the directory to this node permanently.
    pub(crate) fn assign_to_node(self, vfs: &Arc<dyn Vfs>) -> Result<DataDir, DataDirError> {
        let Self { path: dir, identity, authority, issued, record, lock } = self;
        let cluster = identity.cluster().to_string();
        // This check precedes every write: the directory must not receive the identity of another
        // node.
        match &record {
            Some(record) if (record.node_id, &record.cluster) != (identity.node_id(), &cluster) => {
                let found = describe(record.node_id, &record.cluster);
                let expected = describe(identity.node_id(), &cluster);
                return Err(DataDirError::OtherOwner { dir, found, expected });
            }
            Some(_) => {}
            None => check_no_log(&**vfs, &dir)?,
        }
        if issued {
            write_identity(vfs, &dir.join("identity.pem"), &identity)?;
        }
        let record = match record {
            Some(record) => record,
            None => {
                let record = NodeRecord::new(&identity);
                record.write(&**vfs, &dir)?;
                record
            }
        };
        // Beside a certificate with an end, the key can belong to a renewal that the next start
        // completes.
        if vfs.metadata(&dir.join("identity.pem")).is_ok() && identity.rights().expires().is_none()
        {
            // A joining node may have been killed before it removed this file. `identity.pem`
            // contains the same key.
            remove_join_key(&**vfs, &dir)?;
        }
        Ok(DataDir {
            path: dir,
            identity,
            authority,
            record,
            lock: Arc::new(RwLock::new(Some(lock))),
        })
    }
}

pub(crate) fn lock_dir(vfs: &dyn Vfs, dir: &Path) -> Result<Box<dyn LockGuard>, DataDirError> {
    vfs.lock(&dir.join("lock")).map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => DataDirError::Locked { dir: dir.to_owned() },
        _ => io_error(&dir.join("lock"), source),
    })
}

/// File with the key of a joining node. Its first line identifies the token.
pub(crate) const JOIN_KEY_FILE: &str = "joining.pem";

/// Removes the access of other users to the keys that a node creates in `dir`.
pub(crate) fn protect_keys(vfs: &dyn Vfs, dir: &Path) {
    for name in ["identity.pem", JOIN_KEY_FILE, "reset.key"] {
        protect_own_key(vfs, dir, &dir.join(name));
    }
}

/// Removes the key of a completed join. `identity.pem` contains the same key.
pub(crate) fn remove_join_key(vfs: &dyn Vfs, dir: &Path) -> Result<(), DataDirError> {
    let path = dir.join(JOIN_KEY_FILE);
    match vfs.remove_file(&path) {
        Ok(()) => vfs.sync_dir(dir).map_err(|source| io_error(dir, source)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(source) => Err(io_error(&path, source)),
    }
}

/// Returns whether a directory is empty or missing.
fn is_empty(vfs: &dyn Vfs, dir: &Path) -> io::Result<bool> {
    match vfs.read_dir(dir) {
        Ok(entries) => Ok(entries.is_empty()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(e) => Err(e),
    }
}

/// Fails if the directory contains a log but no `node.toml`. That file was synced before the log
/// was created, so it has been lost.
fn check_no_log(vfs: &dyn Vfs, dir: &Path) -> Result<(), DataDirError> {
    if vfs.metadata(&dir.join("wal")).is_err() {
        return Ok(());
    }
    let reason = "the file is missing, but the log exists".to_owned();
    Err(DataDirError::Damaged { path: dir.join("node.toml"), reason })
}

/// Fails if the directory lacks only the identity of its node. No other node may use such a
/// directory.
pub(crate) fn check_unowned(vfs: &dyn Vfs, dir: &Path) -> Result<(), DataDirError> {
    match NodeRecord::read(vfs, dir)? {
        Some(record) => Err(DataDirError::IdentityLost {
            dir: dir.to_owned(),
            node: describe(record.node_id, &record.cluster),
        }),
        None => check_no_log(vfs, dir),
    }
}

/// Returns the identity, and whether it was issued by this call.
fn find_identity(
    vfs: &dyn Vfs,
    config: &Config,
    authority: Option<&ClusterAuthority>,
    record: Option<&NodeRecord>,
) -> Result<(Identity, bool), DataDirError> {
    let authority_dir = match &config.identity {
        IdentitySource::Identity(identity) => return Ok((identity.clone(), false)),
        IdentitySource::External(external) => return Ok((read_external(vfs, external)?, false)),
        IdentitySource::File(path) => {
            let missing =
                || io_error(path, io::Error::new(io::ErrorKind::NotFound, "no such file"));
            return Ok((read_identity(vfs, path)?.ok_or_else(missing)?, false));
        }
        // The token has been exchanged for `identity.pem` before this call.
        IdentitySource::Auto | IdentitySource::Token(_) => None,
        IdentitySource::LocalAuthority(dir) => Some(dir.clone()),
    };
    let own = config.data_dir.join("identity.pem");
    if let Some(identity) = read_identity(vfs, &own)? {
        return Ok((identity, false));
    }
    let authority = match authority {
        Some(authority) => authority,
        None if !config.bind.ip().is_loopback() => {
            return Err(DataDirError::NoIdentity(config.bind.into()));
        }
        None => &local_authority(vfs, &authority_dir.map_or_else(state_dir, Ok)?)?,
    };
    // People type and read ids, so the random number is short.
    let id = record
        .map(|r| r.node_id)
        .or(config.node_id)
        .unwrap_or_else(|| rand::random_range(1_000..1_000_000));
    let identity =
        authority.issue(id).map_err(|source| DataDirError::Identity { path: own, source })?;
    Ok((identity, true))
}

fn describe(node: NodeId, cluster: &str) -> String {
    format!("node {node} of cluster {}", &cluster[..cluster.len().min(8)])
}
