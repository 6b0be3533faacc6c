//! Starts the part of the engine that a plan asks for.

use futures_util::future::LocalBoxFuture;
use octopii_ssh::internal::StopSignal;

use crate::destination::Destinations;
use crate::error::JobError;
use crate::job::SendJob;
use crate::plan::SendMode;
use crate::source_host::resumption::SourceHostResumption;
use crate::{copy, release, watch};

impl<'a> SendJob<'a> {
    /// Runs the job until it ends, or until `stop` completes. The logins to the hosts can still be
    /// in progress. Only a source host of `send --from` has a `resumption`.
    pub fn run(
        self,
        to: Destinations<'a>,
        stop: &'a mut StopSignal,
        resumption: SourceHostResumption<'a>,
    ) -> LocalBoxFuture<'a, Result<(), JobError>> {
        match self.plan.mode {
            SendMode::Copy => {
                Box::pin(async move { Ok(copy::run(self, to, stop, resumption).await?) })
            }
            SendMode::Watch => Box::pin(async move { Ok(watch::run(self, to, stop).await?) }),
            SendMode::Release(options) => Box::pin(release::run(self, to, stop, options)),
        }
    }
}
