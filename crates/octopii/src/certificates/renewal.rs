//! Looks for a renewed certificate in its files. Agents such as cert-manager send no signal.

use std::time::Duration;

use octopii_transport::NodeId;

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
/// `expiry` returns the last second of the certificate in use, and `renew` whether it has replaced
/// that. `what` names the certificate in the log.
pub async fn follow_renewals<F: Future<Output = Result<bool, String>>>(
    node: NodeId,
    what: &str,
    expiry: impl Fn() -> u64,
    renew: impl Fn() -> F,
) {
    let mut is_failing = false;
    let mut warned = String::new();
    loop {
        let left = expiry().saturating_sub(now());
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

/// Logs `reason`, unless it is the one in `warned`.
fn warn_once(what: &str, reason: &str, warned: &mut String) {
    // A reason can say how many seconds ago something has expired.
    let kind = reason.replace(|it: char| it.is_ascii_digit(), "");
    if kind != *warned {
        tracing::warn!(
            "the file of {what} holds no usable renewal, so the current certificate stays in use: \
             {reason}. If the change is intended, send SIGHUP"
        );
        *warned = kind;
    }
}
