//! Nodes that end with their command, on the user's machine or on an ssh host.

use octopii_transfer::{
    Destination, FailureCode, Offer, ReceivePolicy, ReceivedChunk, ReceivedTree, Refusal,
    TransferOptions, TreeDestination, TreeOffer, TreePolicy,
};

use crate::node::FileNode;
use crate::user_dirs::state_dir;

/// Removes abandoned partial files, if the node has received at least `expected` transfers and no
/// other has failed. After a failure or an early stop, the next run may still need a partial file
/// that this one has not reached.
pub async fn sweep_after_success(node: &FileNode, expected: u64) {
    let service = node.transfer_service();
    let stats = service.stats();
    if stats.received.completed >= expected
        && stats.received.failed == 0
        && stats.running.is_empty()
    {
        service.sweep().await;
    }
}

/// Returns the options for the transfers of a command.
pub fn transfer_options() -> TransferOptions {
    // In the user's state directory, later processes can continue the transfers. Without one, they
    // start again.
    let state_dir = state_dir().map(|dir| dir.join("transfers"));
    // A command has no log that a full disk could stop.
    TransferOptions { state_dir, min_free_space: 0, ..TransferOptions::default() }
}

/// A policy that refuses every file or directory with this code and reason.
#[derive(Clone, Copy)]
pub struct RefusingPolicy(pub FailureCode, pub &'static str);

impl ReceivePolicy for RefusingPolicy {
    fn accept(&self, _: &Offer) -> Result<Destination, Refusal> {
        Err(Refusal::new(self.0, self.1))
    }

    fn received(&self, _: ReceivedChunk) {}
}

impl TreePolicy for RefusingPolicy {
    fn accept(&self, _: &TreeOffer) -> Result<TreeDestination, Refusal> {
        Err(Refusal::new(self.0, self.1))
    }

    fn received(&self, _: ReceivedTree) {}
}
