//! The ways to start a node. They have a module of their own, so that rustdoc lists them first.

use crate::{Config, NodeBuilder, OctopiiNode, OctopiiRuntime, StartError};

impl OctopiiNode {
    /// Starts a node with the key-value store and without RPC handlers of the application. Use
    /// [`builder`](Self::builder) for other options. [`NodeBuilder::start`] describes the cancel
    /// safety.
    pub async fn start(config: Config, runtime: &OctopiiRuntime) -> Result<Self, StartError> {
        Self::builder(config).start(runtime).await
    }

    /// Returns a builder for a node.
    pub fn builder(config: Config) -> NodeBuilder {
        NodeBuilder::new(config)
    }
}
