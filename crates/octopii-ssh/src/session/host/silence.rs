//! Tells a host that has fallen silent from one whose pongs are only held up.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::protocol::message::Pong;

/// Time without an answer after which other hosts no longer wait for this one.
const SILENT: Duration = Duration::from_secs(5);

/// Data that arrives this soon after the latest pong can be the last of a dead host.
const LAST_DATA: Duration = Duration::from_secs(2);

/// Waits for the next pong, for at most [`SILENT`]. Returns whether neither a pong nor other data
/// has arrived. `received` counts the bytes from the host.
pub(super) async fn stays_silent(
    pongs: &mut watch::Receiver<Pong>,
    received: impl Fn() -> u64,
) -> bool {
    if timeout(LAST_DATA, pongs.changed()).await.is_ok() {
        return false;
    }

    let before = received();
    let has_pong = timeout(SILENT - LAST_DATA, pongs.changed()).await.is_ok();
    !has_pong && received() <= before
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn host_without_pongs_is_silent_unless_its_data_goes_on() {
        let (host, mut pongs) = watch::channel(Pong::default());
        for (seconds_of_data, is_silent) in [(0, true), (1, true), (4, false)] {
            let start = Instant::now();
            let received = || start.elapsed().as_secs().min(seconds_of_data);
            assert_eq!(stays_silent(&mut pongs, received).await, is_silent, "{seconds_of_data}");
            assert_eq!(start.elapsed(), SILENT);
        }

        host.send_replace(Pong::default());
        assert!(!stays_silent(&mut pongs, || 0).await);
    }
}
