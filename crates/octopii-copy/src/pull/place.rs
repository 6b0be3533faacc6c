//! The local destination of `octopii get`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use octopii_ssh::internal::Error;
use octopii_transfer::{
    FailureCode, TransferError, TransferPlan, decode_name, display_path, encode_name,
};
use octopii_vfs::internal::create_dir_durable;

use crate::event::Event;
use crate::job::CopyJob;
use crate::plan::{Item, ItemKind};

/// The place of one source on this machine.
pub(crate) struct LocalPlace {
    /// The destination for the fetch.
    pub(crate) destination: PathBuf,
    /// The path that the copy gets, unless it needs a number.
    pub(super) copy: PathBuf,
    /// A copy with none of these names has got a number.
    names: Vec<OsString>,
    /// Whether the default policy between peers applies.
    has_default_policy: bool,
}

/// The directories that were created for a destination, the innermost one first.
pub(crate) struct NewDirectories(Vec<PathBuf>);

impl LocalPlace {
    /// Returns `None` for standard output. Can give the copy a name in its `options`.
    pub(crate) fn of(item: &Item, options: &mut TransferPlan) -> Option<Self> {
        let landing = item.landing.as_ref()?;
        let mut destination = landing.destination.clone()?;
        let name = name_of(item);
        let renamed = options.name().as_deref().map(decode_name);
        let typed = destination.file_name().map(OsString::from);
        let names = [renamed, typed, Some(name.clone().into())].into_iter().flatten().collect();

        // In `get --existing replace host:backup/site site`, the destination is the directory to
        // update, although it is no earlier copy. A file of that name goes into it instead.
        let is_namesake =
            !has_slash(&destination) && destination.ends_with(&name) && destination.is_dir();
        if landing.restores && options.name().is_none() && is_namesake && item.is_directory() {
            options.set_name(Some(encode_name(&name)));
            destination = Path::new(".").join(destination.with_file_name(""));
        }

        let inside = destination.join(&name);
        let copy = match options.name() {
            Some(renamed) => destination.join(decode_name(renamed)),
            None if has_slash(&destination) || inside.symlink_metadata().is_ok() => inside,
            // An existing directory can be the copy, or its parent. Only the fetch can tell.
            None => destination.clone(),
        };
        let has_default_policy = options.chosen_existing().is_none();
        Some(Self { destination, copy, names, has_default_policy })
    }

    /// Returns the message for an error that the destination has caused.
    pub(super) fn describe(&self, error: &TransferError) -> Error {
        let is_taken =
            matches!(error, TransferError::Unacceptable(it) if it.code == FailureCode::Exists);
        let advice = if is_taken && self.has_default_policy && self.copy.is_dir() {
            ", or add --existing replace to update this directory from another one"
        } else {
            ""
        };
        Error::at(&self.copy, format_args!("{error}{advice}"))
    }

    pub(crate) fn warn_if_numbered(&self, job: CopyJob<'_>, copy: &Path) {
        if !self.names.iter().any(|name| Some(&**name) == copy.file_name()) {
            job.emit(Event::Warning(format!(
                "the name already exists with different content, so the copy is {}; to update the \
                 existing file, add --existing replace (for a directory, also add --as NAME)",
                display_path(copy)
            )));
        }
    }
}

impl NewDirectories {
    /// Creates the missing directories above the copy of an item, as the umask forms them. The
    /// receiver would close new ones to other users. Blocks.
    pub(crate) fn create(item: &Item) -> Result<Self, Error> {
        let destination = item.landing.as_ref().and_then(|it| it.destination.as_deref());
        let Some(destination) = destination.filter(|_| !item.options.dry_run()) else {
            return Ok(Self(Vec::new()));
        };

        // Any other destination is the name of the copy, which the fetch creates.
        let is_directory = item.options.name().is_some() || has_slash(destination);
        let dirs = destination.ancestors().skip(usize::from(!is_directory));
        let missing = dirs.take_while(|dir| !dir.is_empty() && dir.symlink_metadata().is_err());
        let new = Self(missing.map(Path::to_owned).collect());
        if let Some(dir) = new.0.first() {
            create_dir_durable(dir).map_err(|e| {
                Error::at(dir, format!("cannot create it: {e}; choose another destination"))
            })?;
        }
        Ok(new)
    }

    /// Removes them after a failure. A directory with a partial file stays. Blocks.
    pub(crate) fn remove_if_empty(self) {
        if let Err(e) = self.0.iter().try_for_each(std::fs::remove_dir) {
            tracing::debug!(
                "cannot remove a directory that was created for the failed transfer: {e}"
            );
        }
    }
}

/// Returns the name that an item gets inside a directory.
pub(crate) fn name_of(item: &Item) -> PathBuf {
    match item.kind {
        ItemKind::Digest(digest) => digest.to_string().into(),
        _ => item.path.file_name().unwrap_or_default().into(),
    }
}

fn has_slash(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().ends_with(b"/")
}
