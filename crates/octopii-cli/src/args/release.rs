//! Arguments of `octopii release`.

use std::ffi::OsString;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, value_parser};
use octopii::release::Batch;

use super::parse;
use super::patterns::PatternArgs;

const HOOKS_HELP: &str = "\
Both commands run in sh, in the directory of the version, with these variables:
  OCTOPII_RELEASE_VERSION  number of the version
  OCTOPII_RELEASE_PATH     real path of its files";

fn name(text: &str) -> Result<String, String> {
    octopii::internal::check_name(text).map(|()| text.to_owned())
}

/// A limit for the versions of a follower, or none.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeptVersions(pub(crate) Option<usize>);

/// The word lets a unit of systemd always pass the option.
fn kept_versions(text: &str) -> Result<KeptVersions, String> {
    match text.parse() {
        Ok(versions @ 1..) => Ok(KeptVersions(Some(versions))),
        _ if text == "recent" => Ok(KeptVersions(None)),
        _ => Err("write a number from 1, or recent".to_owned()),
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum ReleaseCommand {
    /// Publish a directory or a file as the current version; returns once a majority of the voters
    /// has stored it
    Put(ReleasePut),
    /// Keep the symlink DIR/current pointing at the current version, until Ctrl-C
    #[command(after_help = HOOKS_HELP)]
    Follow(ReleaseFollow),
    /// Make a kept or staged version the current one; also continues or overrides a halted rollout
    Use {
        /// Name of the release, such as site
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
    /// Roll back to the previous version; a second undo reverts that rollback. During a rollout,
    /// cancel it and roll back
    Undo {
        /// Name of the release, such as site
        #[arg(value_parser = name)]
        name: String,
        /// Stop a follower's --exec command that is still running for another version, instead of
        /// waiting for it
        #[arg(long)]
        interrupt: bool,
        /// Roll back only this many followers at a time, such as 2 or 25% [default: all at once]
        #[arg(long, value_name = "N", value_parser = parse::batch)]
        batch: Option<Batch>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Show the versions with the members that store them, and the version or the error of each
    /// follower
    Status {
        /// Name of the release, such as site
        #[arg(value_parser = name)]
        name: String,
    },
    /// List the releases with their current versions
    List,
    /// Copy a version into a new or empty directory
    Get {
        /// Name of the release, such as site
        #[arg(value_parser = name)]
        name: String,
        dir: PathBuf,
        /// Version to copy [default: the current one]
        #[arg(long, value_name = "N")]
        version: Option<u64>,
    },
    /// Remove a version, or a whole release
    Rm {
        /// Name of the release, such as site
        #[arg(value_parser = name)]
        name: String,
        #[arg(required_unless_present = "all")]
        version: Option<u64>,
        /// Remove the release with all its versions. Followers keep their current one
        #[arg(long, conflicts_with = "version")]
        all: bool,
    },
    /// Make every member verify its stored copies, and replace any that are damaged
    Verify {
        /// Name of the release, such as site
        #[arg(value_parser = name)]
        name: String,
        /// Version to check [default: all]
        version: Option<u64>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ReleasePut {
    /// Name of the release, such as site
    #[arg(value_parser = name)]
    pub(crate) name: String,
    /// Directory or file to publish
    pub(crate) source: PathBuf,
    /// Let the followers fetch and check the version, but not switch to it until you run `release
    /// use`
    #[arg(long, conflicts_with_all = ["batch", "undo_on_failure", "interrupt"])]
    pub(crate) stage: bool,
    /// Text that `release status` shows with the version, such as its commit
    #[arg(long, value_name = "TEXT")]
    pub(crate) note: Option<String>,
    /// Follow symbolic links that are absolute or point outside the source, and publish what they
    /// point to
    #[arg(long)]
    pub(crate) copy_unsafe_links: bool,
    /// Retention: keep the newest N versions. The release remembers this value for later commands
    /// [default: 5]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=100))]
    pub(crate) keep: Option<u16>,
    #[command(flatten)]
    pub(crate) guard: GuardArgs,
    #[command(flatten)]
    pub(crate) switch: SwitchArgs,
    #[command(flatten)]
    pub(crate) wait: WaitArgs,
    /// Maximum rate of the upload in bytes per second, such as 500k or 10MB
    #[arg(long, value_name = "RATE", value_parser = parse::rate)]
    pub(crate) limit_rate: Option<NonZeroU64>,
    #[command(flatten)]
    pub(crate) patterns: PatternArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ReleaseFollow {
    /// Name of the release, such as site
    #[arg(value_parser = name)]
    pub(crate) name: String,
    /// New or empty directory for the versions and the symlink DIR/current
    pub(crate) dir: PathBuf,
    /// Command that must succeed before a switch; it also checks a staged version
    #[arg(long, value_name = "COMMAND")]
    pub(crate) check: Option<OsString>,
    /// Command to run after each switch; it may run more than once. If it fails, the follower makes
    /// up to five attempts, but only one during a rollout
    #[arg(long, value_name = "COMMAND")]
    pub(crate) exec: Option<OsString>,
    /// Time limit of each command
    #[arg(long, value_name = "TIME", value_parser = parse::timeout, default_value = "5m")]
    pub(crate) hook_timeout: Duration,
    /// Number of versions to keep in DIR, including one that is being downloaded [default: recent,
    /// which keeps the last 3, plus those of the last 10 minutes]
    #[arg(long, value_name = "N", value_parser = kept_versions)]
    pub(crate) keep: Option<KeptVersions>,
    /// Name of this follower in `release status` [default: HOST:DIR]
    #[arg(long, value_name = "TEXT")]
    pub(crate) label: Option<String>,
    /// Exit as soon as DIR has the current version, without appearing in `release status`
    #[arg(long)]
    pub(crate) once: bool,
}

#[derive(Debug, Args)]
pub(crate) struct GuardArgs {
    /// Change nothing, and exit with 6, unless this version is the current one; 0 requires that
    /// there is no current version
    #[arg(long, value_name = "N")]
    pub(crate) if_current: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct SwitchArgs {
    /// Switch and run --exec on only this many followers at a time, such as 2 or 25%; the first
    /// failure halts the rollout
    #[arg(long, value_name = "N", value_parser = parse::batch)]
    pub(crate) batch: Option<Batch>,
    /// If a follower fails, roll back: the failed followers immediately, and then the others in
    /// batches
    #[arg(long)]
    pub(crate) undo_on_failure: bool,
    /// Stop a follower's --exec command that is still running for another version, instead of
    /// waiting for it
    #[arg(long)]
    pub(crate) interrupt: bool,
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct WaitArgs {
    /// Wait up to TIME until all followers have the version and have run their commands. Otherwise
    /// fail, and list the followers that are not ready
    #[arg(long = "wait", value_name = "TIME", value_parser = parse::timeout)]
    pub(crate) limit: Option<Duration>,
    /// With --wait: fail unless at least N followers confirm. With this option, a rollout does not
    /// make the new version current until at least one follower has switched to it successfully
    #[arg(long, value_name = "N", requires = "limit", value_parser = value_parser!(u16).range(1..))]
    pub(crate) expect: Option<u16>,
}
