//! Identifies the source of a directory. By default, a receiver updates a directory only from the
//! same source.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use octopii_vfs::internal::{create_dir_all_durable, read_file};
use octopii_vfs::{Vfs, VfsDir, create_file_durable};

use crate::directory::protocol::{OriginHash, TreeOrigin, directory_mark, origin_mark};
use crate::shared::{MachineMarks, SharedServiceState};
use crate::{Digest, TransferPlan};

/// File with a random id, in the state directory.
const INSTALLATION: &str = "installation";

/// Files that identify the machine. Containers can lack the first. macOS has neither, and its host
/// name changes with the network, so only the id of the installation identifies a Mac.
const HOST: [&str; 2] = ["/etc/machine-id", "/proc/sys/kernel/hostname"];

/// The fields of the open message that identify the source.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SourceId {
    pub(crate) digest: [u8; 32],
    pub(crate) origin: TreeOrigin,
}

impl SourceId {
    /// Identifies the directory `dir`. `real` is its path without links, and `typed` the result of
    /// [`typed_path`]. Blocks.
    pub(crate) fn new(
        shared: &SharedServiceState,
        dir: &dyn VfsDir,
        real: &Path,
        typed: &Path,
        plan: &TransferPlan,
    ) -> Self {
        let vfs = &*shared.vfs;
        let node = shared.endpoint.node_id().to_le_bytes();
        let text = match &plan.source_id {
            Some(own) => format!("octopii tree of {own}").into_bytes(),
            // Receivers have recorded these texts, so they cannot change.
            None if plan.temporary_node_id => {
                format!("octopii tree of this machine's {}", real.display()).into_bytes()
            }
            None => [b"octopii tree at ", &node[..], real.as_os_str().as_bytes()].concat(),
        };
        let digest = Digest::of(&text).0;
        if plan.source_id.is_some() {
            return Self { digest, origin: TreeOrigin::default() };
        }
        let MachineMarks { host, installation } = machine_marks(shared);
        let typed =
            plan.typed_path.as_ref().map_or_else(|| typed.to_owned(), |path| typed_path(vfs, path));
        let origin = TreeOrigin {
            host,
            installation,
            directory: directory_mark(dir, Path::new("")).unwrap_or_default(),
            path: origin_mark(typed.as_os_str().as_bytes()),
        };
        Self { digest, origin }
    }
}

/// Returns the marks of this machine. The service reads them once. Blocks.
fn machine_marks(shared: &SharedServiceState) -> MachineMarks {
    if let Some(known) = shared.machine_marks.get() {
        return *known;
    }

    let vfs = &*shared.vfs;
    let files = HOST.map(|path| read_file(vfs, Path::new(path), 1024));
    // Another error can pass, such as a lack of descriptors.
    let is_certain = files.iter().all(|file| file.as_ref().err().is_none_or(is_lasting));
    let host = origin_mark(&files.map(Result::unwrap_or_default).join(&0));
    let state_dir = shared.options.state_dir.as_ref();
    match state_dir.map_or(Ok(OriginHash::default()), |dir| installation(vfs, dir)) {
        Ok(installation) if !is_certain => MachineMarks { host, installation },
        Ok(installation) => {
            *shared.machine_marks.get_or_init(|| MachineMarks { host, installation })
        }
        Err(e) => {
            tracing::debug!("cannot store the installation id in the state directory: {e}");
            MachineMarks { host, installation: OriginHash::default() }
        }
    }
}

fn is_lasting(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied)
}

/// Makes `path` absolute, but keeps its symbolic links, also those that lead to the working
/// directory. The result stays the same when a link such as `current` is switched to another
/// release. Blocks.
pub(crate) fn typed_path(vfs: &dyn Vfs, path: &Path) -> PathBuf {
    if path.is_absolute() {
        return path.components().collect();
    }
    let real = vfs.canonicalize(Path::new(".")).unwrap_or_default();
    let shell = std::env::var_os("PWD").map(PathBuf::from);
    let shell =
        shell.filter(|dir| dir.is_absolute() && vfs.canonicalize(dir).is_ok_and(|dir| dir == real));
    shell.unwrap_or(real).join(path).components().collect()
}

/// Reads the random id in the state directory, or creates it.
fn installation(vfs: &dyn Vfs, dir: &Path) -> io::Result<OriginHash> {
    let path = dir.join(INSTALLATION);
    let read = || read_file(vfs, &path, 1024).map(|id| origin_mark(&id));
    // The temporary file has the id of the process in its name, so only one thread can create it.
    // The others then find it, and need no sync.
    static CREATING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _held = CREATING.lock();
    match read() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        other => return other,
    }
    create_dir_all_durable(vfs, dir)?;
    match create_file_durable(vfs, &path, &rand::random::<OriginHash>()) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => Err(e),
        _ => read(),
    }
}
