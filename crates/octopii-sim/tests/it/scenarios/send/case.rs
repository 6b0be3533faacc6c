//! What a seed stands for.

use std::time::Duration;

use octopii::transfer::TransferPlan;
use octopii_ssh::internal::Transport;
use octopii_testkit::Rng;

/// Long enough for each transfer to a fast host, and shorter than all default limits of a login.
pub(super) const TIMEOUT: Duration = Duration::from_secs(40);

/// Rates of the links in bytes per second.
pub(super) const FAST_RATE: u64 = 12_500_000;
pub(super) const SLOW_RATE: u64 = 250_000;

/// The default of the command.
pub(super) const RETRIES: u32 = 5;

/// Size of a large file. Hosts relay it to each other.
pub(super) const LARGE: u64 = 9 << 20;

#[derive(Debug, Clone)]
pub(super) struct Case {
    pub(super) job: JobKind,
    pub(super) sources: Vec<SourceShape>,
    pub(super) hosts: Vec<HostCase>,
    /// The host that sends in place of the command, as for `send --from`.
    pub(super) source_host: Option<HostCase>,
    pub(super) transport: Transport,
    pub(super) has_timeout: bool,
    pub(super) hook_timeout: Duration,
    /// Set if the user has stopped the same command before, and the sources have then changed.
    pub(super) earlier_attempt: Option<SourceChange>,
    /// Whether another command copies to the first host at the same time.
    pub(super) has_rival: bool,
    /// Whether the destinations have other files under the names of the sources.
    pub(super) has_older_copy: bool,
    /// What a further command then finds in its directory.
    pub(super) obstacle: Option<Obstacle>,
}

