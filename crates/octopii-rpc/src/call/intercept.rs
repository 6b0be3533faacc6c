//! The smallest middleware, for both sides.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::{Either, Ready, err};
use tower_service::Service;

use crate::status::Status;

type RequestCheck<R> = dyn Fn(&mut R) -> Result<(), Status> + Send + Sync;

/// A service that changes or refuses each request before `inner` gets it.
pub(crate) struct InterceptService<S, R> {
    pub(crate) inner: S,
    pub(crate) check: Arc<RequestCheck<R>>,
}

impl<S: Clone, R> Clone for InterceptService<S, R> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), check: Arc::clone(&self.check) }
    }
}

impl<S: Service<R, Error = Status>, R> Service<R> for InterceptService<S, R> {
    type Response = S::Response;
    type Error = Status;
    type Future = Either<S::Future, Ready<Result<S::Response, Status>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: R) -> Self::Future {
        match (self.check)(&mut request) {
            Ok(()) => Either::Left(self.inner.call(request)),
            Err(status) => Either::Right(err(status)),
        }
    }
}
