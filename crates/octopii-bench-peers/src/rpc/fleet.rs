//! Three server processes under 64 callers, whose calls are not idempotent: a rolling restart, a
//! kill, and one slow server.

use std::io::Read;
use std::net::{SocketAddr, TcpListener};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use octopii_bench::Outcome;
use octopii_bench::report::quantile;
use octopii_rpc::{Client, Router, Server, ServerOptions, Servers, StreamKind};
use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, Executor};
use tokio::runtime::{Builder, Handle, Runtime};
use tonic::transport::Channel;
use tonic::transport::server::TcpIncoming;

use crate::{certificate, tonic_echo};

const CALLERS: usize = 64;
/// Time of a handler in milliseconds.
const WORK: u64 = 5;
const DEADLINE: Duration = Duration::from_secs(2);
/// The rate counts as back from the first such window with nine tenths of the earlier successes.
const WINDOW: Duration = Duration::from_millis(50);
const SECOND: Duration = Duration::from_secs(1);
/// Variable with the keys of a run, for its servers.
const KEYS: &str = "RPC_PEERS_KEYS";
static BODY: Bytes = Bytes::from_static(&[7; 64]);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Balancer {
    Octopii,
    RoundRobin,
    Tonic,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    RollingRestart,
    Kill,
    SlowServer,
}

struct Call {
    end: Instant,
    time: Duration,
    has_succeeded: bool,
}

type Caller = Arc<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

pub(crate) fn compare(rounds: usize) -> Outcome<()> {
    println!(
        "| fault | balancer | calls | failed | p99 | rate back after |\n|---|---|---|---|---|---|"
    );
    for fault in [Fault::RollingRestart, Fault::Kill, Fault::SlowServer] {
        for balancer in [Balancer::Octopii, Balancer::RoundRobin, Balancer::Tonic].repeat(rounds) {
            if balancer != Balancer::RoundRobin || fault == Fault::SlowServer {
                println!("| {fault:?} | {balancer:?} | {} |", run(balancer, fault)?);
            }
        }
    }
    Ok(())
}

fn run(balancer: Balancer, fault: Fault) -> Outcome<String> {
    let keys = match balancer {
        Balancer::Tonic => certificate::make().map(|made| made.certificate + &made.key)?,
        _ => ClusterAuthority::generate()?.to_pem(),
    };
    let free = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0"));
    let addresses =
        free.into_iter().map(|listener| listener?.local_addr()).collect::<Result<Vec<_>, _>>()?;
    let start = |at: usize| -> Outcome<Child> {
        let work = if at == 0 && fault == Fault::SlowServer { 10 * WORK } else { WORK };
        let mut command = Command::new(std::env::current_exe()?);
        command.args([
            "--serve",
            &format!("{balancer:?}"),
            &addresses[at].to_string(),
            &work.to_string(),
        ]);
        Ok(command.env(KEYS, &keys).stdin(Stdio::piped()).spawn()?)
    };
    let mut servers = [start(0)?, start(1)?, start(2)?];
    sleep(SECOND / 4);

    let runtime = runtime()?;
    let _entered = runtime.enter();
    let caller = caller(balancer, &keys, &addresses)?;
    let is_over = Arc::new(AtomicBool::new(false));
    let callers = [(); CALLERS]
        .map(|()| runtime.spawn(keep_calling(Arc::clone(&caller), Arc::clone(&is_over))));
    sleep(SECOND);
    let begun = Instant::now();
    match fault {
        Fault::RollingRestart => {
            for (at, server) in servers.iter_mut().enumerate() {
                // Closes its input, which stops it in order.
                server.wait()?;
                sleep(SECOND / 4);
                *server = start(at)?;
                sleep(SECOND / 2);
            }
        }
        Fault::Kill => servers[0].kill()?,
        Fault::SlowServer => sleep(SECOND),
    }
    sleep(SECOND);
    is_over.store(true, Relaxed);
    let mut calls = Vec::new();
    for caller in callers {
        calls.extend(runtime.block_on(caller)?);
    }
    for server in &mut servers {
        server.wait()?;
    }
    Ok(summarize(&calls, begun))
}

