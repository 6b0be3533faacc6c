//! Messages between the command and its remote side. `formats/ssh.md` describes them.
//!
//! Both sides run the same [`VERSION`], so any release can change any message.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use octopii_transfer::internal::CopyLinks;
use octopii_transport::NodeId;
use octopii_transport::internal::SentTotals;
use serde::{Deserialize, Serialize};

use super::probe::ProbeTokens;
use crate::paths::foreign_links::LinkPolicy;
use crate::paths::mistakes::SuspectPattern;

/// The version of this program. A host serves only a command that has the same one.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Exit code of a remote side that a command of another version has started. It must never change,
/// because those commands read it.
pub(crate) const OTHER_VERSION_EXIT: u8 = 114;

/// Default time without data after which the remote side ends. The command sends a ping every
/// second, or datagrams.
pub const SILENCE: Duration = Duration::from_secs(30);

/// Length of an outage that a job survives if it cannot continue after a new login. TCP gives up at
/// about this time.
pub const LONGEST_OUTAGE: Duration = Duration::from_secs(15 * 60);

/// Time for which a remote side waits for the port in its request.
pub(crate) const PORT_WAIT: Duration = Duration::from_secs(5);

/// Begins the lines that the host prints before the first frame.
pub(crate) const MARKER: &str = "octopii-ssh";

/// Start of each line that the remote side itself prints on standard error. The command shows all
/// other lines to the user.
pub const OWN_LINE: &str = "octopii: ";

/// Start of the line for a warning on standard error. The command recognizes the warnings of a host
/// by it.
pub const WARNING: &str = "octopii: warning: ";

/// Start of a line of output on a host of ssh. The other side hides unmarked lines, such as
/// banners.
pub const REMOTE_OUTPUT: &str = "octopii: output: ";

/// Start of a line on standard error with the position of a permit, and the number of entries that
/// were removed under it so far.
pub(crate) const REMOVED: &str = "octopii: removed: ";

// No `Debug`: a request contains a private key.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Message {
    Start(Request),
    /// Replaces the request for the source host of `send --from`. Streams follow.
    Delegate,
    Started(Started),
    /// The remote side cannot do the task, and ends. A source host also gets this when the command
    /// has lost a destination.
    Failed(String),
    /// Like `Failed`, for a mistake in the command line.
    Mistake(String),
    Ping(u64),
    Pong(Pong),
    /// Asks for a probe to this port, at the address of the login or of the source host.
    Knock(u16),
    /// The data uses the ssh connection from now on.
    Stay,
    /// The data uses the ssh connection for a while.
    Try,
    /// The host follows the command to UDP again.
    Return,
}

/// First message of the command.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Request {
    /// Certificate and key of the remote side, in PEM.
    pub(crate) identity: String,
    /// Node of the command, or of its source host. The other certificates belong to hosts, which
    /// can only relay.
    pub(crate) client: NodeId,
    /// UDP port of an earlier remote side that this one replaces, the port that the user has
    /// chosen, or 0.
    pub(crate) port: u16,
    pub(crate) path: OsString,
    pub(crate) task: Task,
    /// Name of the only file that the command sends.
    pub(crate) file: Option<OsString>,
    /// The symbolic links that the remote side follows, if it runs as root.
    pub(crate) links: LinkPolicy,
    /// The patterns to compare with the path.
    pub(crate) suspects: Vec<SuspectPattern>,
    /// Whether the remote side also listens on TCP, and relays over it.
    pub(crate) tcp: bool,
    /// Whether the remote side takes part in bulk connections.
    pub(crate) bulk: bool,
    /// Whether the login program is known to encrypt, so that it may carry plain frames.
    pub(crate) encrypted: bool,
    /// Time without data after which the remote side ends.
    pub(crate) silence: Duration,
    /// Number of files and directories that the command sends.
    pub(crate) items: u64,
    /// For the probes that test UDP. Without them, a connection that begins in the tunnel stays
    /// there.
    pub(crate) probe: Option<ProbeTokens>,
    /// Whether the login may pass a jump host or a proxy.
    pub(crate) proxied: bool,
    /// A later login of the command has a higher number, and takes over from the earlier ones.
    pub(crate) login: u64,
    /// Where the sender of [`Task::ReceiveFrom`] is.
    pub(crate) source: Option<SourceHost>,
    /// The details of the task. They can exceed a message, so they have frames of their own.
    #[serde(skip)]
    pub(crate) job: Vec<u8>,
}

/// The addresses at which a destination can knock.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SourceHost {
    /// The name that ssh connects to.
    pub(crate) name: String,
    /// The address at which the host has accepted its login.
    pub(crate) ip: Option<IpAddr>,
}

/// Permission of a command on a host.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    /// Stores files and directories in the path.
    Receive(ReceivePermissions),
    /// The same for the files of another host. The job holds the `Permits`.
    ReceiveFrom(ReceivePermissions),
    /// Lets the command read what its user can, and follows the `copied` links in directories. The
    /// job holds the typed paths.
    Share {
        /// Whether the host also sends owners and other privileged metadata.
        archive: bool,
        /// The links that the host follows.
        copied: CopyLinks,
    },
    /// Is one end of `octopii rsync`.
    Rsync,
    /// Stores versions in the path, and switches between them. The job is the command after a
    /// switch.
    Release,
}

/// What a host may do with the files that it receives.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct ReceivePermissions {
    /// Whether the host removes what a source lacks.
    pub delete: bool,
    /// Whether it does so even for an empty source.
    pub force: bool,
    /// Whether it sets owners and other privileged metadata.
    pub archive: bool,
    /// Whether it only reports what it would do.
    pub dry_run: bool,
}

impl Task {
    /// Lets the command read the path without owners, and follows no links in it.
    pub fn plain_share() -> Self {
        Self::Share { archive: false, copied: CopyLinks::Off }
    }
}

/// Answer to a [`Request`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Started {
    /// UDP address of the remote side.
    pub(crate) addr: SocketAddr,
    /// Whether the ssh connection has arrived at this IP address. If not, it is a loopback address.
    pub(crate) is_known: bool,
    /// The answer to the job. Like the job, it belongs to a crate above this one.
    pub(crate) answer: Vec<u8>,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Pong {
    /// Number of the ping.
    pub(crate) number: u64,
    /// Whether any datagram has reached the remote side over UDP.
    pub(crate) has_received_udp: bool,
    /// What the remote side has sent to the command.
    pub(crate) sent: SentTotals,
}

/// Returns the job of a share: its `typed` paths, each followed by a NUL.
pub(crate) fn encode_paths(typed: &[OsString]) -> Vec<u8> {
    typed.iter().flat_map(|path| path.as_encoded_bytes().iter().copied().chain([0])).collect()
}
