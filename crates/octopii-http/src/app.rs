//! State that all routes share.

use std::sync::{Arc, OnceLock};

use octopii::OctopiiNode;
use octopii::rpc::MethodInfo;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::access::TokenVerifier;
use crate::memory::MemoryBudget;

/// Maximum number of lists of keys at once. Each holds a page, and keeps the store from freeing
/// space.
pub(crate) const LISTS: usize = 32;

/// Routes take it as `State<Arc<AppState>>`.
pub(crate) struct AppState {
    pub(crate) node: OctopiiNode,
    pub(crate) tokens: TokenVerifier,
    pub(crate) memory: MemoryBudget,
    /// Slots for the connections that have shown a token.
    pub(crate) connections: Arc<Semaphore>,
    pub(crate) lists: Arc<Semaphore>,
    /// The methods of the application, which never change.
    pub(crate) methods: OnceLock<Vec<MethodInfo>>,
    /// Cancelled when the server stops. Endless responses must end then.
    pub(crate) stopping: CancellationToken,
}
