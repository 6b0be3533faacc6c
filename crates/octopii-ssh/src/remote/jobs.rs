//! The tasks whose content belongs to the crates above this one.

use std::io;
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use octopii_files::internal::releases::Installed;
use octopii_files::internal::{FileNode, FileNodeBuilder};
use octopii_rpc::Router;
use octopii_transport::{Executor, NodeId};
use tokio::io::DuplexStream;

use crate::delegation::Delegation;
use crate::paths::foreign_links::LinkPolicy;

/// Does the jobs of `Task::Rsync`, `Task::Release` and a source host. This crate carries them as
/// bytes.
pub trait JobHandler {
    /// Prepares a node for the job of `Task::Rsync`, and returns the answer to it. `node` is set
    /// before the first call arrives.
    fn serve_rsync(
        &self,
        job: &[u8],
        builder: FileNodeBuilder,
        node: Arc<OnceLock<FileNode>>,
    ) -> io::Result<(FileNodeBuilder, Vec<u8>)>;

    /// Returns the methods with which the `client` of `Task::Share` finds its sources.
    fn serve_sources(&self, client: NodeId, links: LinkPolicy, executor: &Executor) -> Router;

    /// Decodes the job of `Task::Release`.
    fn after_switch(&self, job: &[u8]) -> io::Result<AfterSwitch>;

    /// Runs the transfers of `send --from` on the source host. `job` leads to the command, and its
    /// end stops the transfers. The future must not block the runtime.
    fn send(&self, delegation: Delegation, job: DuplexStream) -> BoxFuture<'_, io::Result<()>>;

    /// Waits for work that must outlast the command. The node shuts down afterwards.
    fn finish(&self) -> BoxFuture<'_, ()>;
}

/// Runs the user's command for the version of a release that has become current.
pub type AfterSwitch =
    Box<dyn Fn(Installed) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;
