//! Arguments of `octopii release`.

use std::ffi::OsString;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Args, Subcommand, value_parser};
use octopii::release::Batch;
use octopii_copy::internal::VersionName;
use octopii_ssh::internal::HostPath;

use super::patterns::PatternArgs;
use super::{LinkPolicyArgs, SshArgs, parse};

const HOOKS_HELP: &str = "\
The --check and --exec commands run in `sh`, in the directory of the version.
They get these environment variables:
  OCTOPII_RELEASE_VERSION  number of the version
  OCTOPII_RELEASE_PATH     path of the version's directory, without symlinks";

fn name(text: &str) -> Result<String, String> {
    octopii::internal::check_name(text).map(|()| text.to_owned())
}

/// Heading in the help.
const HOSTS: &str = "With ssh destinations";

/// Where a release is.
#[derive(Debug, Clone)]
pub(crate) enum ReleasePlace {
    /// In the cluster, under this name.
    Cluster(String),
    /// In a directory of `send --release`.
    Host(HostPath),
}

/// No name contains a colon, so the two forms cannot be confused.
fn place(typed: OsString) -> Result<ReleasePlace, String> {
    match HostPath::parse(&typed)? {
        Some(host) => Ok(ReleasePlace::Host(host)),
        None => name(&typed.to_string_lossy()).map(ReleasePlace::Cluster),
    }
}

/// A limit for the versions of a follower, or none.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeptVersions(pub(crate) Option<usize>);

