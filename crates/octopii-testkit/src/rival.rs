//! A TCP flow with CUBIC (RFC 9438) that competes for a link. Its packets only take time and room
//! there.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::{Instant, sleep};

const PACKET: u64 = 1_400;

/// Growth of the window in packets per cubed second, and its factor after a loss.
const C: f64 = 0.4;
const BETA: f64 = 0.7;

/// Sends without end. `depart` returns the time at which a packet leaves the link, or `None` for a
/// full queue.
pub(crate) async fn compete(round_trip: Duration, depart: impl Fn(u64) -> Option<Instant>) {
    // For each packet: when it was sent, when its fate is known, and whether it arrives.
    let mut in_flight: VecDeque<(Instant, Instant, bool)> = VecDeque::new();
    let (mut window, mut reno) = (10.0, 0.0);
    // Time of the last reduction, and the window before it.
    let mut reduced: Option<(Instant, f64)> = None;
    let mut shortest = Duration::MAX;
    loop {
        let now = Instant::now();
        while let Some((sent, _, arrives)) = in_flight.pop_front_if(|packet| packet.1 <= now) {
            shortest = shortest.min(now - sent);
            match reduced {
                Some((at, _)) if sent < at => {}
                _ if !arrives => {
                    let is_falling = reduced.is_some_and(|(_, before)| window < before);
                    reduced =
                        Some((now, if is_falling { window * (1.0 + BETA) / 2.0 } else { window }));
                    window = (window * BETA).max(2.0);
                    reno = window;
                }
                // HyStart: the slow start ends when a queue begins.
                None if now - sent > shortest + shortest / 8 => {
                    (reduced, reno) = (Some((now, window)), window);
                }
                None => window += 1.0,
                Some((at, before)) => {
                    let since_plateau =
                        (now - at).as_secs_f64() - (before * (1.0 - BETA) / C).cbrt();
                    let target = (before + C * since_plateau.powi(3)).clamp(window, 1.5 * window);
                    reno += 3.0 * (1.0 - BETA) / (1.0 + BETA) / window;
                    window = (window + (target - window) / window).max(reno);
                }
            }
        }
        while (in_flight.len() as f64) < window {
            let departure = depart(PACKET);
            in_flight.push_back((now, departure.unwrap_or(now) + round_trip, departure.is_some()));
        }
        sleep(Duration::from_millis(1)).await;
    }
}
