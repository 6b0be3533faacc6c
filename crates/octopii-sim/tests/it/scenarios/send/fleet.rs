//! The machines of a case, and the processes that logins start on them.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii::NodeId;
use octopii::release::Installed;
use octopii::rpc::Router;
use octopii_copy::internal::serve_sources;
use octopii_files::internal::{FileNode, FileNodeBuilder};
use octopii_ssh::internal::paths::LinkPolicy;
use octopii_ssh::internal::remote::{AfterSwitch, JobHandler, RemoteSide};
use octopii_ssh::internal::{Delegation, LoginExit, StopSignal};
use octopii_testkit::loopback::{self, Link};
use octopii_transport::Executor;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

use super::case::{Case, FAST_RATE, HostCase, JobKind, LoginFate, Loss, LossMoment, TIMEOUT};
use super::disk::ProcessDisk;
use super::login::{PIPE, PendingLogin, SimulatedSsh, carry, exit_with, then_wait};
use super::machine::{Computer, Process, Role};
use super::record::Recorder;
use super::source_host;

/// Time for which a person leaves a question open.
pub(super) const QUESTION: Duration = TIMEOUT.saturating_add(Duration::from_secs(10));

/// Duration of the command after a switch.
const HOOK_TIME: Duration = Duration::from_secs(3);

/// The job of a release whose command fails for the second version.
pub(super) const BREAKING_JOB: &[u8] = b"breaks";

pub(super) struct Fleet {
    pub(super) case: Case,
    /// The working directory of the user.
    pub(super) local: PathBuf,
    pub(super) homes: Vec<PathBuf>,
    user: Computer,
    hosts: Vec<Computer>,
}

/// One run of the command, with the faults of its case.
pub(super) struct Command {
    pub(super) case: Case,
    pub(super) executor: Executor,
    pub(super) process: Arc<Process>,
    /// In the order of [`Case::all_hosts`].
    pub(super) hosts: Vec<HostRecord>,
    pub(super) recorder: Recorder,
}

/// What the logins of one command have done on a host.
pub(super) struct HostRecord {
    pub(super) computer: Computer,
    logins: Cell<usize>,
    pub(super) losses: Cell<usize>,
    pub(super) processes: RefCell<Vec<Arc<Process>>>,
    pub(super) hooks: watch::Sender<Vec<HookRun>>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct HookRun {
    pub(super) begun: Instant,
    pub(super) has_ended: bool,
}

/// Runs the command after a switch, and the job of a source host.
struct HostJobs {
    command: Rc<Command>,
    runs: watch::Sender<Vec<HookRun>>,
    is_broken: bool,
}

impl Fleet {
    pub(super) fn new(case: Case, dir: &Path) -> Self {
        let computer = |number: u8, link| Computer {
            ip: Ipv4Addr::new(10, 0, 0, number).into(),
            link,
            state_dir: dir.join(format!("state{number}")),
            names: Arc::default(),
        };
        let mut homes = Vec::new();
        let mut hosts = Vec::new();
        for (number, host) in (1..).zip(case.all_hosts()) {
            homes.push(dir.join(format!("home{}", if host.shares_home { 1 } else { number })));
            let HostCase { latency, jitter, .. } = *host;
            let link = Link { rate: host.rate(), latency, jitter, ..Link::default() };
            hosts.push(computer(number, link));
        }

        homes.truncate(case.hosts.len());

        let user = computer(100, Link { rate: 4 * FAST_RATE, ..Link::default() });
        Self { case, local: dir.join("local"), homes, user, hosts }
    }