/// An entry that a copy with default options can neither deliver nor leave out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    LinkOutOfSource,
    LinkAtDestination,
    FileInPlaceOfDirectory,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobKind {
    Copy {
        quorum: Option<usize>,
    },
    /// With several hosts, each has a destination of its own.
    Get,
    Watch,
    /// The command after the switch fails on the host at `breaks`.
    Release {
        batch: Option<u32>,
        breaks: Option<usize>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SourceShape {
    SmallFile,
    LargeFile,
    SmallDirectory,
    /// Small files and a large one.
    LargeDirectory,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SourceChange {
    Nothing,
    Content,
    Shorter,
    Longer,
    /// The directory with the large file has become a file.
    Type,
}

#[derive(Debug, Clone)]
pub(super) struct HostCase {
    pub(super) latency: Duration,
    /// It reorders the datagrams of the host.
    pub(super) jitter: Duration,
    pub(super) is_slow: bool,
    pub(super) blocks_udp: bool,
    /// Whether it has the home directory of the first host.
    pub(super) shares_home: bool,
    pub(super) has_full_disk: bool,
    /// Whether another command keeps the lock of its copy.
    pub(super) is_locked: bool,
    pub(super) first_login: LoginFate,
    /// The ends of its logins, in their order.
    pub(super) losses: Vec<Loss>,
    /// Whether it answers nothing after its first loss, and ssh does not notice.
    pub(super) freezes: bool,
    pub(super) lost_side: LostSide,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LoginFate {
    /// Works after this time.
    Works(Duration),
    /// Works after a question that is open for longer than [`TIMEOUT`].
    Asks,
    Refused,
    HangsBeforeScript,
    /// The remote side runs, and never answers.
    HangsAfterScript,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Loss {
    pub(super) moment: LossMoment,
    /// Whether the host sees the end of the connection too.
    pub(super) is_noticed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LossMoment {
    /// When the receiver has written this number of bytes during the login.
    AfterBytes(u64),
    /// While the command after a switch runs.
    InHook,
}

/// What becomes of the remote side of a lost login when the next one asks it to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LostSide {
    Ends,
    /// It needs this time to react.
    Lingers(Duration),
    /// It runs on another machine behind the same name.
    Unreachable,
}

impl Case {
    pub(super) fn draw(seed: u64) -> Self {
        let rng = &mut Rng::labelled(seed, "send");
        let count = 1 + rng.below(4) as usize;
        let job = JobKind::draw(rng, count);
        let mut case = Self {
            job,
            sources: job.draw_sources(rng),
            hosts: (0..count).map(|_| HostCase::draw(rng)).collect(),
            source_host: None,
            transport: if rng.one_in(4) { Transport::Ssh } else { Transport::Auto },
            has_timeout: rng.one_in(2),
            hook_timeout: Duration::from_secs(300),
            earlier_attempt: None,
            has_rival: rng.one_in(5),
            has_older_copy: false,
            obstacle: None,
        };

        let changes = [
            SourceChange::Nothing,
            SourceChange::Content,
            SourceChange::Shorter,
            SourceChange::Longer,
            SourceChange::Type,
        ];
        let has_earlier_attempt = rng.one_in(if job == JobKind::Get { 2 } else { 5 });
        case.earlier_attempt = has_earlier_attempt.then(|| rng.pick(&changes));
        // Among many faults, few hosts are healthy enough to show a delay.
        if rng.one_in(3) {
            case = Self { transport: Transport::Auto, ..case.healthy() };
        }
        case.draw_special_hosts(rng);

        use Obstacle::{FileInPlaceOfDirectory, LinkAtDestination, LinkOutOfSource};
        case.has_older_copy = !matches!(job, JobKind::Release { .. }) && !rng.one_in(3);
        if matches!(job, JobKind::Copy { quorum: None } | JobKind::Get) && !rng.one_in(3) {
            let all = [LinkOutOfSource, LinkAtDestination, FileInPlaceOfDirectory];
            case.obstacle = Some(rng.pick(&all));
        }
        case
    }

    /// Adds the faults that exclude each other, or that depend on the job.
    fn draw_special_hosts(&mut self, rng: &mut Rng) {
        let is_release = matches!(self.job, JobKind::Release { .. });
        let count = self.hosts.len();
        let chosen = rng.below(count as u64) as usize;
        match rng.below(5) {
            0 | 3 if count > 1 => {
                // The host that answers first leads a chain.
                let latency =
                    if rng.one_in(2) { Duration::ZERO } else { self.hosts[chosen].latency };
                self.hosts[chosen].latency = latency;
                self.hosts[chosen].is_slow = true;
                self.has_timeout = false;
            }
            // Two hosts cannot switch one link.
            1 if !is_release && self.job != JobKind::Get => {
                // A slow copy outlasts the retries of a transfer.
                let is_slow = rng.one_in(2);
                self.has_timeout &= !is_slow;
                for (at, host) in self.hosts.iter_mut().enumerate() {
                    host.shares_home = at > 0;
                    host.is_slow = is_slow;
                }
            }
            2 if matches!(self.job, JobKind::Copy { .. }) || is_release => {
                self.hosts[chosen].has_full_disk = true;
            }
            4 if self.job == (JobKind::Copy { quorum: None }) && rng.one_in(3) => {
                self.sources = vec![SourceShape::LargeDirectory];
                self.hosts[chosen].is_locked = true;
            }
            _ => {}
        }

        if is_release && rng.one_in(3) {
            let loss = Loss { moment: LossMoment::InHook, is_noticed: rng.one_in(2) };
            self.hosts[chosen].losses = vec![loss];
        }
        if matches!(self.job, JobKind::Copy { quorum: None }) && rng.one_in(4) {
            let first_login = LoginFate::Works(Duration::from_millis(rng.below(1200)));
            let host = HostCase { first_login, blocks_udp: false, ..HostCase::draw(rng) };
            self.source_host = Some(host);
        }
        // A watch does not start without a host that refuses, and tries a silent one for ever.
        if self.job == JobKind::Watch {
            for host in self.hosts.iter_mut().filter(|host| !host.logs_in()) {
                host.first_login = LoginFate::Works(Duration::from_secs(15));
            }
        }
    }

    /// Returns the same case without faults.
    pub(super) fn healthy(&self) -> Self {
        let healthy = |host: &HostCase| HostCase {
            is_slow: false,
            has_full_disk: false,
            is_locked: false,
            first_login: LoginFate::Works(Duration::ZERO),
            losses: Vec::new(),
            ..host.clone()
        };
        Self {
            hosts: self.hosts.iter().map(healthy).collect(),
            source_host: self.source_host.as_ref().map(healthy),
            ..self.clone()
        }
    }

    /// Returns the destinations, and then the source host.
    pub(super) fn all_hosts(&self) -> Vec<&HostCase> {
        self.hosts.iter().chain(&self.source_host).collect()
    }

    /// Adds the options that the user has typed to the `defaults` of a job.
    pub(super) fn options(&self, defaults: TransferPlan) -> TransferPlan {
        let mut options = defaults;
        options.set_temporary_node_id(true);
        options.set_resume(true).set_timeout(self.has_timeout.then_some(TIMEOUT));
        options.set_retries(if self.job == JobKind::Watch { 0 } else { RETRIES });
        options
    }

    pub(super) fn has_shared_home(&self) -> bool {
        self.hosts.iter().any(|host| host.shares_home)
    }
}

impl JobKind {
    fn draw(rng: &mut Rng, hosts: usize) -> Self {
        let host = rng.below(hosts as u64) as usize;
        match rng.below(10) {
            0 | 1 => Self::Get,
            2 => Self::Watch,
            3 | 4 => Self::Release {
                batch: rng.one_in(2).then_some(1),
                breaks: rng.one_in(3).then_some(host),
            },
            5 => Self::Copy { quorum: Some(host + 1) },
            _ => Self::Copy { quorum: None },
        }
    }

    fn draw_sources(self, rng: &mut Rng) -> Vec<SourceShape> {
        use SourceShape::{LargeDirectory, LargeFile, SmallDirectory, SmallFile};

        match self {
            Self::Watch | Self::Release { .. } => vec![rng.pick(&[LargeDirectory, SmallDirectory])],
            Self::Copy { quorum: Some(_) } => vec![SmallFile, rng.pick(&[SmallFile, LargeFile])],
            Self::Copy { quorum: None } | Self::Get => {
                // Twenty small files form a bundle, and as many directories are sent at once.
                let small = rng.pick(&[SmallFile, SmallFile, SmallDirectory]);
                let mut sources = vec![small; rng.pick(&[0, 0, 2, 20])];
                sources.push(rng.pick(&[
                    LargeFile,
                    LargeDirectory,
                    LargeDirectory,
                    SmallDirectory,
                ]));
                sources
            }
        }
    }
}

impl HostCase {
    fn draw(rng: &mut Rng) -> Self {
        let first_login = match rng.below(20) {
            0 => LoginFate::Asks,
            1 => LoginFate::Refused,
            2 => LoginFate::HangsBeforeScript,
            3 => LoginFate::HangsAfterScript,
            4 => LoginFate::Works(Duration::from_secs(15)),
            _ => LoginFate::Works(Duration::from_millis(rng.below(1200))),
        };
        let losses = (0..rng.pick(&[0, 0, 0, 1, 1, 2])).map(|_| Loss {
            moment: LossMoment::AfterBytes(rng.pick(&[1, 1 << 20, 4 << 20, 7 << 20])),
            is_noticed: rng.one_in(4),
        });
        let losses = losses.collect();
        let lingers = LostSide::Lingers(Duration::from_secs(8));
        Self {
            latency: Duration::from_millis(rng.pick(&[1, 1, 5, 20])),
            jitter: Duration::from_millis(rng.pick(&[0, 2])),
            is_slow: false,
            blocks_udp: rng.one_in(5),
            shares_home: false,
            has_full_disk: false,
            is_locked: false,
            first_login,
            losses,
            freezes: false,
            lost_side: match rng.below(6) {
                0 => lingers,
                1 => LostSide::Unreachable,
                _ => LostSide::Ends,
            },
        }
    }

    pub(super) fn logs_in(&self) -> bool {
        matches!(self.first_login, LoginFate::Works(_) | LoginFate::Asks)
    }

    /// Returns whether every job must succeed on this host.
    pub(super) fn is_usable(&self) -> bool {
        self.logs_in() && !self.has_full_disk && !self.is_locked
    }

    pub(super) fn rate(&self) -> u64 {
        if self.is_slow { SLOW_RATE } else { FAST_RATE }
    }
}
