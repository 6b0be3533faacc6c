//! `octopii send --release`: a new version on every host, and then the switch, on all of them or
//! batch by batch.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use octopii::internal::direct::{History, Sender, WayBack};
use octopii::{Code, Status, TransferError};
use octopii_ssh::internal::Stop;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::delivery::Delivery;
use crate::exit::{Failure, Kind, one_line};
use crate::output::log::ADVICE;
use crate::output::progress::TransferBars;
use crate::output::{Output, bytes, counted};
use crate::plan::{Item, ReleaseOptions};

const NOT_SWITCHED: &str =
    "stopped; no host has switched in this run, so repeat the command to continue";
const DURING_ROLLBACK: &str = "stopped during the rollback; send the earlier build again with \
    --release to complete the rollback";
const DURING_SWITCH: &str = "stopped during the switch; repeat the command to complete the switch";

/// Pause before a host is asked again for the result of its switch.
const PAUSE: Duration = Duration::from_secs(1);

/// Time beyond `--hook-timeout` in which a host must tell that result.
const GRACE: Duration = Duration::from_secs(60);

/// A host that has the version.
struct Host {
    label: String,
    addr: SocketAddr,
    version: u64,
    sent_bytes: u64,
    /// Known only with `--undo-on-failure`.
    history: History,
}

/// The second half of the command.
struct Switch<'a> {
    delivery: &'a Delivery,
    sender: &'a Sender,
    stop: Stop,
    /// Time limit of `--exec-after`.
    hook_timeout: Duration,
    /// Whether a signal has arrived. The commands that have begun can still finish.
    is_stopped: bool,
}

pub(super) async fn send(
    delivery: &mut Delivery,
    item: &Item,
    options: ReleaseOptions,
) -> Result<(), Failure> {
    let output = delivery.output;
    let peers = delivery.resolve(NOT_SWITCHED).await?;
    if let Some((label, error)) = peers.missing.first() {
        let loss = Failure::from(TransferError::from(error.clone())).naming(label);
        return Err(Failure::failed(format!("{label}: {loss}; no host has switched in this run")));
    }

    let bars =
        TransferBars::new(output, &peers.found).with_events(output, &item.path, &peers.found);
    let mut plan = item.options.clone();
    let node = delivery.node.clone();
    plan.on_progress(Arc::new(bars.callback()));
    // The end of a wait removes its bars for good.
    let none = TransferBars::new(output, &[]);
    let reading = Sender::new(&node, &item.path, plan);
    let sender = delivery.wait(NOT_SWITCHED, &none, pin!(reading)).await??;
    for warning in sender.warnings() {
        tracing::warn!(target: ADVICE, "{warning}");
    }
    let preparing = prepare(&sender, &peers.found, options.undoes_on_failure);
    let prepared = delivery.wait(NOT_SWITCHED, &bars, pin!(preparing)).await?;
    let all = prepared.len();
    let mut hosts = Vec::new();
    for ((label, _), host) in peers.found.iter().zip(prepared) {
        match host {
            Ok(host) => {
                bars.finish(host.addr, sender.size().1);
                hosts.push(host);
            }
            Err(error) => print_failure(output, label, &error.message),
        }
    }
    if hosts.len() < all {
        return Err(Failure::failed(format!(
            "{} of {all} hosts failed, so no host has switched in this run",
            all - hosts.len()
        )));
    }
    let stop = std::mem::replace(&mut delivery.stop, Stop::never());
    Switch {
        delivery,
        sender: &sender,
        stop,
        hook_timeout: options.hook_timeout,
        is_stopped: false,
    }
    .run(&hosts, options)
    .await
}

/// Gives every host the version.
async fn prepare(
    sender: &Sender,
    peers: &[(String, SocketAddr)],
    needs_way_back: bool,
) -> Vec<Result<Host, Status>> {
    let addresses: Vec<_> = peers.iter().map(|(_, addr)| *addr).collect();
    let uploads = sender.upload(&addresses).await;
    let describe = async |peer: &(String, SocketAddr), upload: Result<(u64, u64), Status>| {
        let (label, addr) = peer.clone();
        let (version, sent_bytes) = upload?;
        let history =
            if needs_way_back { sender.ways_back(addr).await? } else { History::default() };
        Ok(Host { label, addr, version, sent_bytes, history })
    };
    join_all(peers.iter().zip(uploads).map(|(peer, upload)| describe(peer, upload))).await
}

impl Host {
    fn has_switched_before(&self) -> bool {
        self.history.linked == Some(self.version)
    }

    /// Returns whether an earlier command has left the host at the new version, with a failed
    /// `--exec-after`.
    fn is_stranded(&self) -> bool {
        self.has_switched_before() && self.own_way_back().is_some()
    }

