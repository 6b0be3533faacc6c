//! Calls to several servers.

use std::collections::BTreeSet;
use std::future::{pending, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};
use octopii_rpc::{
    Advice, CallOptions, Client, Code, Context, Requests, Router, Server, ServerOptions, Servers,
    Status, StreamKind,
};
use octopii_testkit::{eventually, simulated};
use octopii_transport::{Endpoint, Limits};
use tokio::time::{Instant, sleep, timeout};

use crate::{SOON, endpoints, serve};

pub(crate) struct Fleet {
    pub(crate) client: Client,
    pub(crate) servers: Servers,
    pub(crate) running: Vec<Server>,
    caller: Endpoint,
    pub(crate) endpoints: [Endpoint; 3],
}

impl Fleet {
    /// Starts three servers with the method `who`, and waits until each has answered.
    pub(crate) async fn start(build: impl Fn(usize, &mut Router)) -> Self {
        let [caller, endpoints @ ..] = endpoints([(); 4].map(|()| Limits::default()));
        let start = |(at, endpoint)| {
            serve(endpoint, ServerOptions::default(), |router| {
                build(at, router);
                router.register("who", move |_: Context, (): ()| ready(Ok(at))).with_reflection();
            })
        };
        let running = endpoints.iter().enumerate().map(start).collect();
        let servers = Servers::new(endpoints.iter().map(Endpoint::local_addr));
        let fleet = Self {
            client: Client::new(&caller, StreamKind::Rpc),
            servers,
            running,
            caller,
            endpoints,
        };
        fleet.reach_all().await;
        fleet
    }

    async fn call(&self, method: &str, options: impl Into<CallOptions>) -> Result<usize, Status> {
        self.client.call(&self.servers, method, &(), options).await
    }

    async fn reach_all(&self) {
        let mut seen = BTreeSet::new();
        let reaching = eventually("each server has answered", async || {
            seen.insert(self.call("who", SOON).await.unwrap());
            seen.len() == 3
        });
        timeout(SOON, reaching).await.unwrap();
    }

    /// Drops everything that a server sends.
    fn mute(&self, at: usize) {
        self.endpoints[at].block(self.caller.local_addr());
    }
}

#[simulated]
async fn only_an_idempotent_call_moves_after_its_handler() {
    let runs = Arc::new(AtomicUsize::new(0));
    let fleet = Fleet::start(|_, router| {
        let runs = Arc::clone(&runs);
        router.register("book", move |_: Context, (): ()| {
            let draining =
                Status::new(Code::Unavailable, "this node is shutting down: call another node")
                    .with_advice(Advice::Elsewhere);
            ready(Some(runs.fetch_add(1, SeqCst)).filter(|earlier| *earlier >= 2).ok_or(draining))
        });
        router.intercept(|_| Ok(()));
    })
    .await;
    assert_eq!(fleet.call("book", SOON).await.unwrap_err().code, Code::Unavailable);
    assert_eq!(runs.load(SeqCst), 1);
    assert_eq!(fleet.call("book", CallOptions::new(SOON).idempotent()).await, Ok(2));
}

#[simulated]
async fn any_call_moves_after_a_refusal_before_its_handler() {
    let fleet = Fleet::start(|at, router| {
        if at > 0 {
            router.register("new", move |_: Context, (): ()| ready(Ok(at)));
            router.register_client_stream("count", |_: Context, items: Requests<u8>| {
                items.count().map(Ok)
            });
        }
        if at == 1 {
            router.intercept(|context| match &*context.method {
                "who" => Ok(()),
                _ => Err(Status::new(Code::ResourceExhausted, "over the quota")),
            });
        }
    })
    .await;
    for _ in 0..6 {
        assert_eq!(fleet.call("new", SOON).await, Ok(2));
        let mut upload = fleet.client.client_stream(&fleet.servers, "count", SOON).await.unwrap();
        upload.send(&7u8).await.unwrap();
        assert_eq!(upload.finish().await, Ok(1usize));
    }
    assert_eq!(fleet.call("missing", SOON).await.unwrap_err().code, Code::Unimplemented);
}