/// The word lets a unit of systemd always pass the option.
fn kept_versions(text: &str) -> Result<KeptVersions, String> {
    match text.parse() {
        Ok(versions @ 1..) => Ok(KeptVersions(Some(versions))),
        _ if text == "recent" => Ok(KeptVersions(None)),
        _ => Err("it should be a number of at least 1, or the word `recent`".to_owned()),
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum ReleaseCommand {
    /// Upload a directory or a file to the cluster as a new version, and make that version current.
    /// The command returns once a majority of the cluster's voting members has stored the version
    Put(ReleasePut),
    /// Keep a local copy of a release up to date until Ctrl-C. This process, called a follower,
    /// downloads each version that becomes current into DIR, and points the symlink DIR/current at
    /// it
    #[command(after_help = HOOKS_HELP)]
    Follow(ReleaseFollow),
    /// Make an existing version of a release current, such as an older version or one from `put
    /// --stage`. If a failure has halted a rollout, resume it by giving the same version again, as
    /// in `release use site 41 --batch 2`. To abandon the rollout and switch all machines at once,
    /// run `release use site VERSION` without options
    Use {
        /// Name of the release, such as `site`
        #[arg(value_parser = name)]
        name: String,
        version: u64,
        #[command(flatten)]
        guard: GuardArgs,
        #[command(flatten)]
        switch: SwitchArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Roll a release back to its previous version, in a cluster or on the hosts of `send
    /// --release`. In a cluster, running `undo` again reverses the rollback. On hosts, that needs
    /// --to. During a rollout (see `put --batch`), `undo` instead cancels the rollout, and rolls
    /// back the machines that have already switched
    Undo(ReleaseUndo),
    /// Show the versions of a release, and which cluster members store them. For each follower (a
    /// `release follow` process), show which version it has deployed, or why it has failed. For the
    /// hosts of `send --release`, show the versions that each host keeps, and where `undo` would go
    Status(ReleaseStatus),
    /// List the releases with their current versions
    List,
    /// Copy a version into a new or empty directory
    Get {
        /// Name of the release, such as `site`
        #[arg(value_parser = name)]
        name: String,
        dir: PathBuf,
        /// Version to copy [default: the current one]
        #[arg(long, value_name = "N")]
        version: Option<u64>,
        #[command(flatten)]
        followed: LinkPolicyArgs,
    },
    /// Remove a version, or a whole release
    Rm {
        /// Name of the release, such as `site`
        #[arg(value_parser = name)]
        name: String,
        #[arg(required_unless_present = "all")]
        version: Option<u64>,
        /// Remove the release with all its versions. Machines that follow the release keep their
        /// copy of the version that they are using
        #[arg(long, conflicts_with = "version")]
        all: bool,
    },
    /// Make every member of the cluster verify its copies of a release's versions, and replace
    /// damaged copies
    Verify {
        /// Name of the release, such as `site`
        #[arg(value_parser = name)]
        name: String,
        /// Version to check [default: all]
        version: Option<u64>,
    },
}

impl ReleaseCommand {
    /// Returns whether the command is for ssh hosts, and not for a cluster.
    pub(crate) fn names_hosts(&self) -> bool {
        let (Self::Undo(ReleaseUndo { places, .. }) | Self::Status(ReleaseStatus { places, .. })) =
            self
        else {
            return false;
        };
        places.iter().any(|place| matches!(place, ReleasePlace::Host(_)))
    }
}

#[derive(Debug, Args)]
pub(crate) struct ReleaseUndo {
    /// Name of the release in a cluster, such as `site`, or the destinations of `send --release`,
    /// such as `web1:/srv/site web2:/srv/site`
    #[arg(required = true, value_name = "NAME | HOST:DIR", value_parser = OsStringValueParser::new().try_map(place))]
    pub(crate) places: Vec<ReleasePlace>,
    /// If a `release follow` process is still running its --exec command for an earlier
    /// deployment, kill the --exec command instead of waiting for it
    #[arg(long)]
    pub(crate) interrupt: bool,
    /// Roll back only N followers (`release follow` processes) or hosts at a time. N is a number or
    /// a percentage, such as `25%` [default: all at once]
    #[arg(long, value_name = "N", value_parser = parse::batch)]
    pub(crate) batch: Option<Batch>,
    #[command(flatten)]
    pub(crate) wait: WaitArgs,
    /// Switch to this version instead of the previous one. Give its number, or the digest that
    /// `release status` shows. Numbers can differ between hosts, but digests cannot
    #[arg(long, value_name = "VERSION", help_heading = HOSTS)]
    pub(crate) to: Option<VersionName>,
    /// Command to run on each host after the host has switched, in the directory of the version.
    /// Required if the host was deployed with --exec-after. To run nothing there, pass `true`
    #[arg(long, value_name = "COMMAND", help_heading = HOSTS)]
    pub(crate) exec_after: Option<OsString>,
    /// Time limit for the --exec-after command
    #[arg(long, value_name = "TIME", value_parser = parse::timeout, default_value = "5m", help_heading = HOSTS)]
    pub(crate) hook_timeout: Duration,
    #[command(flatten)]
    pub(crate) ssh: SshArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ReleaseStatus {
    /// Name of the release in a cluster, such as `site`, or the destinations of `send --release`,
    /// such as `web1:/srv/site web2:/srv/site`
    #[arg(required = true, value_name = "NAME | HOST:DIR", value_parser = OsStringValueParser::new().try_map(place))]
    pub(crate) places: Vec<ReleasePlace>,
    #[command(flatten)]
    pub(crate) ssh: SshArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ReleasePut {
    /// Name of the release, such as `site`
    #[arg(value_parser = name)]
    pub(crate) name: String,
    /// Directory or file to publish
    pub(crate) source: PathBuf,
    /// Publish the version without making it current. The machines that run `release follow`
    /// download and check it, but switch to it only when you run `release use`
    #[arg(long, conflicts_with_all = ["batch", "undo_on_failure", "interrupt"])]
    pub(crate) stage: bool,
    /// Text that `release status` shows next to the version, such as a git commit hash
    #[arg(long, value_name = "TEXT")]
    pub(crate) note: Option<String>,
    /// Follow symbolic links that are absolute or point outside the source, and publish what they
    /// point to
    #[arg(long)]
    pub(crate) copy_unsafe_links: bool,
    /// Keep the newest N versions in the cluster, and delete older versions unless they are in use
    /// or needed for a rollback. The value stays in effect for this release until you change it
    /// [default: 5]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=100))]
    pub(crate) keep: Option<u16>,
    #[command(flatten)]
    pub(crate) guard: GuardArgs,
    #[command(flatten)]
    pub(crate) switch: SwitchArgs,
    #[command(flatten)]
    pub(crate) wait: WaitArgs,
    /// Maximum rate of the upload in bytes per second, such as `500k` or `10MB`
    #[arg(long, value_name = "RATE", value_parser = parse::rate)]
    pub(crate) limit_rate: Option<NonZeroU64>,
    #[command(flatten)]
    pub(crate) patterns: PatternArgs,
    #[command(flatten)]
    pub(crate) followed: LinkPolicyArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ReleaseFollow {
    /// Name of the release, such as `site`
    #[arg(value_parser = name)]
    pub(crate) name: String,
    /// New or empty directory for the versions and the symlink DIR/current
    pub(crate) dir: PathBuf,
    /// Command that tests a downloaded version of the release. DIR/current switches to that version
    /// only if this command succeeds. A version from `release put --stage` is checked in advance,
    /// before it becomes current
    #[arg(long, value_name = "COMMAND")]
    pub(crate) check: Option<OsString>,
    /// Command to run each time DIR/current has switched to another version. It may run more than
    /// once for the same version. If the command fails, it is run up to five times in total. There
    /// are no retries if the version is being rolled out with --batch or --undo-on-failure
    #[arg(long, value_name = "COMMAND")]
    pub(crate) exec: Option<OsString>,
    /// Time limit for each run of --check or --exec
    #[arg(long, value_name = "TIME", value_parser = parse::timeout, default_value = "5m")]
    pub(crate) hook_timeout: Duration,
    /// Number of versions to keep in DIR, including a version that is being downloaded. The value
    /// `recent` keeps the last 3 versions, plus any that were current in the last 10 minutes
    /// [default: recent]
    #[arg(long, value_name = "N", value_parser = kept_versions)]
    pub(crate) keep: Option<KeptVersions>,
    /// Name under which `release status` lists this process [default: HOST:DIR]
    #[arg(long, value_name = "TEXT")]
    pub(crate) label: Option<String>,
    /// Exit as soon as DIR has the current version. With this option, the process does not appear
    /// in `release status`
    #[arg(long)]
    pub(crate) once: bool,
    #[command(flatten)]
    pub(crate) followed: LinkPolicyArgs,
}

#[derive(Debug, Args)]
pub(crate) struct GuardArgs {
    /// Continue only if version N is the current version. Otherwise, change nothing, and exit with
    /// code 6. With `--if-current 0`, continue only if there is no current version
    #[arg(long, value_name = "N")]
    pub(crate) if_current: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct SwitchArgs {
    /// Roll the version out to N followers (`release follow` processes) at a time. N is a number or
    /// a percentage, such as `25%`. If a follower fails, for example in its --exec command, the
    /// remaining batches do not switch
    #[arg(long, value_name = "N", value_parser = parse::batch)]
    pub(crate) batch: Option<Batch>,
    /// If the new version fails on a follower (a `release follow` process), roll back all followers
    /// that have switched to it. The failed followers roll back first. With --batch, the other
    /// followers then roll back in batches
    #[arg(long)]
    pub(crate) undo_on_failure: bool,
    /// If a `release follow` process is still running its --exec command for an earlier deployment,
    /// kill the --exec command instead of waiting for it
    #[arg(long)]
    pub(crate) interrupt: bool,
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct WaitArgs {
    /// Wait until every follower (a `release follow` process) has switched to the version, and its
    /// --exec command has succeeded. With `put --stage`, wait only for the download and --check. If
    /// that takes longer than TIME, fail and list the followers that are not ready
    #[arg(long = "wait", value_name = "TIME", value_parser = parse::timeout)]
    pub(crate) limit: Option<Duration>,
    /// With --wait: fail unless at least N followers (`release follow` processes) confirm that they
    /// have the version. By itself, --wait ignores followers that are down. If no follower is
    /// running, this option also makes a --batch rollout wait for one to start. The new version
    /// becomes current only after that follower has deployed it
    #[arg(long, value_name = "N", requires = "limit", value_parser = value_parser!(u16).range(1..))]
    pub(crate) expect: Option<u16>,
}
