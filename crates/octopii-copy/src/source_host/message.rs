//! What the command and its source host say about the job. `octopii-ssh/formats/ssh.md` describes
//! it.

use std::ffi::OsString;
use std::io;
use std::num::NonZeroU64;
use std::time::Duration;

use octopii_ssh::internal::{Error, PortableExclude, Route, read_value, write_value};
use octopii_transfer::internal::CopyLinks;
use octopii_transfer::{AckLevel, TransferPlan};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::event::Event;
use crate::outcome::Outcome;
use crate::plan::{CopyPlan, Item, ItemKind, Mode, Reporting};

/// From the command.
#[derive(Serialize, Deserialize)]
pub(crate) enum SourceHostInstruction {
    /// Asks what these typed paths stand for.
    Find(Vec<OsString>),
    /// Asks for the entries of a directory.
    List(OsString),
    /// Starts the transfers. Only [`SourceHostReport`]s follow.
    Send(Box<SendRequest>),
}

/// The job of a source host.
#[derive(Serialize, Deserialize)]
pub struct SendRequest {
    pub(super) options: PortableOptions,
    pub(super) items: Vec<PortableItem>,
    pub(super) is_watch: bool,
    pub(super) reporting: Reporting,
    /// For each destination, the outcomes of its first items, from earlier logins.
    pub(super) earlier: Vec<Vec<Outcome>>,
}

/// An [`Item`], with its path as typed.
#[derive(Serialize, Deserialize)]
pub(super) struct PortableItem {
    pub(super) path: OsString,
    /// Whether it is a directory, or why it is unusable.
    pub(super) is_directory: Result<bool, Error>,
    pub(super) size: Option<u64>,
    pub(super) exclude: PortableExclude,
}

/// From the source host.
#[derive(Serialize, Deserialize)]
pub enum SourceHostReport {
    /// An event of the job.
    Job(Event),
    /// An event of the session with the destination at this position.
    Host(usize, HostEvent),
    /// The session begins to close.
    Closing,
    /// The last report, with the result of the job.
    Done(Result<(), Error>),
}

/// See [`octopii_ssh::internal::Event`].
#[derive(Serialize, Deserialize)]
pub enum HostEvent {
    /// The data takes this route from now on.
    Routed(Route),
    /// The first login has failed.
    Failed(Error),
    /// Another login begins.
    Lost(Error),
}

/// Declares the options that a source host acts on, each with its getter and its setter.
macro_rules! portable_options {
    ($($get:ident $set:ident: $type:ty,)*) => {
        #[derive(Serialize, Deserialize)]
        pub(super) struct PortableOptions {
            $($get: $type,)*
        }

        impl From<&TransferPlan> for PortableOptions {
            fn from(plan: &TransferPlan) -> Self {
                Self { $($get: plan.$get().to_owned(),)* }
            }
        }

        impl From<PortableOptions> for TransferPlan {
            fn from(options: PortableOptions) -> Self {
                let mut plan = Self::push();
                $(plan.$set(options.$get);)*
                plan
            }
        }
    };
}

// The destinations get `link_dest` from the command, with their permits.
portable_options! {
    ack set_ack: Option<AckLevel>,
    allow_changing set_allow_changing: bool,
    archive set_archive: bool,
    checksum set_checksum: bool,
    compress set_compress: Option<i32>,
    copy_links set_copy_links: CopyLinks,
    delete set_delete: bool,
    dry_run set_dry_run: bool,
    explicit_links set_explicit_links: bool,
    force set_force: bool,
    links set_links: bool,
    max_delete set_max_delete: Option<u64>,
    name set_name: Option<String>,
    only_compares set_only_compares: bool,
    quorum set_quorum: Option<usize>,
    rate_limit set_rate_limit: Option<NonZeroU64>,
    resume set_resume: bool,
    retries set_retries: u32,
    source_modes set_source_modes: bool,
    strict set_strict: bool,
    timeout set_timeout: Option<Duration>,
}

impl SendRequest {
    pub(crate) fn new(plan: &CopyPlan, earlier: Vec<Vec<Outcome>>) -> Self {
        let portable = |item: &Item| PortableItem {
            path: item.path.clone().into(),
            is_directory: match &item.kind {
                ItemKind::Unusable(error) => Err(error.clone()),
                _ => Ok(item.is_directory()),
            },
            size: item.size,
            exclude: item.options.exclude().into(),
        };
        Self {
            options: (&plan.options).into(),
            items: plan.items.iter().map(portable).collect(),
            is_watch: matches!(plan.mode, Mode::Watch),
            reporting: plan.reporting,
            earlier,
        }
    }
}

impl SourceHostReport {
    /// Writes the report to the stream of the job.
    pub async fn write(&self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        write(stream, self).await
    }
}

/// Outcomes are made for JSON, so all values of the job use it.
pub(crate) async fn write(
    stream: &mut (impl AsyncWrite + Unpin),
    value: &impl Serialize,
) -> io::Result<()> {
    write_value(stream, &serde_json::to_string(value)?).await
}

pub(crate) async fn read<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    Ok(serde_json::from_str(&read_value::<String>(stream).await?)?)
}
