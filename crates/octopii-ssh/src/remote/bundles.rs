//! Receives bundles of small files. They go into the destination itself, as single files do.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::sync::Arc;

use octopii_transfer::internal::BUNDLE;
use octopii_transfer::internal::rules::AcceptedNames;
use octopii_transfer::{
    Digest, Existing, ReceivedTree, Refusal, TreeDestination, TreeOffer, TreePolicy, TreeTerms,
};
use octopii_transport::NodeId;

use super::limits::PermitEnforcer;
use crate::node::NOT_REQUESTED;

#[derive(Debug, Clone)]
pub(super) struct BundlePolicy {
    pub(super) client: NodeId,
    pub(super) dir: PathBuf,
    pub(super) archive: bool,
    pub(super) limits: Option<Arc<PermitEnforcer>>,
}

impl TreePolicy for BundlePolicy {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        if offer.peer.node_id != self.client || offer.dry_run {
            return Err(Refusal::rejected(NOT_REQUESTED));
        }
        let destination = TreeDestination::new(&self.dir, BUNDLE);
        Ok(TreeDestination { existing: Existing::Replace, ..destination })
    }

    fn received(&self, _: ReceivedTree) {}

    fn is_privileged(&self, _: &TreeOffer) -> bool {
        self.archive
    }

    fn terms(&self, _: &TreeOffer) -> TreeTerms {
        let mut terms = TreeTerms::for_bundle(Arc::new(self.clone()));
        terms.precedence = self.limits.as_ref().map(|limits| limits.precedence);
        terms.refuses_archive = !self.archive;
        terms
    }
}

impl AcceptedNames for BundlePolicy {
    fn accepts(&self, name: &OsStr, _: u64, _: Digest) -> bool {
        self.limits.as_ref().is_none_or(|limits| limits.permits_file(name))
    }
}