    /// Returns the last good version before this command, if that is another one than the new
    /// version.
    fn own_way_back(&self) -> Option<WayBack> {
        self.history.ways_back.first().copied().filter(|way| way.version != self.version)
    }

    /// A host that an earlier command has switched goes back only together with another one of
    /// `all`. It can have run the version for weeks, and a new host that fails must not take it
    /// away.
    fn way_back(&self, all: &[&Self]) -> Result<WayBack, String> {
        let is_shared = |way: &&WayBack| {
            all.iter().copied().filter_map(Self::own_way_back).any(|it| it.has_content_of(way))
        };
        // After a take-back, the version before the last good one is the withdrawn one.
        let mut older = self.history.ways_back.iter().filter(|way| way.version < self.version);
        match self.own_way_back().or_else(|| older.find(is_shared).copied()) {
            Some(way) => Ok(way),
            None if self.history.ways_back.is_empty() => {
                Err("this host has no earlier version of the release to roll back to".to_owned())
            }
            None => Err(
                "this host was not rolled back, because it already had this version before the \
                 command"
                    .to_owned(),
            ),
        }
    }
}

impl Switch<'_> {
    async fn run(&mut self, hosts: &[Host], options: ReleaseOptions) -> Result<(), Failure> {
        let all = hosts.len();
        let places = options.batch.map_or(all, |batch| batch.places(all) as usize).max(1);
        let mut begun = 0;
        let mut failed_hosts = Vec::new();
        for batch in hosts.chunks(places) {
            if !failed_hosts.is_empty() || self.is_stopped {
                break;
            }
            begun += batch.len();
            failed_hosts = self.switch(batch).await?;
        }
        let failed = failed_hosts.len();

        // A signal does not prevent this, because it would leave a broken version in service.
        let goes_back = failed > 0 && options.undoes_on_failure;
        let (reached, rest) = hosts.split_at(begun);
        let (stranded, waiting): (Vec<_>, Vec<_>) =
            rest.iter().partition(|host| goes_back && host.is_stranded());
        for host in &waiting {
            print_waiting(self.delivery.output, host);
        }
        if goes_back {
            failed_hosts.extend(stranded.iter().map(|host: &&Host| host.addr));
            let switched: Vec<_> = reached.iter().chain(stranded).collect();
            let stuck = self.roll_back(&switched, &failed_hosts, places).await?;
            let result =
                match stuck + waiting.iter().filter(|host| host.has_switched_before()).count() {
                    0 => "all hosts are on their earlier version".to_owned(),
                    staying => format!(
                        "{staying} have not rolled back: send a working build with --release"
                    ),
                };
            return Err(Failure::failed(format!("{failed} of {all} hosts failed, and {result}")));
        }
        match (failed, waiting.len()) {
            (0, _) if rest.is_empty() => Ok(()),
            _ if self.is_stopped => Err(Failure::new(Kind::Stopped, DURING_SWITCH)),
            (_, 0) => Err(Failure::failed(format!(
                "{failed} of {all} hosts have not completed the switch: repeat the command"
            ))),
            (_, waiting) => Err(Failure::failed(format!(
                "{failed} of {all} hosts failed, so {waiting} have not switched: send the earlier build to roll back, or \
                 repeat the command to continue"
            ))),
        }
    }

    /// Lets a batch switch, and returns the hosts that have failed.
    async fn switch(&mut self, batch: &[Host]) -> Result<Vec<SocketAddr>, Failure> {
        let Self { delivery, sender, hook_timeout, .. } = *self;
        let switch = async |host: &Host| {
            let call = async || sender.switch(host.addr, host.version).await;
            across_logins(delivery, host, hook_timeout, call).await
        };
        let results = self.finish(DURING_SWITCH, join_all(batch.iter().map(switch))).await?;

        let mut failed = Vec::new();
        for (host, result) in batch.iter().zip(results) {
            match result {
                Ok(has_switched) => print_success(delivery.output, sender, host, has_switched),
                Err(error) => {
                    print_failure(delivery.output, &host.label, &error.message);
                    failed.push(host.addr);
                }
            }
        }
        Ok(failed)
    }

    /// Returns the `switched` hosts to their last good versions, and counts those that have not
    /// gone back. The `broken` ones go first, and then `places` others at a time.
    async fn roll_back(
        &mut self,
        switched: &[&Host],
        broken: &[SocketAddr],
        places: usize,
    ) -> Result<usize, Failure> {
        let is_broken = |host: &&Host| broken.contains(&host.addr);
        let (urgent, healthy): (Vec<_>, Vec<_>) = switched.iter().copied().partition(is_broken);
        let mut stuck = self.take_back(&urgent, switched).await?;
        for batch in healthy.chunks(places) {
            stuck += self.take_back(batch, switched).await?;
        }
        Ok(stuck)
    }

    /// Lets one `batch` of the `switched` hosts go back, and counts those that have not.
    async fn take_back(&mut self, batch: &[&Host], switched: &[&Host]) -> Result<usize, Failure> {
        let Self { delivery, sender, hook_timeout, .. } = *self;
        let go_back = async |host: &&Host| {
            let way = host.way_back(switched)?;
            let call = async || sender.go_back(host.addr, way).await;
            across_logins(delivery, host, hook_timeout, call)
                .await
                .map_err(|error| format!("during the rollback, it {}", error.message))?;
            Ok::<_, String>(way.version)
        };
        let results = self.finish(DURING_ROLLBACK, join_all(batch.iter().map(go_back))).await?;
        let output = delivery.output;
        for (Host { label, .. }, result) in batch.iter().zip(&results) {
            match result {
                Ok(version) => {
                    let object = json!({ "peer": label, "success": false, "error": "taken back", "back_at": version });
                    output
                        .quiet(false)
                        .result(format_args!("{label}  is back at version {version}"), &object);
                }
                Err(error) => print_failure(output, label, error),
            }
        }
        Ok(results.iter().filter(|result| result.is_err()).count())
    }

    /// Waits for commands on the hosts. Only a second signal ends that, with `advice`, because half
    /// a restart is worse than a whole one.
    async fn finish<T>(
        &mut self,
        advice: &str,
        commands: impl Future<Output = T>,
    ) -> Result<T, Failure> {
        let mut commands = pin!(commands);
        if !self.is_stopped {
            if let Ok(results) = self.stop.guard("", commands.as_mut()).await {
                return Ok(results);
            }
            self.is_stopped = true;
            self.stop = Stop::listen()?;
            tracing::warn!(
                target: ADVICE,
                "waiting for the commands that are already running on the hosts; send a second \
                 signal, such as Ctrl-C, to stop waiting"
            );
        }
        Ok(self.stop.guard_transfer(&self.delivery.node, advice, commands).await?)
    }
}