#[simulated]
async fn servers_that_stop_in_order_fail_no_call() {
    let fleet = Fleet::start(|_, _| ()).await;
    let calling = join_all((0..16).map(async |_| {
        loop {
            fleet.call("who", SOON).await.unwrap();
        }
    }));
    let stopping = async {
        for at in 0..2 {
            fleet.running[at].drain(SOON).await;
            fleet.endpoints[at].close(SOON).await;
        }
        assert_eq!(fleet.call("who", SOON).await, Ok(2));
    };
    tokio::select! { biased; _ = calling => {}, () = stopping => {} }
    fleet.running[2].drain(SOON).await;
    let status = fleet.call("who", Duration::from_secs(2)).await.unwrap_err();
    assert!(
        status.code == Code::Unavailable
            && status.message.contains(&fleet.endpoints[2].local_addr().to_string()),
        "{status}"
    );
}

#[simulated]
async fn a_silent_server_is_left_and_later_used_again() {
    let fleet = Fleet::start(|_, _| ()).await;
    fleet.mute(0);
    // The deadline ends before the connection does.
    let options = CallOptions::new(Duration::from_secs(9)).idempotent();
    for answer in join_all((0..100).map(|_| fleet.call("who", options.clone()))).await {
        assert_ne!(answer.unwrap(), 0);
    }
    fleet.endpoints[0].unblock_all();
    fleet.reach_all().await;
}

/// A closed port does not prove that the call has not run, so its outcome is unknown.
#[simulated]
async fn a_call_at_a_killed_server_ends_and_is_not_repeated() {
    let fleet = Fleet::start(|_, router| {
        _ = router.register("hang", |_: Context, (): ()| pending::<Result<usize, _>>());
    })
    .await;
    let Fleet { client, servers, mut running, caller, endpoints } = fleet;
    let mut endpoints = Vec::from(endpoints);
    eventually("the earlier calls have ended", async || {
        running.iter().all(|server| server.active_calls() == 0)
    })
    .await;

    let killing = async {
        let busy = async || running.iter().position(|server| server.active_calls() > 0);
        let at = eventually("a server runs the call", busy).await;
        // The port closes without a last packet.
        endpoints[at].block(caller.local_addr());
        drop(running.remove(at));
        drop(endpoints.remove(at));
    };
    // The deadline ends before the connection does.
    let calling = client.call_raw(&servers, "hang", Bytes::new(), Duration::from_secs(9));
    let (outcome, ()) = tokio::join!(calling, killing);
    assert_eq!(outcome.unwrap_err().code, Code::Unknown);

    let later = (0..9).map(|_| client.call::<_, usize>(&servers, "who", &(), SOON));
    assert!(join_all(later).await.iter().all(Result::is_ok));
}

/// The requests are lost on their way, so only the end of the connection can say that they have not
/// run.
#[simulated]
async fn the_end_of_a_connection_tells_which_calls_have_started() {
    let [caller, endpoint] = endpoints([(); 2].map(|()| Limits::default()));
    let server = serve(&endpoint, ServerOptions::default(), |router| {
        _ = router.register_raw("hang", |_, _| pending());
    });
    let client = Client::new(&caller, StreamKind::Rpc);
    let call = |len| {
        client
            .call_raw(endpoint.local_addr(), "hang", vec![0; len].into(), SOON)
            .map(|outcome| outcome.unwrap_err().code)
    };
    let later = async {
        eventually("the first call runs", async || server.active_calls() == 1).await;
        caller.block(endpoint.local_addr());
        let stopping = async {
            server.drain(Duration::from_millis(50)).await;
            endpoint.close_now();
        };
        tokio::join!(call(1), call(5000), stopping)
    };
    assert_eq!(
        tokio::join!(call(5000), later),
        (Code::Unknown, (Code::Unavailable, Code::Unavailable, ()))
    );
}

#[simulated]
async fn a_list_that_can_never_work_fails_at_once() {
    let [caller] = endpoints([Limits::default()]);
    let [stranger] = endpoints([Limits::default()]);
    let client = Client::new(&caller, StreamKind::Rpc);
    for (list, cause) in [
        (vec![], "empty"),
        (vec!["worker".to_owned()], "not an address"),
        (vec![stranger.local_addr().to_string()], "not a member"),
    ] {
        let status =
            timeout(SOON, client.call_raw(Servers::new(list), "any", Bytes::new(), 2 * SOON))
                .await
                .unwrap()
                .unwrap_err();
        assert!(status.message.contains(cause) && !status.is_retryable_here(), "{status}");
    }
}