fn summarize(calls: &[Call], fault: Instant) -> String {
    let successes = |from: Instant, span| {
        calls
            .iter()
            .filter(|call| call.has_succeeded && (from..from + span).contains(&call.end))
            .count()
    };
    let usual = successes(fault - 10 * WINDOW, 10 * WINDOW) / 10;
    let mut offsets = (0..1000).step_by(10).map(Duration::from_millis);
    let back = offsets.find(|offset| successes(fault + *offset, WINDOW) >= usual * 9 / 10);
    let back = back.map_or("never".to_owned(), |back| format!("{back:?}"));
    let mut times =
        Vec::from_iter(calls.iter().filter(|call| call.end >= fault).map(|call| call.time));
    let failed = calls.iter().filter(|call| !call.has_succeeded).count();
    format!("{} | {failed} | {:.1?} | {back}", calls.len(), quantile(&mut times, 0.99))
}

async fn keep_calling(caller: Caller, is_over: Arc<AtomicBool>) -> Vec<Call> {
    let mut calls = Vec::new();
    while !is_over.load(Relaxed) {
        let start = Instant::now();
        let has_succeeded = caller().await;
        calls.push(Call { end: Instant::now(), time: start.elapsed(), has_succeeded });
    }
    calls
}

fn caller(balancer: Balancer, keys: &str, addresses: &[SocketAddr]) -> Outcome<Caller> {
    if balancer == Balancer::Tonic {
        let endpoints =
            addresses.iter().map(|addr| Ok(tonic_echo::endpoint(keys, *addr)?.timeout(DEADLINE)));
        let channel = Channel::balance_list(endpoints.collect::<Outcome<Vec<_>>>()?.into_iter());
        return Ok(Arc::new(move || {
            tonic_echo::call(channel.clone(), BODY.clone()).map(|outcome| outcome.is_ok()).boxed()
        }));
    }
    let client = Client::new(&bind(keys, "127.0.0.1:0".parse()?)?, StreamKind::Rpc);
    let targets = match balancer {
        Balancer::RoundRobin => addresses.iter().map(Servers::from).collect(),
        _ => vec![Servers::new(addresses)],
    };
    let turn = AtomicUsize::new(0);
    Ok(Arc::new(move || {
        let client = client.clone();
        let to = targets[turn.fetch_add(1, Relaxed) % targets.len()].clone();
        Box::pin(async move { client.call_raw(to, "work", BODY.clone(), DEADLINE).await.is_ok() })
    }))
}

/// Runs a server until its standard input ends.
pub(crate) fn serve(balancer: &str, addr: SocketAddr, work: Duration) -> Outcome<()> {
    let keys = std::env::var(KEYS)?;
    runtime()?.block_on(async {
        let stop =
            tokio::task::spawn_blocking(|| std::io::stdin().read_to_end(&mut Vec::new())).map(drop);
        if balancer == "Tonic" {
            return tonic_echo::serve(keys, TcpIncoming::bind(addr)?, work, stop).await;
        }
        let endpoint = bind(&keys, addr)?;
        let mut router = Router::new();
        router.register_raw("work", move |_, body| tokio::time::sleep(work).map(|()| Ok(body)));
        let server = Server::spawn(&endpoint, StreamKind::Rpc, router, ServerOptions::default())?;
        stop.await;
        server.drain(DEADLINE).await;
        endpoint.close(SECOND / 2).await;
        Ok(())
    })
}

fn bind(keys: &str, addr: SocketAddr) -> Outcome<Endpoint> {
    let identity = ClusterAuthority::from_pem(keys)?.issue(1 + u64::from(addr.port()))?;
    Ok(Endpoint::bind(
        &Executor::new(Handle::current()),
        &identity,
        EndpointOptions { bind: addr, ..EndpointOptions::default() },
    )?)
}

fn runtime() -> Outcome<Runtime> {
    Ok(Builder::new_multi_thread().worker_threads(1).enable_all().build()?)
}
