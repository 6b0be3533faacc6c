//! The application's part in a switch.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use crate::release::local::repository::VersionRepository;

/// A complete and verified version on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Installed {
    version: u64,
    path: PathBuf,
}

impl Installed {
    #[doc(hidden)]
    pub fn new(repository: &VersionRepository, version: u64) -> Self {
        Self { version, path: repository.files(version) }
    }

    /// Returns the number of the version.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the real path of its files. Unlike `current`, it never points to another version.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Runs before or after a switch. An error is the text for the user.
pub type ReleaseHook =
    Arc<dyn Fn(Installed) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Boxes a function of the application.
pub fn hook<F>(run: impl Fn(Installed) -> F + Send + Sync + 'static) -> ReleaseHook
where
    F: Future<Output = Result<(), String>> + Send + 'static,
{
    Arc::new(move |installed| run(installed).boxed())
}
