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
    /// With `--role client`: restrict the client to keys and locks whose names begin with PREFIX;
    /// repeatable. This also forbids RPC calls and file transfers, unless you add --allow-calls or
    /// --allow-files
    #[arg(long = "prefix", value_name = "PREFIX")]
    prefixes: Vec<OsString>,
    /// With `--role client`: restrict the client to reading this release, which is enough for
    /// `release follow` (`*` for all releases); repeatable. To allow access to keys as well, add
    /// --prefix
    #[arg(long, value_name = "RELEASE", value_parser = release)]
    follow: Vec<String>,
    /// Like --follow, but also let the client publish and change the release. Without --publish,
    /// even an otherwise unrestricted client cannot change a release
    #[arg(long, value_name = "RELEASE", value_parser = release, conflicts_with = "read_only")]
    publish: Vec<String>,
    /// With `--role client`: do not let the client write, make RPC calls or send files
    #[arg(long)]
    read_only: bool,
    /// With `--role client`: make the certificate expire after this time, counted from now.
    /// Renewing the certificate does not extend the expiry date
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    certificate_ttl: Option<Duration>,
    /// Allow RPC calls and messages, which --prefix and --read-only would otherwise forbid
    #[arg(long)]
    allow_calls: bool,
    /// Allow file transfers, which --prefix would otherwise forbid. With --read-only, the client
    /// can fetch files, but cannot send them
    #[arg(long)]
    allow_files: bool,
}