    /// Starts a command that meets the faults of `case`.
    pub(super) fn command(&self, case: Case) -> Rc<Command> {
        let (ssh, mut logins) = mpsc::unbounded_channel();
        let role = Role::Command(Arc::new(SimulatedSsh(ssh)));
        let record = |computer: &Computer| HostRecord {
            computer: computer.clone(),
            logins: Cell::default(),
            losses: Cell::default(),
            processes: RefCell::default(),
            hooks: watch::Sender::default(),
        };
        let command = Rc::new(Command {
            case,
            executor: loopback::executor(),
            process: Process::new(&self.user, ProcessDisk::default(), role),
            hosts: self.hosts.iter().map(record).collect(),
            recorder: Recorder::new(),
        });

        let serving = Rc::clone(&command);
        let client = self.user.ip;
        spawn_local(async move {
            while let Some(login) = logins.recv().await {
                spawn_local(Rc::clone(&serving).run_login(login, client));
            }
        });
        command
    }

    /// Lets the firewalls of the hosts drop their datagrams.
    pub(super) fn raise_firewalls(&self) {
        let hosts = self.hosts.iter().zip(&self.case.hosts);
        let closed: Vec<_> = hosts.filter(|(_, it)| it.blocks_udp).map(|(it, _)| it.ip).collect();
        loopback::drop_where(move |_, to, _| closed.contains(&to.ip()));
    }
}

impl Command {
    /// Returns the bytes of content that the receiver for a host has written. All hosts of `get`
    /// have the same receiver.
    pub(super) fn written(&self, host: usize) -> u64 {
        if self.case.job == JobKind::Get {
            return self.process.disk.writes.borrow().content_bytes;
        }
        let processes = self.hosts[host].processes.borrow();
        processes.iter().map(|process| process.disk.writes.borrow().content_bytes).sum()
    }

    async fn run_login(self: Rc<Self>, mut login: PendingLogin, client: IpAddr) {
        let is_named = |host: &HostRecord| host.computer.ip.to_string() == login.host;
        let at = self.hosts.iter().position(is_named).unwrap();
        let host = self.case.all_hosts()[at];
        let number = self.hosts[at].logins.replace(self.hosts[at].logins.get() + 1);
        let is_repeated = number > 0 && host.logs_in();
        let fate = match is_repeated {
            true if host.freezes => LoginFate::HangsBeforeScript,
            true => LoginFate::Works(6 * host.latency),
            false => host.first_login,
        };

        let exit = match fate {
            LoginFate::Works(time) => {
                sleep(time).await;
                self.run_session(at, &mut login, client).await
            }
            LoginFate::Asks => {
                login.is_asking.store(true, Relaxed);
                sleep(QUESTION).await;
                login.is_asking.store(false, Relaxed);
                self.run_session(at, &mut login, client).await
            }
            LoginFate::Refused => exit_with(255, "Permission denied (publickey)."),
            LoginFate::HangsBeforeScript => return login.exit.closed().await,
            LoginFate::HangsAfterScript => {
                login.to_command.write_all(b"octopii-ssh: ready\n").await.unwrap();
                return login.exit.closed().await;
            }
        };
        // An error means that the command has killed ssh.
        drop(login.exit.send(exit));
    }

    /// Starts a remote side, and carries its streams until the session ends.
    async fn run_session(
        self: &Rc<Self>,
        at: usize,
        login: &mut PendingLogin,
        client: IpAddr,
    ) -> LoginExit {
        let host = self.case.all_hosts()[at];
        let record = &self.hosts[at];
        let role = Role::RemoteSide { client, when_lost: host.lost_side };
        let process = Process::new(&record.computer, ProcessDisk::new(host.has_full_disk), role);
        record.processes.borrow_mut().push(Arc::clone(&process));

        let (mut to_host, stdin) = tokio::io::duplex(PIPE);
        let (mut from_host, stdout) = tokio::io::duplex(PIPE);
        spawn_local(Rc::clone(self).run_remote_side(at, Arc::clone(&process), stdin, stdout));

        let upstream = carry(&mut login.from_command, &mut to_host, host.rate(), host.latency);
        let downstream = carry(&mut from_host, &mut login.to_command, host.rate(), host.latency);
        let loss = host.losses.get(record.losses.get()).copied();
        let loss = tokio::select! {
            never = then_wait(upstream) => never,
            () = downstream => None,
            () = login.exit.closed() => None,
            loss = self.until_lost(at, loss) => Some(loss),
        };
        let Some(loss) = loss else { return exit_with(0, "") };

        tracing::info!("host {at} loses its login: {loss:?}");
        record.losses.set(record.losses.get() + 1);
        if host.freezes {
            login.exit.closed().await;
        }
        if !loss.is_noticed {
            // The pipes of the host stay open, and nothing more passes.
            std::mem::forget((to_host, from_host));
        }
        exit_with(255, "client_loop: send disconnect: Connection reset by peer")
    }

