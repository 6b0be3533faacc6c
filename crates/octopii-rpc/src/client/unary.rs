//! The way of a unary call: through the layers, and then to one server or to the best of several.

use std::pin::pin;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use octopii_transport::Address;

use super::Client;
use super::attempt::CallAttempt;
use super::balance::{CallTarget, ChosenServer, Servers};
use super::layers::CallService;
use super::options::CallOptions;
use super::prepared::CallProgress;
use super::typed::CallTypes;
use super::unknown_fields::UnknownFieldFallback;
use crate::status::Status;
use crate::wire::body::{ReaderId, is_marked};

/// A call without its options, which layers can still change.
#[derive(Clone, Copy)]
pub(super) struct BorrowedCall<'a> {
    pub(super) servers: &'a Servers,
    pub(super) method: &'a str,
    /// Empty if the requests are a stream.
    pub(super) request: &'a Bytes,
    pub(super) types: Option<CallTypes<'a>>,
}

/// A response, with what its decoder needs.
pub(super) struct UnaryResponse {
    pub(super) body: Bytes,
    pub(super) reader: Option<ReaderId>,
    pub(super) fallback: Option<Box<UnknownFieldFallback>>,
}

impl Client {
    pub(super) async fn unary(
        &self,
        call: BorrowedCall<'_>,
        options: CallOptions,
    ) -> Result<UnaryResponse, Status> {
        if let Some(layers) = &self.layers {
            return self.layered_unary(layers, call, options).await;
        }
        let BorrowedCall { servers, method, request, types } = call;
        let prepared = &self.prepare(method, options, CallProgress::default());
        let attempt = CallAttempt { client: self, method, request, prepared, types };
        let (body, server) = match &servers.0 {
            CallTarget::One(addr) => {
                let send = |addr, is_first| async move { attempt.run(&addr, is_first).await };
                // Pinned here, because `timeout` takes the future by value and would copy it
                // several times.
                let calling = pin!(attempt.with_retries(addr, send));
                prepared.within(self.endpoint.executor(), method, calling).await?
            }
            CallTarget::Several(set) => {
                let send = |choice: ChosenServer| async move {
                    attempt.run(&choice.addr.into(), choice.is_first).await
                };
                let (body, guard) = set.call(attempt, false, send).await?;
                (body, Address::from(guard.addr()))
            }
        };
        let fallback = if is_marked(&body) {
            UnknownFieldFallback::new(self, &server, method, prepared)
        } else {
            None
        };
        Ok(UnaryResponse { body, reader: prepared.reader(), fallback })
    }

    fn layered_unary<'a>(
        &'a self,
        layers: &'a CallService,
        call: BorrowedCall<'a>,
        options: CallOptions,
    ) -> BoxFuture<'a, Result<UnaryResponse, Status>> {
        let attempt =
            move |client: Self, options| async move { client.unary(call, options).await }.boxed();
        self.through(layers, call.method, options, attempt).boxed()
    }
}
