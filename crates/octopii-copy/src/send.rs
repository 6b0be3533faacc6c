//! `octopii send`: runs a job in its mode.

use futures_util::future::LocalBoxFuture;
use octopii_ssh::internal::StopSignal;

use crate::error::JobError;
use crate::job::CopyJob;
use crate::outcome::Outcome;
use crate::peer::Peers;
use crate::plan::Mode;
use crate::{copy, release, watch};

impl<'a> CopyJob<'a> {
    /// Sends the items until the job ends, or until `stop` completes. The logins to the hosts can
    /// still be in progress.
    pub fn send(
        self,
        to: Peers<'a>,
        stop: &'a mut StopSignal,
    ) -> LocalBoxFuture<'a, Result<(), JobError>> {
        self.send_after(Vec::new(), to, stop)
    }

    /// Continues after the `earlier` outcomes of each peer.
    pub(crate) fn send_after(
        self,
        earlier: Vec<Vec<Outcome>>,
        to: Peers<'a>,
        stop: &'a mut StopSignal,
    ) -> LocalBoxFuture<'a, Result<(), JobError>> {
        match self.plan.mode {
            Mode::Copy => Box::pin(async move { Ok(copy::send(self, to, earlier, stop).await?) }),
            Mode::Watch => Box::pin(async move { Ok(watch::send(self, to, stop).await?) }),
            Mode::Release(options) => Box::pin(release::run(self, to, stop, options)),
        }
    }
}
