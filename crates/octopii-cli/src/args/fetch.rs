//! Arguments of `octopii share`, `ls` and `get`.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use octopii::transfer::{Digest, Existing};

use super::http::HttpArgs;
use super::transfer::{DIRECTORIES, TransferArgs};
use super::{IdentityArgs, LinkPolicyArgs, SshArgs, parse};

#[derive(Debug, Args)]
pub(crate) struct ShareArgs {
    /// Directories or files to share. Peers see each under the last part of its path, such as
    /// `logs` for /var/logs. Peers can read everything that you share, but cannot change it
    #[arg(required = true, value_name = "DIR")]
    pub(crate) dirs: Vec<PathBuf>,
    /// Allow peers to use `get --archive`. They can then also read owners, extended attributes and
    /// the targets of all symbolic links
    #[arg(long, short)]
    pub(crate) archive: bool,
    /// UDP address to listen on
    #[arg(long, value_name = "ADDR", value_parser = parse::address, default_value = "127.0.0.1:4700")]
    pub(crate) bind: SocketAddr,
    /// Also listen on TCP, at the same address, for networks without UDP
    #[arg(long)]
    pub(crate) tcp: bool,
    #[command(flatten)]
    pub(crate) followed: LinkPolicyArgs,
    #[command(flatten)]
    pub(crate) identity: IdentityArgs,
    #[command(flatten)]
    pub(crate) http: HttpArgs,
}

#[derive(Debug, Args)]
pub(crate) struct LsArgs {
    /// What to list: either a path on an ssh host (`web1:/srv`) or a directory that a peer shares
    /// (`web1:4700:logs`). To list everything that a peer shares, leave out the directory, as in
    /// `web1:4700:`
    #[arg(value_name = "HOST:[PATH] | PEER:[PATH]")]
    pub(crate) from: OsString,
    #[command(flatten)]
    pub(crate) ssh: SshArgs,
    #[command(flatten)]
    pub(crate) identity: IdentityArgs,
}

#[derive(Debug, Args)]
#[command(
    override_usage = "octopii get [OPTIONS] <[USER@]HOST:PATH>... [DEST]\n       octopii get [OPTIONS] <PEER:PATH>... [DEST]\n       octopii get [OPTIONS] --sha256 <HEX> <PEER>... [DEST]"
)]
pub(crate) struct GetArgs {
    /// The sources, and then the destination [default: the current directory]. A source is one of:
    ///   web1:logs/app.log   a path on an ssh host
    ///   'web1:logs/*.log'   all matching paths on that host
    ///   web1:4700:logs/a    a path on a peer, such as a running `octopii share`
    /// The copy goes inside DEST if DEST is an existing directory or ends with a slash, or if there are several sources. Otherwise DEST is the path of the copy itself, and the same command updates that copy later. To update any directory `www` itself over ssh, add a slash to the source: `get web1:site/ www`. To write to standard output, use `-` as DEST
    #[arg(required = true, value_name = "PEER:PATH... [DEST]", verbatim_doc_comment)]
    pub(crate) from: Vec<OsString>,
    /// Fetch the file with this SHA-256 checksum from the first listed peer that has the file
    #[arg(long, value_name = "HEX", value_parser = parse::digest, conflicts_with = "watch")]
    pub(crate) sha256: Option<Digest>,
    /// What to do if a file or directory with the same name already exists: `keep-both`, `replace`,
    /// `skip` or `refuse`. The default is `replace` over ssh, and for a file whose path you have
    /// typed. Into a directory, a copy from a peer has the default `keep-both`: it gets a name such
    /// as `report (1).txt`, but an earlier copy of the same source directory is updated in place.
    /// With `replace`, `get web1:site` updates any existing ./site, as rsync would
    #[arg(long, value_name = "POLICY", overrides_with = "existing")]
    pub(crate) existing: Option<Existing>,
    /// Fetch from all hosts at the same time, each into a directory with its name, such as
    /// DEST/web1. A host that fails does not stop the others
    #[arg(long, conflicts_with_all = ["sha256", "watch"], help_heading = "Several hosts")]
    pub(crate) by_host: bool,
    /// Store the copy as DEST/NAME
    #[arg(long = "as", value_name = "NAME")]
    #[arg(value_parser = OsStringValueParser::new().try_map(parse::name))]
    pub(crate) name: Option<OsString>,
    /// Allow --delete even if the source directory is empty, so that everything in the
    /// destination's copy is deleted
    #[arg(long, requires = "delete", help_heading = DIRECTORIES)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) transfer: TransferArgs,
}

impl GetArgs {
    /// Returns whether the destination is standard output.
    pub(crate) fn is_piped(&self) -> bool {
        matches!(&self.from[..], [_, .., last] if last == "-")
    }
}