#[simulated]
async fn an_unknown_method_names_the_server_that_could_not_be_asked() {
    let fleet = Fleet::start(|_, _| {}).await;
    fleet.endpoints[0].close(SOON).await;
    eventually("the status names the server", async || {
        let status = fleet.call("new", SOON).await.unwrap_err();
        status.message.contains("is down, and was not asked")
    })
    .await;
}

#[simulated]
async fn no_error_is_a_fast_answer() {
    for code in [Code::NotFound, Code::InvalidArgument, Code::PermissionDenied] {
        let fleet = Fleet::start(|at, router| {
            router.register("look_up", move |_: Context, (): ()| async move {
                if at == 0 {
                    return Err(Status::new(code, "the volume is gone"));
                }
                sleep(Duration::from_millis(10)).await;
                Ok(at)
            });
        })
        .await;
        let callers = (0..6).map(async |_| {
            let mut failures = 0;
            for _ in 0..20 {
                failures += usize::from(fleet.call("look_up", SOON).await.is_err());
            }
            failures
        });
        let failures: usize = join_all(callers).await.into_iter().sum();
        assert!(failures <= 43, "{code}: the broken server has got {failures} of 120 calls");
    }
}

#[simulated]
async fn servers_are_listed_and_picked_while_they_are_up() {
    let fleet = Fleet::start(|_, _| ()).await;
    let all = BTreeSet::from_iter(fleet.endpoints.iter().map(Endpoint::local_addr));
    let pick = async |limit| fleet.servers.pick(&fleet.client, limit).await;
    let picked = join_all((0..3).map(|_| pick(SOON))).await;
    assert_eq!(BTreeSet::from_iter(picked.into_iter().map(Result::unwrap)), all);

    for server in &fleet.running {
        server.drain(SOON).await;
    }
    fleet.call("who", Duration::from_millis(500)).await.unwrap_err();
    let status =
        eventually("no server is picked", async || pick(Duration::from_millis(50)).await.err())
            .await;
    assert!(
        status.code == Code::Unavailable && status.message.contains("shutting down"),
        "{status}"
    );
    assert_eq!(fleet.servers.addresses(&fleet.client).await, Ok(Vec::from_iter(all)));

    let one = fleet.endpoints[0].local_addr();
    assert_eq!(Servers::from(one).addresses(&fleet.client).await, Ok(vec![one]));
    assert_eq!(Servers::from(one).pick(&fleet.client, SOON).await, Ok(one));
}

#[simulated]
async fn a_hanging_method_gets_ever_fewer_trials_and_returns() {
    let hanging = Arc::new(AtomicUsize::new(usize::MAX));
    let fleet = Fleet::start(|at, router| {
        let hanging = Arc::clone(&hanging);
        router.register("work", move |_: Context, (): ()| {
            let hangs = hanging.load(SeqCst) == at;
            async move { if hangs { pending().await } else { Ok(at) } }
        });
    })
    .await;
    let results_during = async |seconds| {
        let end = Instant::now() + Duration::from_secs(seconds);
        let mut results = Vec::new();
        while Instant::now() < end {
            results.push(fleet.call("work", Duration::from_secs(2)).await.ok());
            sleep(Duration::from_millis(200)).await;
        }
        results
    };
    results_during(5).await;

    hanging.store(1, SeqCst);
    let failures = results_during(55).await.into_iter().filter(Option::is_none).count();
    assert_eq!(failures, 3, "the pauses take 8, 16 and 32 s");

    hanging.store(usize::MAX, SeqCst);
    results_during(10).await;
    assert!(results_during(1).await.contains(&Some(1)));
}

