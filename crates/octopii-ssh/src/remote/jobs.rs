//! The tasks whose content belongs to the crates above this one.

use std::io;
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use octopii::release::Installed;
use octopii::{NodeBuilder, OctopiiNode};

/// Does the jobs of `Task::Rsync` and `Task::Release`. This crate carries them as bytes.
pub trait Jobs {
    /// Prepares a node for the job of `Task::Rsync`, and returns the answer to it. `node` is set
    /// before the first call arrives.
    fn serve_rsync(
        &self,
        job: &[u8],
        builder: NodeBuilder,
        node: Arc<OnceLock<OctopiiNode>>,
    ) -> (NodeBuilder, String);

    /// Decodes the job of `Task::Release`.
    fn after_switch(&self, job: &[u8]) -> io::Result<AfterSwitch>;

    /// Waits for work that must outlast the command. The node shuts down afterwards.
    fn finish(&self) -> BoxFuture<'_, ()>;
}

/// Runs the user's command for the version of a release that has become current.
pub type AfterSwitch =
    Box<dyn Fn(Installed) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;
