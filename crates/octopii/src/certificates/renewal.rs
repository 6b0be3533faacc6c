//! Looks for a renewed certificate in its files, and warns if none comes in time. Agents such as
//! cert-manager send no signal.

use std::time::Duration;

use octopii_transport::internal::Expiry;
use octopii_transport::{EventKind, Monitor, NodeId};

use super::now;

/// Checks come sooner as the expiry nears, within these seconds. The upper limit also covers a
/// machine that was suspended.
const SHORTEST_PAUSE: u64 = 1;
const LONGEST_PAUSE: u64 = 60;
const CHECKS_UNTIL_EXPIRY: u64 = 64;

/// A certificate with more seconds left is not meant to be renewed.
const TEN_YEARS: u64 = 10 * 365 * 24 * 3600;

/// Calls `renew` from time to time, for ever, and logs the outcomes.
///
/// `expiry` describes the certificate in use, and `renew` returns whether it has replaced that
/// certificate. `what` names the certificate in the log.
pub async fn follow_renewals<F: Future<Output = Result<bool, String>>>(
    node: NodeId,
    monitor: &Monitor,
    what: &str,
    expiry: impl Fn() -> Expiry,
    renew: impl Fn() -> F,
) {
    let mut is_failing = false;
    let mut warned = String::new();
    let mut announced = None;
    loop {
        let current = expiry();
        if let Some(left) = current.left_if_soon(now()) {
            let stage = (current, left == 0);
            if announced.replace(stage) != Some(stage) {
                monitor.record(EventKind::CertificateExpiry, describe_expiry(what, left));
            }
        }

        let left = current.at.saturating_sub(now());
        let pause = (left / CHECKS_UNTIL_EXPIRY).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
        tokio::time::sleep(Duration::from_secs(pause)).await;
        if left > TEN_YEARS {
            continue;
        }

        let mut outcome = renew().await;
        if outcome.is_err() && !is_failing {
            // The agent may be between two files.
            tokio::time::sleep(Duration::from_secs(SHORTEST_PAUSE)).await;
            outcome = renew().await;
        }
        is_failing = outcome.is_err();

        match outcome {
            Ok(is_new) => {
                warned.clear();
                if is_new {
                    tracing::info!(target: "octopii::events", node, event = %"renewed", "{what} has been renewed");
                }
            }
            Err(reason) => warn_once(what, &reason, &mut warned),
        }
    }
}

/// Returns the warning for the certificate `what`, which has `left` seconds.
pub(crate) fn describe_expiry(what: &str, left: u64) -> String {
    match left.div_ceil(3600) {
        0 => format!("{what} has expired: issue a new one"),
        hours => format!("{what} expires within {hours} h: issue a new one"),
    }
}

/// Logs `reason`, unless it is the one in `warned`.
fn warn_once(what: &str, reason: &str, warned: &mut String) {
    // A reason can say how many seconds ago something has expired.
    let kind = reason.replace(|it: char| it.is_ascii_digit(), "");
    if kind != *warned {
        tracing::warn!(
            "cannot reload {what} from its file automatically, so the current certificate stays in \
             use: {reason}. If you changed the file on purpose, restart the program, or send \
             SIGHUP to `octopii node` or `octopii release follow`"
        );
        *warned = kind;
    }
}
