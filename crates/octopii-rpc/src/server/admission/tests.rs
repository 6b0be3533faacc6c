use octopii_transport::internal::WorkClass::{Application, Release, Renewal};

use super::*;

fn admission(calls: usize, each: usize) -> Arc<AdmissionControl> {
    let options = ServerOptions {
        concurrent_calls: calls,
        concurrent_calls_per_peer: each,
        request_memory: 100,
        request_memory_per_peer: 60,
        ..ServerOptions::default()
    };
    Arc::new(AdmissionControl::new(&options, Arc::new(Monitor::new(1))))
}

#[test]
fn one_peer_cannot_take_everything() {
    let admission = admission(8, 6);
    let greedy: Vec<_> = std::iter::from_fn(|| admission.begin(1, Application).ok()).collect();
    assert_eq!(greedy.len(), 6);
    // Other peers can still start calls, up to their share.
    let others: Vec<_> = (2..).map_while(|peer| admission.begin(peer, Application).ok()).collect();
    assert_eq!(others.len(), 2);
    let status = admission.begin(9, Application).unwrap_err();
    assert!(status.is_retryable_here() && status.advice == Advice::WhenFree, "{status}");
    drop((greedy, others));
    assert_eq!(admission.state.lock().usage[Application].active, 0);
}

#[test]
fn no_class_takes_the_calls_of_another() {
    let admission = admission(8, 6);
    let take_all = |class| Vec::from_iter(std::iter::from_fn(|| admission.begin(1, class).ok()));
    let taken = [Application, Release, Renewal].map(take_all);
    assert_eq!(taken.each_ref().map(Vec::len), [6, 1664, 1664]);
    assert_eq!(admission.active_calls(), 6 + 2 * 1664);
}

#[test]
fn near_the_limit_peers_have_equal_shares() {
    let admission = admission(16, 16);
    let first: Vec<_> = (0..12).map(|_| admission.begin(1, Application).unwrap()).collect();
    let second = admission.begin(2, Application).unwrap();
    // The share of two peers is eight calls each, and the first peer has more.
    assert!(admission.begin(1, Application).is_err());
    let more: Vec<_> = std::iter::from_fn(|| admission.begin(2, Application).ok()).collect();
    assert_eq!(more.len(), 3);
    drop((first, second, more));
}

#[test]
fn request_memory_is_limited_per_peer() {
    let admission = admission(8, 8);
    let half_sent = admission.reserve(1, 40).unwrap();
    assert!(admission.reserve(1, 40).is_err());
    let other = admission.reserve(2, 40).unwrap();
    assert!(admission.reserve(3, 40).is_err(), "over the limit for all peers");
    drop(half_sent);
    assert!(admission.reserve(1, 40).is_ok());
    drop(other);
    // A single request can exceed the limit for one peer, but not the limit for all.
    assert!(admission.reserve(1, 90).is_ok());
    assert_eq!(admission.reserve(1, 101).unwrap_err().advice, Advice::Never, "a retry cannot help");
    assert_eq!(admission.state.lock().usage[Application].active, 0);
}

/// The handler may already have processed earlier messages of the stream. The status must not
/// claim that nothing was executed.
#[tokio::test]
async fn a_started_call_waits_for_memory_and_never_fails_as_not_executed() {
    let admission = admission(8, 8);
    let held = admission.reserve(1, 50).unwrap();
    let status = admission.reserve_within(1, 50, Duration::from_millis(50)).await.unwrap_err();
    assert!(status.code == Code::Aborted && !status.is_retryable_here(), "{status}");
    let mut waiting = std::pin::pin!(admission.reserve_within(1, 50, Duration::from_secs(20)));
    assert!(futures_util::FutureExt::now_or_never(waiting.as_mut()).is_none());
    drop(held);
    drop(waiting.await.unwrap());
}

#[tokio::test]
async fn streams_leave_calls_and_memory_to_unary_calls() {
    let admission = admission(64, 16);
    let streams: Vec<_> =
        std::iter::from_fn(|| admission.begin_stream(1, Application).ok()).collect();
    let calls: Vec<_> = std::iter::from_fn(|| admission.begin(1, Application).ok()).collect();
    assert_eq!((streams.len(), calls.len()), (10, 6));
    let _held = admission.reserve_within(1, 30, Duration::ZERO).await.unwrap();
    assert!(admission.reserve_within(1, 20, Duration::ZERO).await.is_err());
    assert!(admission.reserve(1, 20).is_ok());
}

#[test]
fn inactive_peers_use_bounded_memory() {
    let admission = admission(8, 8);
    for peer in 0..10_000 {
        drop(admission.begin(peer, Application).unwrap());
    }
    assert!(admission.state.lock().usage[Application].peers.len() <= MAX_INACTIVE_PEERS + 1);
}

#[tokio::test]
async fn draining_refuses_new_calls_and_waits_for_old_ones() {
    let admission = admission(8, 8);
    let running = admission.begin(1, Application).unwrap();
    admission.stop();
    let status = admission.begin(2, Application).unwrap_err();
    assert_eq!((status.code, status.advice), (Code::Unavailable, Advice::Elsewhere));
    admission.stopping().await;
    let mut idle = std::pin::pin!(admission.idle());
    let flushing = admission.flushing();
    assert!(futures_util::FutureExt::now_or_never(idle.as_mut()).is_none());
    drop(running);
    assert!(
        futures_util::FutureExt::now_or_never(idle.as_mut()).is_none(),
        "its response has not arrived yet"
    );
    drop(flushing);
    idle.await;
}