impl RightsArgs {
    pub(crate) fn rights(self) -> Result<Rights, &'static str> {
        let mut rights = Rights::default();
        for prefix in self.prefixes.into_iter().map(OsStringExt::into_vec) {
            if prefix.is_empty() {
                return Err(
                    "a prefix is empty: check for an unset shell variable, or leave out --prefix \
                     to allow all keys",
                );
            }
            let text = String::from_utf8_lossy(&prefix);
            if ["locks/", "lock-queue/"]
                .iter()
                .any(|keys| keys.starts_with(&*text) || text.starts_with(keys))
            {
                tracing::warn!(target: ADVICE, "the prefix {text:?} also gives access to other \
                    clients' locks, which are keys under locks/ and lock-queue/: use a prefix \
                    that begins with your application's name");
            } else if text.contains([',', '*']) {
                tracing::warn!(target: ADVICE, "the prefix {text:?} is taken literally: repeat \
                    --prefix for each prefix, and leave out wildcards");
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
                "--allow-calls and --allow-files apply only to a restricted client, because other \
                 clients already have these permissions: add --prefix or --read-only",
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
    /// Show the replication progress, disk space and traffic of each member, and any problems. The
    /// command succeeds only if the nodes all belong to one cluster, that cluster can commit a
    /// write, and its members have applied the same commands
    Status {
        /// Repeat the check until it succeeds, or until this time has passed
        #[arg(long, value_name = "TIME", value_parser = parse::duration)]
        wait: Option<Duration>,
        /// Also check that it is safe to stop this member. The command fails if the remaining
        /// members could not elect a leader and accept writes
        #[arg(long, value_name = "ID")]
        may_stop: Option<NodeId>,
    },
    /// Add a node as a learner, which receives the Raft log but does not vote. The node must be
    /// running, and must have no data yet
    Add {
        id: NodeId,
        /// Address at which the other members reach the node, such as 10.0.0.4:4701 or
        /// node-4.example.com:4701
        #[arg(value_parser = parse::peer)]
        addr: Address,
    },
    /// Turn a learner into a voter. The command first waits until the learner has copied the data,
    /// for up to --timeout
    Promote { id: NodeId },
    /// Remove a member, unless the cluster would lose its quorum or its only good state
    Remove {
        /// Id or address of the member
        #[arg(value_parser = member)]
        member: MemberName,
        /// Remove the member even at the risk of losing versions that were published with `octopii
        /// release put`. By default, a majority of the remaining voters must first have a copy of
        /// each version. The command lists any versions that were lost.
        /// Also remove the member if the remaining voters are not known to have a good state. If
        /// all of them have diverged, their state becomes that of the cluster
        #[arg(long)]
        force: bool,
    },
    /// Replace a member, for example after it has died: promote a learner in its place, and remove
    /// the old member
    Replace {
        /// Id or address of the member
        #[arg(value_parser = member)]
        old: MemberName,
        /// Id of the learner [default: the most up-to-date learner that is running]
        new: Option<NodeId>,
        /// Replace the member even at the risk of losing versions that were published with `octopii
        /// release put`. By default, a majority of the voters that remain after the replacement
        /// must first have a copy of each version. The command lists any versions that were lost.
        /// Also replace the member if its successor or the remaining voters are not known to have a
        /// good state. If all of them have diverged, their state becomes that of the cluster
        #[arg(long)]
        force: bool,
    },
    /// Change the address of a member. The member must already be running at the new address, with
    /// its existing data
    Move {
        id: NodeId,
        #[arg(value_parser = parse::peer)]
        addr: Address,
    },
    /// Save a consistent snapshot of the cluster's data, with the revocations and the files of the
    /// releases, while the cluster keeps running
    Backup {
        /// New file for the backup (mode 0600), or `-` for standard output
        file: PathBuf,
        /// Put the files of the releases into this directory instead of the backup. Later backups
        /// into the same directory copy only new versions
        #[arg(long, value_name = "DIR")]
        releases: Option<PathBuf>,
        /// Leave the files of the releases out
        #[arg(long, conflicts_with = "releases")]
        no_releases: bool,
        /// Accept that no member has some version of a release. If the only --node has diverged, or
        /// differs from another member, save its state anyway
        #[arg(long)]
        force: bool,
    },
    /// Restore a backup into a new data directory. To start the restored cluster, run `octopii
    /// node` with that directory, and with the node itself as the only --member
    Restore {
        /// The backup file, or `-` for standard input
        file: PathBuf,
        /// New data directory for the node
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// Take the files of the releases from this directory of
        /// `octopii cluster backup --releases`
        #[arg(long, value_name = "DIR")]
        releases: Option<PathBuf>,
        /// Accept the backup of a node that had diverged, or differed from another member
        #[arg(long)]
        force: bool,
    },
    /// If a majority of the voters is lost for good, turn a surviving node into a single-node
    /// cluster. Stop that node first. The command refuses while the other members have a quorum
    Recover {
        /// Data directory of the surviving node
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// If the node has the setting `releases.dir`, pass its value here. The command needs it to
        /// list the release versions that are missing on this node
        #[arg(long, value_name = "DIR")]
        releases_dir: Option<PathBuf>,
        /// Do not ask for confirmation, and accept that acknowledged writes are lost if they never
        /// reached this node
        #[arg(long)]
        yes: bool,
        /// Do not ask the other members, and accept a node that has diverged, or differs from
        /// another member
        #[arg(long)]
        force: bool,
    },
    /// Transfer leadership to another voter, which must be healthy
    TransferLeader {
        id: NodeId,
        /// Wait for the election, and fail unless the chosen voter becomes the leader. To limit the
        /// wait, use --timeout
        #[arg(long)]
        wait: bool,
    },
    /// Create the certificate authority (CA) of a new cluster. Also create a certificate and key
    /// for the cluster's operator (administrator)
    Init {
        /// New file for the certificate authority and its private key (mode 0600). Anyone who can
        /// read this file can add nodes to the cluster
        #[arg(long, value_name = "FILE", default_value = "octopii-authority.pem")]
        authority: PathBuf,
        /// File for the operator's certificate and key (mode 0600)
        #[arg(long, value_name = "FILE", default_value = "octopii-operator.pem")]
        operator: PathBuf,
    },
    /// Permanently revoke all certificates of a node, or a single certificate. Every node closes
    /// the connections that use a revoked certificate. If you revoke a member, also run `octopii
    /// cluster remove` for it
    Revoke {
        /// Id of the node
        #[arg(required_unless_present = "certificate", conflicts_with = "certificate")]
        id: Option<NodeId>,
        /// Revoke only the certificate with this hash, as shown by `octopii cluster issued`. If a
        /// private key was stolen, revoke the node by its ID instead, because the thief could use
        /// the key to get a new certificate
        #[arg(long, value_name = "HASH")]
        certificate: Option<CertificateHash>,
        /// Sign the revocation with the certificate authority (CA) in this file. By default, it is
        /// signed by the node that runs as `octopii node --authority`
        #[arg(long, value_name = "FILE")]
        authority: Option<PathBuf>,
        /// Revoke a member without asking for confirmation, even if the cluster then loses its
        /// quorum. You cannot undo a revocation
        #[arg(long)]
        yes: bool,
        /// Send the revocation to `recv` or `share` processes instead of to a cluster. List the
        /// address of every such process in --node, because they do not pass the revocation on to
        /// each other
        #[arg(long, requires = "authority")]
        at_receivers: bool,
    },
    /// List the revoked nodes and certificates
    Revoked,
    /// List the certificates that the cluster's CA node (`octopii node --authority`) has issued.
    /// For each, show the node id, hash, time of issue, permissions and requester's address
    Issued {
        /// List only the certificates of this node
        id: Option<NodeId>,
    },
    /// Create the files for replacing the cluster's certificate authority (CA). The command prints
    /// the steps for installing them
    #[command(after_help = "docs/operations/identity.md describes the steps.")]
    ReplaceAuthority {
        /// File with the current certificate authority
        #[arg(long, value_name = "FILE", default_value = "octopii-authority.pem")]
        authority: PathBuf,
        /// Existing directory in which to create the new files. The files get mode 0600
        #[arg(long, value_name = "DIR", default_value = ".")]
        out: PathBuf,
    },
    /// Give each node listed in --node a new key and certificate, without a restart
    Rotate {
        /// Address of the node that has the certificate authority (CA), and issues the new
        /// certificates. Without this option, only a node that has the CA itself can get a new
        /// certificate
        #[arg(long, value_name = "ADDR", value_parser = parse::peer)]
        issuer: Option<Address>,
        /// Ids of the members that get new keys, in the order given. Default: the nodes in --node.
        /// With this option, you need only one member's address in --node
        #[arg(long, value_name = "ID", value_delimiter = ',')]
        member: Vec<NodeId>,
    },
    /// Issue an identity (a certificate and its key) for a node or a client
    Issue {
        /// File with the certificate authority, created by `octopii cluster init`
        #[arg(long, value_name = "FILE", default_value = "octopii-authority.pem")]
        authority: PathBuf,
        /// Id of the node
        #[arg(long)]
        id: NodeId,
        /// Role of the new identity: "member" for a node of the cluster, "operator" for an
        /// administrator, or "client" for an application
        #[arg(long, default_value_t = PeerRole::Member)]
        role: PeerRole,
        /// File for the new certificate and key (mode 0600)
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        #[command(flatten)]
        rights: RightsArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Print a token that lets one node join the cluster with `octopii node --join`. Keep the token
    /// secret, like a password
    Create {
        /// Role of the new identity: "member" for a node of the cluster, "operator" for an
        /// administrator, or "client" for an application
        #[arg(long, default_value_t = PeerRole::Member)]
        role: PeerRole,
        /// Time until the token expires
        #[arg(long, value_name = "TIME", value_parser = parse::duration, default_value = "1h")]
        ttl: Duration,
        /// Id of the joining node. By default, an unused id is chosen. To replace a client's
        /// expiring certificate (see --certificate-ttl), give that client's existing id
        #[arg(long)]
        id: Option<NodeId>,
        /// Address that the joining node contacts to get its certificate (IP:PORT or HOST:PORT);
        /// repeatable. It must be an address of the cluster's CA node (`octopii node --authority`).
        /// The default is that node's listening address
        #[arg(long = "address", value_name = "ADDR")]
        addresses: Vec<String>,
        #[command(flatten)]
        rights: RightsArgs,
    },
    /// List the join tokens with their states: waiting (not used yet), used or expired
    List,
    /// Revoke a token
    Revoke {
        /// Id of the token, as printed by `octopii token list`
        id: String,
    },
}
