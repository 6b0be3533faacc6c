//! Arguments of `octopii cluster` and `token`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use clap::{Args, Subcommand};
use octopii::identity::{CertificateHash, PeerRole, Rights};
use octopii::{Address, NodeId};

use super::parse;
use crate::output::log::ADVICE;

/// A member, as the user names it.
#[derive(Debug, Clone)]
pub(crate) enum MemberName {
    Id(NodeId),
    At(Address),
}

fn member(text: &str) -> Result<MemberName, String> {
    text.parse().map(MemberName::Id).or_else(|_| parse::peer(text).map(MemberName::At))
}

pub(super) fn release(text: &str) -> Result<String, String> {
    if text == "*" { Ok(()) } else { octopii::internal::check_name(text) }.map(|()| text.to_owned())
}

#[derive(Debug, Args)]
pub(crate) struct RightsArgs {
    /// For --role client: allow only keys and locks with this prefix, and neither calls nor files;
    /// repeatable
    #[arg(long = "prefix", value_name = "PREFIX")]
    prefixes: Vec<OsString>,
    /// For --role client: allow reading and following this release (* for all releases), and deny
    /// everything that no other option allows; repeatable
    #[arg(long, value_name = "RELEASE", value_parser = release)]
    follow: Vec<String>,
    /// Like --follow, but also allow publishing and changing the release. A client without this
    /// option cannot change any release
    #[arg(long, value_name = "RELEASE", value_parser = release, conflicts_with = "read_only")]
    publish: Vec<String>,
    /// For --role client: allow no writes, no calls and no sending of files
    #[arg(long)]
    read_only: bool,
    /// For --role client: make the certificate expire this long from now. Automatic renewal does
    /// not extend the expiry date
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    certificate_ttl: Option<Duration>,
    /// Allow calls and messages despite --prefix and --read-only
    #[arg(long)]
    allow_calls: bool,
    /// Allow file transfers despite --prefix. With --read-only, allow only fetching
    #[arg(long)]
    allow_files: bool,
}