#[simulated]
async fn one_timeout_does_not_send_all_calls_to_broken_servers() {
    let fleet = Fleet::start(|at, router| {
        router.register("work", move |_: Context, seconds: u64| async move {
            if at > 0 {
                return Err(Status::new(Code::Internal, "broken"));
            }
            sleep(Duration::from_secs(seconds)).await;
            Ok(())
        });
    })
    .await;
    let work = async |seconds: u64| -> Result<(), Status> {
        fleet.client.call(&fleet.servers, "work", &seconds, Duration::from_secs(5)).await
    };
    while work(10).await.unwrap_err().code != Code::DeadlineExceeded {}
    let mut successes = 0;
    for _ in 0..30 {
        successes += usize::from(work(0).await.is_ok());
    }
    assert!(successes >= 8, "{successes}");
}

#[simulated]
async fn a_stream_without_a_first_response_counts_as_hanging() {
    let fleet = Fleet::start(|at, router| {
        router.register_server_stream("feed", move |_: Context, (): ()| {
            ready(Ok(async move { if at == 1 { pending().await } else { Ok(at) } }.into_stream()))
        });
    })
    .await;
    let mut failures = 0;
    for _ in 0..12 {
        let opening =
            fleet.client.server_stream(&fleet.servers, "feed", &(), Duration::from_secs(2));
        let first: Result<usize, _> = opening.await.unwrap().next().await.unwrap();
        failures += usize::from(first.is_err());
    }
    assert_eq!(failures, 1);
}

/// Starts servers whose method `work` takes as many milliseconds as its request says, and hangs on
/// the server `hanging`.
async fn workers(hanging: Option<usize>) -> Fleet {
    Fleet::start(|at, router| {
        router.register("work", move |_: Context, millis: u64| async move {
            if hanging == Some(at) {
                pending::<()>().await;
            }
            sleep(Duration::from_millis(millis)).await;
            Ok(at)
        });
    })
    .await
}

async fn work(fleet: &Fleet, millis: u64) -> usize {
    fleet.client.call(&fleet.servers, "work", &millis, Duration::from_secs(3600)).await.unwrap()
}

#[simulated]
async fn cancelled_calls_eject_no_server() {
    for cancelled in [1, 2, 7, 8, 9, 20] {
        let fleet = workers(None).await;
        let burst = async || BTreeSet::from_iter(join_all((0..90).map(|_| work(&fleet, 50))).await);
        burst().await;

        for _ in 0..cancelled {
            timeout(Duration::from_secs(5), work(&fleet, 60_000)).await.unwrap_err();
        }
        let mut in_turn = BTreeSet::new();
        for _ in 0..60 {
            in_turn.insert(work(&fleet, 50).await);
        }
        assert_eq!(in_turn.len(), 3, "after {cancelled} cancelled calls");
        assert_eq!(burst().await.len(), 3, "after {cancelled} cancelled calls");
    }
}

#[simulated]
async fn a_caller_with_its_own_time_limit_avoids_a_hanging_server() {
    let fleet = workers(Some(1)).await;
    let mut failures = 0;
    let end = Instant::now() + Duration::from_secs(60);
    while Instant::now() < end {
        failures += usize::from(timeout(Duration::from_secs(2), work(&fleet, 200)).await.is_err());
    }
    assert!(failures <= 5, "{failures}");
}

#[simulated]
async fn a_call_reaches_the_last_server_behind_several_silent_ones() {
    let [caller, endpoints @ ..] = endpoints([(); 10].map(|()| Limits::default()));
    let start = |(at, endpoint)| {
        serve(endpoint, ServerOptions::default(), |router| {
            router.register("who", move |_: Context, (): ()| ready(Ok(at)));
        })
    };
    let _running = Vec::from_iter(endpoints.iter().enumerate().map(start));
    let client = Client::new(&caller, StreamKind::Rpc);
    // The deadline ends before the connections do.
    let who = async |servers: &Servers| -> usize {
        let options = CallOptions::new(Duration::from_secs(5)).idempotent();
        client.call(servers, "who", &(), options).await.unwrap()
    };
    let lists = [(); 12].map(|()| Servers::new(endpoints.iter().map(Endpoint::local_addr)));
    for (at, servers) in lists.iter().enumerate() {
        for _ in 0..20 + at {
            who(servers).await;
        }
    }

    for endpoint in &endpoints[..8] {
        endpoint.block(caller.local_addr());
    }
    assert_eq!(join_all(lists.iter().map(who)).await, [8; 12]);
}
