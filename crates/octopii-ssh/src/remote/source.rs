//! The remote side on the source host of `send --from`.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;

use super::{RemoteSide, takeover};
use crate::delegation::Delegation;
use crate::error::Error;
use crate::protocol::channel::SshChannel;
use crate::protocol::message::SILENCE;
use crate::protocol::streams::StreamMultiplexer;
use crate::signals::StopSignal;

/// Time for the transfers to stop. They can hang on a dead file system.
const STOP_TIMEOUT: Duration = Duration::from_secs(4);

/// Runs the job of the command, until the connection ends, a later login takes over, or a
/// signal arrives.
pub(super) async fn serve(
    side: &RemoteSide<'_>,
    channel: SshChannel,
    stop: StopSignal,
) -> Result<(), Error> {
    let (streams, mut job) = StreamMultiplexer::new();
    let carrying = streams.clone().carry(channel, SILENCE, None);
    let superseded = Notify::new();
    let mut working = pin!(async {
        let delegation = Delegation::receive(&mut job, streams, Arc::clone(&side.machine)).await?;
        // The logins to a source host have no numbers.
        let name = takeover::take_over(&*side.machine, delegation.pem(), 0).await;
        let name = name.map_err(io::Error::other)?;
        let mut sending = side.jobs.send(delegation, job);
        tokio::select! {
            sent = &mut sending => return sent,
            () = name => superseded.notify_one(),
        }
        sending.await
    });

    // The end of `carrying` ends all streams, and so stops the job.
    let carried = tokio::select! {
        carried = carrying => carried,
        () = stop.0 => Ok(()),
        () = superseded.notified() => Ok(()),
        worked = &mut working => return worked.map_err(Error::failed),
    };
    if timeout(STOP_TIMEOUT, working).await.is_err() {
        tracing::debug!(target: "octopii::ssh::remote", "the transfers have not stopped in time");
    }
    carried.map_err(Error::failed)
}