impl RightsArgs {
    pub(crate) fn rights(self) -> Result<Rights, &'static str> {
        let mut rights = Rights::default();
        for prefix in self.prefixes.into_iter().map(OsStringExt::into_vec) {
            if prefix.is_empty() {
                return Err(
                    "a prefix is empty: check whether a variable is not set, or leave out --prefix to allow all keys",
                );
            }
            let text = String::from_utf8_lossy(&prefix);
            if ["locks/", "lock-queue/"]
                .iter()
                .any(|keys| keys.starts_with(&*text) || text.starts_with(keys))
            {
                tracing::warn!(target: ADVICE, "the prefix {text:?} covers the keys of other holders' locks: begin it with the name of the application");
            } else if text.contains([',', '*']) {
                tracing::warn!(target: ADVICE, "the prefix {text:?} is taken literally: repeat --prefix for several, and leave out wildcards");
            }
            let locks = [b"locks/", &prefix[..]].concat();
            rights = rights.with_prefix(prefix).with_prefix(locks);
        }
        rights = self
            .publish
            .into_iter()
            .fold(self.follow.into_iter().fold(rights, Rights::with_follow), Rights::with_publish);
        rights = if self.read_only { rights.read_only() } else { rights };
        if (self.allow_calls || self.allow_files) && !rights.is_limited() {
            return Err(
                "--allow-calls and --allow-files only make exceptions to a restriction: add --prefix or --read-only",
            );
        }
        rights = if self.allow_calls { rights.with_calls() } else { rights };
        rights = if self.allow_files { rights.with_files() } else { rights };
        match self.certificate_ttl {
            Some(ttl) if ttl.as_secs() == 0 => Err(
                "--certificate-ttl must be at least 1s: leave it out for a certificate without an expiry date",
            ),
            Some(ttl) => {
                let end = UNIX_EPOCH.elapsed().unwrap_or_default().saturating_add(ttl);
                Ok(rights.until(end.as_secs()).with_lifetime(ttl.as_secs()))
            }
            None => Ok(rights),
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the members with their progress, disk and traffic, and what needs attention; fails
    /// unless the nodes form one cluster that can commit a write
    Status {
        /// Repeat the check until it succeeds, for up to this time
        #[arg(long, value_name = "TIME", value_parser = parse::duration)]
        wait: Option<Duration>,
        /// Also fail unless it is safe to stop this member, that is, the others can elect a leader
        /// and accept writes without it
        #[arg(long, value_name = "ID")]
        may_stop: Option<NodeId>,
    },
    /// Add a running empty node as a learner: it receives the log but does not vote
    Add {
        id: NodeId,
        /// Address at which the other members reach the node, such as 10.0.0.4:4701 or
        /// node-4.example.com:4701
        #[arg(value_parser = parse::peer)]
        addr: Address,
    },
    /// Turn a learner that has caught up into a voter
    Promote { id: NodeId },
    /// Remove a member, unless the cluster would lose its quorum
    Remove {
        /// Id or address of the member
        #[arg(value_parser = member)]
        member: MemberName,
        /// Continue even if some release would not be stored on a majority of the remaining voters,
        /// and list the versions that are lost
        #[arg(long)]
        force: bool,
    },
    /// Replace a member, such as a dead one: promote a learner in its place, and remove the member
    Replace {
        /// Id or address of the member
        #[arg(value_parser = member)]
        old: MemberName,
        /// Id of the learner [default: the most up-to-date learner that is running]
        new: Option<NodeId>,
        /// Continue even if some release would not be stored on a majority of the new voters, and
        /// list the versions that are lost
        #[arg(long)]
        force: bool,
    },
    /// Change the address of a member. It must already be running at the new address, with its data
    Move {
        id: NodeId,
        #[arg(value_parser = parse::peer)]
        addr: Address,
    },
    /// Save the replicated state at one revision, while the cluster runs
    Backup {
        /// New file for the backup (mode 0600); - for standard output
        file: PathBuf,
        /// Also copy the versions of all releases into this directory. Later backups into the same
        /// directory copy only new versions
        #[arg(long, value_name = "DIR")]
        releases: Option<PathBuf>,
    },
    /// Prepare the first node of a new cluster from a backup
    Restore {
        /// The backup; - for standard input
        file: PathBuf,
        /// New data directory for the node
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// After a permanent loss of quorum, turn a stopped surviving node into a single-node cluster
    Recover {
        /// Data directory of the survivor
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// The node's releases.dir setting, if it has one; needed to list the missing versions
        #[arg(long, value_name = "DIR")]
        releases_dir: Option<PathBuf>,
        /// Do not ask for confirmation, even though acknowledged writes can be lost
        #[arg(long)]
        yes: bool,
    },
    /// Transfer leadership to another healthy voter
    TransferLeader {
        id: NodeId,
        /// Wait for the election, up to --timeout, and fail unless this voter becomes the leader
        #[arg(long)]
        wait: bool,
    },
    /// Create the certificate authority (CA) of a new cluster, and an identity for its operator
    Init {
        /// File for the authority (mode 0600). Everyone who can read it can admit nodes
        #[arg(long, value_name = "FILE", default_value = "octopii-authority.pem")]
        authority: PathBuf,
        /// File for the operator's identity (mode 0600)
        #[arg(long, value_name = "FILE", default_value = "octopii-operator.pem")]
        operator: PathBuf,
    },
    /// Revoke all certificates of a node permanently, or one certificate, and close its connections
    /// on all nodes. Remove the node from the membership as well
    Revoke {
        /// Id of the node
        #[arg(required_unless_present = "certificate", conflicts_with = "certificate")]
        id: Option<NodeId>,
        /// Revoke only the certificate with this hash, such as a replaced one. If a key was stolen,
        /// revoke the whole node instead, because whoever has the key can renew the certificate
        #[arg(long, value_name = "HASH")]
        certificate: Option<CertificateHash>,
        /// Sign with the authority in this file instead of on the issuing node
        #[arg(long, value_name = "FILE")]
        authority: Option<PathBuf>,
        /// Do not ask for confirmation before revoking a member
        #[arg(long)]
        yes: bool,
        /// Send the revocation to each `recv` or `share` process listed in --node, whatever its
        /// role, instead of to a cluster
        #[arg(long, requires = "authority")]
        at_receivers: bool,
    },
    /// List the revoked nodes and certificates
    Revoked,
    /// List the certificates that the issuing node has issued, with node, time, address and
    /// permissions
    Issued {
        /// Only certificates of this node
        id: Option<NodeId>,
    },
    /// Create the files for replacing the certificate authority in three steps
    #[command(alias = "succeed", after_help = "docs/operations/identity.md describes the steps.")]
    ReplaceAuthority {
        /// File of the current authority
        #[arg(long, value_name = "FILE", default_value = "octopii-authority.pem")]
        authority: PathBuf,
        /// Existing directory for the new files (mode 0600)
        #[arg(long, value_name = "DIR", default_value = ".")]
        out: PathBuf,
    },
    /// Replace the keys and certificates of the nodes in --node while they run
    Rotate {
        /// Node that issues the certificates; by default each node issues its own
        #[arg(long, value_name = "ADDR", value_parser = parse::peer)]
        issuer: Option<Address>,
        /// Renew these members instead, in this order. --node then needs to name only one member of
        /// the cluster
        #[arg(long, value_name = "ID", value_delimiter = ',')]
        member: Vec<NodeId>,
    },
    /// Issue an identity for a node or a client
    Issue {
        /// File of the authority
        #[arg(long, value_name = "FILE", default_value = "octopii-authority.pem")]
        authority: PathBuf,
        /// Id of the node
        #[arg(long)]
        id: NodeId,
        /// Permissions: member (a node), operator (administration) or client
        #[arg(long, default_value_t = PeerRole::Member)]
        role: PeerRole,
        /// File for the identity (mode 0600)
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        #[command(flatten)]
        rights: RightsArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Print a token with which one node can join. Keep it secret like a password
    Create {
        /// Permissions: member (a node), operator (administration) or client
        #[arg(long, default_value_t = PeerRole::Member)]
        role: PeerRole,
        /// Time until the token expires
        #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "1h")]
        ttl: Duration,
        /// Id of the joining node; by default a free one. To extend a client's --certificate-ttl,
        /// create a new token with its id
        #[arg(long)]
        id: Option<NodeId>,
        /// Address at which joining nodes reach the issuing node (IP:PORT or HOST:PORT),
        /// repeatable; by default its listening address
        #[arg(long = "address", value_name = "ADDR")]
        addresses: Vec<String>,
        #[command(flatten)]
        rights: RightsArgs,
    },
    /// List the tokens and their state
    List,
    /// Revoke a token
    Revoke {
        /// Id of the token, as printed by `octopii token list`
        id: String,
    },
}
