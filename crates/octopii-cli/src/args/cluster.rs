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
    /// For --role client: allow reading and following this release, or all for *, and nothing that
    /// is not named; repeatable
    #[arg(long, value_name = "RELEASE", value_parser = release)]
    follow: Vec<String>,
    /// Like --follow, and also allow changes of the release. Other clients cannot change any
    #[arg(long, value_name = "RELEASE", value_parser = release, conflicts_with = "read_only")]
    publish: Vec<String>,
    /// For --role client: allow no writes, no calls and no sending of files
    #[arg(long)]
    read_only: bool,
    /// For --role client: end the certificate this long after this command. No renewal extends it
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    certificate_ttl: Option<Duration>,
    /// Allow calls and messages in spite of --prefix and --read-only
    #[arg(long)]
    allow_calls: bool,
    /// Allow files in spite of --prefix. With --read-only, allow only fetching them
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
                "--allow-calls and --allow-files take nothing away: add --prefix or --read-only",
            );
        }
        rights = if self.allow_calls { rights.with_calls() } else { rights };
        rights = if self.allow_files { rights.with_files() } else { rights };
        match self.certificate_ttl {
            Some(ttl) if ttl.as_secs() == 0 => Err(
                "--certificate-ttl must be at least 1s: leave it out for a certificate without an end",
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
    /// unless one cluster can commit a write
    Status {
        /// Repeat the check until it succeeds, for up to this time
        #[arg(long, value_name = "TIME", value_parser = parse::duration)]
        wait: Option<Duration>,
        /// Also fail unless the others can elect a leader and take writes without this member
        #[arg(long, value_name = "ID")]
        may_stop: Option<NodeId>,
    },
    /// Add a running empty node as a learner: it receives the log but does not vote
    Add {
        id: NodeId,
        /// Address of the node for the members, such as 10.0.0.4:4701 or node-4.example.com:4701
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
        /// Continue although no majority of the remaining voters holds every release, and list the
        /// versions that are lost
        #[arg(long)]
        force: bool,
    },
    /// Give the vote of a member, such as a dead one, to a learner, and remove the member
    Replace {
        /// Id or address of the member
        #[arg(value_parser = member)]
        old: MemberName,
        /// Id of the learner [default: the most advanced one that runs]
        new: Option<NodeId>,
        /// Continue although no majority of the new voters holds every release, and list the
        /// versions that are lost
        #[arg(long)]
        force: bool,
    },
    /// Change the address of a member that already runs there, with its data
    Move {
        id: NodeId,
        #[arg(value_parser = parse::peer)]
        addr: Address,
    },
    /// Save the replicated state at one revision, while the cluster runs
    Backup {
        /// New file for the backup (mode 0600); - for standard output
        file: PathBuf,
        /// Also copy the versions of all releases into this directory. A later backup there copies
        /// only new ones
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
    /// Turn a stopped survivor into a cluster of its own, after the majority is lost for good
    Recover {
        /// Data directory of the survivor
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// Its setting releases.dir, if it has one, for the list of missing versions
        #[arg(long, value_name = "DIR")]
        releases_dir: Option<PathBuf>,
        /// Do not ask, although acknowledged writes can be lost
        #[arg(long)]
        yes: bool,
    },
    /// Transfer leadership to another voter that works
    TransferLeader {
        id: NodeId,
        /// Wait for the election, up to --timeout, and fail unless this voter ends up leading
        #[arg(long)]
        wait: bool,
    },
    /// Create the authority of a new cluster, which issues identities, and the identity of an
    /// operator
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
        /// Revoke only the certificate with this hash, such as a replaced one. After a theft revoke
        /// the node: the holder of a key can renew its certificate
        #[arg(long, value_name = "HASH")]
        certificate: Option<CertificateHash>,
        /// Sign with the authority in this file instead of on the issuing node
        #[arg(long, value_name = "FILE")]
        authority: Option<PathBuf>,
        /// Do not ask on a terminal before the revocation of a member
        #[arg(long)]
        yes: bool,
        /// Tell each `recv` or `share` in --node, whatever its role, instead of a cluster
        #[arg(long, requires = "authority")]
        at_receivers: bool,
    },
    /// List the revoked nodes and certificates
    Revoked,
    /// List the certificates that the issuing node has issued, with node, time, address and rights
    Issued {
        /// Only certificates of this node
        id: Option<NodeId>,
    },
    /// Create the files for replacing the authority in three steps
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
        /// Renew these members instead, in this order. One member in --node suffices to reach them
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
        /// Validity period
        #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "1h")]
        ttl: Duration,
        /// Id of the joining node; by default a free one. Name the id of a client again to renew
        /// its --certificate-ttl
        #[arg(long)]
        id: Option<NodeId>,
        /// Address of the issuing node for joining nodes (IP:PORT or HOST:PORT), repeatable; by
        /// default its listening address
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
