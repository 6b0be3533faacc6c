//! Calls that last as long as a transfer. The peer responds every second, so that its silence ends
//! the call.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use octopii_rpc::{Client, Code, Responses, Status};
use octopii_transfer::TreeProgress;
use octopii_transport::Executor;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const LONGEST: Duration = Duration::from_secs(24 * 3600);
const INTERVAL: Duration = Duration::from_secs(1);
const SILENCE: Duration = Duration::from_secs(30);

/// Must return quickly.
pub type OnProgress = Arc<dyn Fn(TreeProgress) + Send + Sync>;

/// One response to such a call.
#[derive(Debug, Serialize, Deserialize)]
pub enum Step {
    /// The fields of a [`TreeProgress`].
    Working([u64; 4], bool),
    /// The work has succeeded.
    Done,
}

/// All responses to such a call.
pub type TransferCallResponses = BoxStream<'static, Result<Step, Status>>;

/// Returns the responses for work that is not needed.
pub fn done() -> TransferCallResponses {
    stream::iter([Ok(Step::Done)]).boxed()
}

/// Returns the responses for `work`. The first one says that it has begun. Dropping them cancels
/// it.
pub fn respond(
    work: BoxFuture<'static, Result<(), Status>>,
    progress: Arc<Mutex<TreeProgress>>,
) -> TransferCallResponses {
    let working = move || {
        let TreeProgress { found, found_bytes, settled, settled_bytes, complete } =
            *progress.lock();
        Ok(Step::Working([found, found_bytes, settled, settled_bytes], complete))
    };
    let first = working();
    let work = work.map(|ended| ended.map(|()| Step::Done).map_err(Status::into_own));
    let rest = stream::unfold(Some((work, working)), async |state| {
        let (mut work, working) = state?;
        Some(match tokio::time::timeout(INTERVAL, &mut work).await {
            Ok(last) => (last, None),
            Err(_) => (working(), Some((work, working))),
        })
    });
    stream::iter([first]).chain(rest).boxed()
}

/// Work that a peer has begun. Dropping it cancels the work.
pub struct TransferCall(Executor, Responses<Step>);

impl TransferCall {
    /// Returns `None` if the peer has nothing to do.
    pub async fn open(
        executor: &Executor,
        rpc: &Client,
        peer: SocketAddr,
        method: &str,
        request: &(impl Serialize + Sync),
    ) -> Result<Option<Self>, Status> {
        let mut call =
            Self(executor.clone(), rpc.server_stream(peer, method, request, LONGEST).await?);
        Ok(matches!(call.next().await?, Step::Working(..)).then_some(call))
    }

    /// Waits for the end of the work.
    pub async fn finish(mut self, on_progress: Option<&OnProgress>) -> Result<(), Status> {
        while let Step::Working([found, found_bytes, settled, settled_bytes], complete) =
            self.next().await?
        {
            on_progress.inspect(|report| {
                report(TreeProgress { found, found_bytes, settled, settled_bytes, complete });
            });
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<Step, Status> {
        let silent = || Err(Status::new(Code::Unavailable, "the peer has stopped responding"));
        self.0.timeout(SILENCE, self.1.next()).await.flatten().unwrap_or_else(silent)
    }
}

/// Returns whether another attempt can succeed without a change by the user.
pub fn is_transient(status: &Status) -> bool {
    status.code == Code::Unavailable || status.code.is_outcome_unknown()
}

#[cfg(test)]
mod tests {
    use octopii_rpc::{Codec, Json};

    use super::*;

    /// These calls name their fields, so another type with the same numbers is another message.
    #[test]
    fn progress_has_the_shape_that_0_1_6_reads() {
        let step = Json::encode(&Step::Working([1, 2, 3, 4], true)).unwrap();
        assert_eq!(step, br#"{"Working":[[1,2,3,4],true]}"#);
    }
}