    async fn until_lost(&self, at: usize, loss: Option<Loss>) -> Loss {
        let Some(loss) = loss else { return pending().await };
        match loss.moment {
            LossMoment::AfterBytes(bytes) => {
                // In `get`, the bytes of other hosts count too, and must not end a first login.
                while self.case.job == JobKind::Get && self.recorder.host(at).ready.is_none() {
                    sleep(Duration::from_millis(10)).await;
                }
                // A source host counts the bytes of the first destination.
                let receiver = if at < self.case.hosts.len() { at } else { 0 };
                let end = self.written(receiver) + bytes;
                while self.written(receiver) < end {
                    sleep(Duration::from_millis(10)).await;
                }
            }
            LossMoment::InHook => {
                let mut hooks = self.hosts[at].hooks.subscribe();
                hooks.wait_for(|runs| runs.iter().any(|run| !run.has_ended)).await.unwrap();
            }
        }
        loss
    }

    async fn run_remote_side(
        self: Rc<Self>,
        at: usize,
        process: Arc<Process>,
        stdin: DuplexStream,
        stdout: DuplexStream,
    ) {
        let is_broken =
            matches!(self.case.job, JobKind::Release { breaks, .. } if breaks == Some(at));
        let jobs =
            HostJobs { command: Rc::clone(&self), runs: self.hosts[at].hooks.clone(), is_broken };
        let side = RemoteSide { machine: process.clone(), executor: &self.executor, jobs: &jobs };
        let ended = side.serve(Box::new(stdin), Box::new(stdout), StopSignal::never()).await;
        tracing::info!("a remote side of host {at} exits: {ended:?}");
        process.exit();
    }
}

impl JobHandler for HostJobs {
    fn after_switch(&self, job: &[u8]) -> io::Result<AfterSwitch> {
        let runs = self.runs.clone();
        let may_break = self.is_broken && job == BREAKING_JOB;
        Ok(Box::new(move |installed: Installed| {
            let runs = runs.clone();
            Box::pin(async move {
                assert!(runs.borrow().iter().all(|run| run.has_ended), "two commands overlap");
                let run = HookRun { begun: Instant::now(), has_ended: false };
                runs.send_modify(|runs| runs.push(run));
                sleep(HOOK_TIME).await;
                runs.send_modify(|runs| runs.last_mut().unwrap().has_ended = true);
                if may_break && installed.version() > 1 { Err("broken".to_owned()) } else { Ok(()) }
            })
        }))
    }

    fn serve_rsync(
        &self,
        _: &[u8],
        _: FileNodeBuilder,
        _: Arc<OnceLock<FileNode>>,
    ) -> io::Result<(FileNodeBuilder, Vec<u8>)> {
        unreachable!("no job is that of rsync")
    }

    fn serve_sources(&self, client: NodeId, links: LinkPolicy, executor: &Executor) -> Router {
        serve_sources(client, links, executor)
    }

    fn send(&self, delegation: Delegation, job: DuplexStream) -> BoxFuture<'_, io::Result<()>> {
        let command = Rc::clone(&self.command);
        let serving =
            spawn_local(
                async move { source_host::serve(&command.executor, delegation, job).await },
            );
        Box::pin(async { serving.await.unwrap() })
    }

    fn finish(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}
