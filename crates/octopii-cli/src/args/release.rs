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
    /// Publish a directory or a file as the current version; returns when a majority holds it
    Put(ReleasePut),
    /// Keep DIR/current at the current version, until Ctrl-C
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
    /// Roll back to the previous version; a second undo leads back. During a rollout: cancel it
    Undo {
        /// Name of the release, such as site
        #[arg(value_parser = name)]
        name: String,
        /// End an --exec that still runs for another version, instead of waiting for it
        #[arg(long)]
        interrupt: bool,
        /// Let only this many followers at a time go back, such as 2 or 25% [default: all at once]
        #[arg(long, value_name = "N", value_parser = parse::batch)]
        batch: Option<Batch>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Show the versions with their holders, and the version or the error of each follower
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
    /// Let every member read its copies; a member replaces a damaged one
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
    /// Let the followers fetch and check the version, without a switch; `release use` switches
    #[arg(long, conflicts_with_all = ["batch", "undo_on_failure", "interrupt"])]
    pub(crate) stage: bool,
    /// Text that `release status` shows with the version, such as its commit
    #[arg(long, value_name = "TEXT")]
    pub(crate) note: Option<String>,
    /// Publish the content of links that are absolute or lead out of the source, instead of the
    /// links
    #[arg(long)]
    pub(crate) copy_unsafe_links: bool,
    /// Number of the newest versions that stay, also after later commands [default: 5]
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
    /// New or empty directory for the versions and the link current
    pub(crate) dir: PathBuf,
    /// Command that must succeed before a switch; it also checks a staged version
    #[arg(long, value_name = "COMMAND")]
    pub(crate) check: Option<OsString>,
    /// Command to run after each switch: at least once, and outside a rollout up to five times if
    /// it fails
    #[arg(long, value_name = "COMMAND")]
    pub(crate) exec: Option<OsString>,
    /// Time limit of each command
    #[arg(long, value_name = "TIME", value_parser = parse::timeout, default_value = "5m")]
    pub(crate) hook_timeout: Duration,
    /// Number of versions in DIR, including one that arrives [default: recent, which is the last 3,
    /// and those of the last 10 minutes]
    #[arg(long, value_name = "N", value_parser = kept_versions)]
    pub(crate) keep: Option<KeptVersions>,
    /// Name of this follower in `release status` [default: HOST:DIR]
    #[arg(long, value_name = "TEXT")]
    pub(crate) label: Option<String>,
    /// End when DIR has the current version, without appearing in `release status`
    #[arg(long)]
    pub(crate) once: bool,
}

#[derive(Debug, Args)]
pub(crate) struct GuardArgs {
    /// Change nothing, and exit with 6, unless this version is the current one; 0 for none
    #[arg(long, value_name = "N")]
    pub(crate) if_current: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct SwitchArgs {
    /// Let only this many followers at a time switch and run --exec, such as 2 or 25%; the first
    /// failure halts the rollout
    #[arg(long, value_name = "N", value_parser = parse::batch)]
    pub(crate) batch: Option<Batch>,
    /// After a failure, roll back: the failed followers at once, and the others in batches
    #[arg(long)]
    pub(crate) undo_on_failure: bool,
    /// End an --exec that still runs for another version, instead of waiting for it
    #[arg(long)]
    pub(crate) interrupt: bool,
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct WaitArgs {
    /// Wait up to TIME until all followers have the version and have run their commands; fail and
    /// name the others
    #[arg(long = "wait", value_name = "TIME", value_parser = parse::timeout)]
    pub(crate) limit: Option<Duration>,
    /// With --wait: fail unless at least N followers confirm. A rollout then keeps the current
    /// version until a follower has passed its turn
    #[arg(long, value_name = "N", requires = "limit", value_parser = value_parser!(u16).range(1..))]
    pub(crate) expect: Option<u16>,
}