/// Makes a `call` that lets a host switch, and repeats it after a lost ssh connection. The host
/// completes its command without the connection, and refuses the next login's calls until then.
async fn across_logins(
    delivery: &Delivery,
    host: &Host,
    hook_timeout: Duration,
    call: impl AsyncFn() -> Result<bool, Status>,
) -> Result<bool, Status> {
    let is_lost =
        |error: &Status| error.code == Code::Unavailable || error.code.is_outcome_unknown();
    let mut result = call().await;
    let lost_at = Instant::now();
    while result.as_ref().is_err_and(is_lost)
        && lost_at.elapsed() < hook_timeout.saturating_add(GRACE)
        && let Some(session) = &delivery.session
        && session.is_restored(host.addr).await
    {
        sleep(PAUSE).await;
        // The host finds nothing to do if it has switched during the first call.
        result = call().await.map(|_| true);
    }
    // The error of the call names an address inside the tunnel, which the user has never seen.
    let loss = delivery.session.as_ref().and_then(|session| session.final_loss(host.addr));
    if let (Err(error), Some(loss)) = (&mut result, loss)
        && is_lost(error)
    {
        error.message = format!(
            "has lost its ssh connection ({loss}), so it is unknown which version of the release \
             it is on"
        );
    }
    result
}

fn print_success(output: Output, sender: &Sender, host: &Host, has_switched: bool) {
    let Host { label, version, sent_bytes, .. } = host;
    let (files, size) = sender.size();
    let detail = if has_switched {
        format!("{} uploaded", bytes(*sent_bytes))
    } else {
        "unchanged".to_owned()
    };
    let object = json!({
        "peer": label, "success": true, "version": version, "switched": has_switched, "files": files, "bytes": size, "sent_bytes": sent_bytes,
    });
    let size = format!("{}, {}", counted(files, "file"), bytes(size));
    output
        .result(format_args!("{label}  version {version} is current ({size}, {detail})"), &object);
}

fn print_waiting(output: Output, host: &Host) {
    let state = if host.has_switched_before() {
        "already switched to this version in an earlier run, and keeps it"
    } else {
        "has not switched"
    };
    let object = json!({ "peer": host.label, "success": false, "error": "its turn has not come" });
    output.quiet(false).result(format_args!("{}  {state}", host.label), &object);
}

fn print_failure(output: Output, label: &str, error: &str) {
    let object = json!({ "peer": label, "success": false, "error": error });
    output.quiet(false).result(format_args!("{label}  failed: {}", one_line(error)), &object);
}
