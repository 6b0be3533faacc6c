//! State that all routes share.

use octopii::OctopiiNode;
use tokio_util::sync::CancellationToken;

/// Routes take it as `State<Arc<App>>`.
pub(crate) struct App {
    pub(crate) node: OctopiiNode,
    /// SHA-256 of the token in `http.token_file`.
    pub(crate) file_token: Option<[u8; 32]>,
    /// Cancelled when the server stops. Endless responses must end then.
    pub(crate) stopping: CancellationToken,
}
