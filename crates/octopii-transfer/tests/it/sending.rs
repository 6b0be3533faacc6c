//! Short forms of `Transfer::execute`.

use std::net::SocketAddr;
use std::path::PathBuf;

use octopii_transfer::{
    ChunkSource, Receipt, Source, Transfer, TransferError, TransferPlan, TransferResult, TreeReport,
};
use tokio::io::AsyncRead;

pub(crate) fn plan_for(purpose: impl Into<String>) -> TransferPlan {
    TransferPlan::push().with(|it| it.set_purpose(purpose.into()))
}

/// Returns a plan that leaves out symbolic links.
pub(crate) fn tree_plan(purpose: impl Into<String>) -> TransferPlan {
    plan_for(purpose).with(|it| it.set_links(false))
}

pub(crate) trait Adjust: Sized {
    fn with(self, change: impl FnOnce(&mut Self) -> &mut Self) -> Self;

    /// Adds patterns to those of the plan.
    fn excluding(self, patterns: &str) -> Self;
}

impl Adjust for TransferPlan {
    fn with(mut self, change: impl FnOnce(&mut Self) -> &mut Self) -> Self {
        change(&mut self);
        self
    }

    fn excluding(self, patterns: &str) -> Self {
        let mut exclude = self.exclude().clone();
        exclude.add(patterns);
        self.with(|it| it.set_exclude(exclude))
    }
}

pub(crate) trait Sending {
    fn service(&self) -> &Transfer;

    async fn send(
        &self,
        to: SocketAddr,
        source: impl Into<Source>,
        plan: TransferPlan,
    ) -> Result<Receipt, TransferError> {
        self.service().execute(source.into(), vec![to], plan).await.remove(0)
    }

    async fn send_stream(
        &self,
        to: SocketAddr,
        reader: impl AsyncRead + Send + 'static,
        plan: TransferPlan,
    ) -> Result<Receipt, TransferError> {
        self.send(to, Source::stream(reader), plan).await
    }

    async fn send_to_all(
        &self,
        source: &ChunkSource,
        peers: Vec<SocketAddr>,
        plan: TransferPlan,
    ) -> Vec<TransferResult> {
        self.service().distribute_chunk(source.clone(), peers, plan).await
    }

    /// Returns the report even if entries have failed.
    async fn send_tree(
        &self,
        to: SocketAddr,
        path: impl Into<PathBuf>,
        plan: TransferPlan,
    ) -> Result<TreeReport, TransferError> {
        self.send_tree_to_all(path, vec![to], plan).await.remove(0)
    }

    async fn send_tree_to_all(
        &self,
        path: impl Into<PathBuf>,
        peers: Vec<SocketAddr>,
        plan: TransferPlan,
    ) -> Vec<Result<TreeReport, TransferError>> {
        let plan = plan.with(|it| it.set_only_directory(true));
        let results = self.service().execute(path.into().into(), peers, plan).await;
        let receipts = results.into_iter().map(|it| it.or_else(TransferError::into_receipt));
        receipts.map(|receipt| Ok(*receipt?.tree.unwrap())).collect()
    }
}

impl Sending for Transfer {
    fn service(&self) -> &Transfer {
        self
    }
}
