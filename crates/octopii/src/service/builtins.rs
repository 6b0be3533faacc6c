//! The registration of the methods `octopii.*`.
//!
//! A built-in method is registered with the right that it needs. Its keys pass a `StoreCaller`
//! (`octopii-raft/src/kv/rights.rs`). Add a row for each new method, route or kind of stream to
//! `octopii-http/tests/it/rights/table.rs`.

use octopii_raft::Consensus;
use octopii_rpc::{Context, Router, Status};
use octopii_transport::Right;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::require_administrator;

/// A router that takes a method only with the right that a limited certificate needs for it. If its
/// request names keys, the handler must also pass them to a
/// [`StoreCaller`](octopii_raft::internal::StoreCaller).
pub(crate) struct BuiltinRouter {
    router: Router,
    /// Its members can administer this node.
    consensus: Option<Consensus>,
}

impl BuiltinRouter {
    /// Begins with the methods of the application and of files. The latter have ended the
    /// application's middleware.
    pub(crate) fn new(router: Router) -> Self {
        Self { router, consensus: None }
    }

    /// Lets the members of this cluster call the methods for administrators that are added later.
    pub(crate) fn admit_members(&mut self, consensus: Option<&Consensus>) {
        self.consensus = consensus.cloned();
    }

    /// Returns the router, for the registration of `method`. It refuses limited certificates for
    /// any other built-in method.
    pub(crate) fn require(&mut self, method: &str, right: Right) -> &mut Router {
        self.router.require(method, right)
    }

    /// Registers a handler that gets its own clone of `state` for each call, and describes its
    /// response.
    pub(crate) fn add<S, Req, Resp, Fut>(
        &mut self,
        method: &str,
        right: Right,
        state: &S,
        handler: impl Fn(S, Context, Req) -> Fut + Send + Sync + 'static,
    ) where
        S: Clone + Send + Sync + 'static,
        Req: Serialize + DeserializeOwned + Send + 'static,
        Resp: Serialize + DeserializeOwned + Send + 'static,
        Fut: Future<Output = Result<Resp, Status>> + Send + 'static,
    {
        let state = state.clone();
        self.require(method, right)
            .register(method, move |context, request| handler(state.clone(), context, request))
            .describe_response::<Resp>(method);
    }

    /// Like [`add`](Self::add), for a method that only operators and members can call.
    pub(crate) fn add_for_administrators<S, Req, Resp, Fut>(
        &mut self,
        method: &str,
        state: &S,
        handler: fn(S, Req) -> Fut,
    ) where
        S: Clone + Send + Sync + 'static,
        Req: Serialize + DeserializeOwned + Send + 'static,
        Resp: Serialize + DeserializeOwned + Send + 'static,
        Fut: Future<Output = Result<Resp, Status>> + Send + 'static,
    {
        let consensus = self.consensus.clone();
        self.add(method, Right::Unlimited, state, move |state, context, request| {
            let permitted = require_administrator(&context, consensus.as_ref());
            async move {
                permitted?;
                handler(state, request).await
            }
        });
    }

    pub(crate) fn finish(self) -> Router {
        self.router
    }
}
