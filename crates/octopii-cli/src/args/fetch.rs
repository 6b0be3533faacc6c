//! Arguments of `octopii share`, `ls` and `get`.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use octopii::transfer::{Digest, Existing};

use super::http::HttpArgs;
use super::transfer::{DIRECTORIES, METADATA, TransferArgs};
use super::{IdentityArgs, SshArgs, parse};

#[derive(Debug, Args)]
pub(crate) struct Share {
    /// Directories or files to share. Peers can read everything in them, and change nothing. Each
    /// one appears under its own name
    #[arg(required = true, value_name = "DIR")]
    pub(crate) dirs: Vec<PathBuf>,
    /// Allow `get --archive`, which also reads owners, extended attributes and the targets of all
    /// symbolic links
    #[arg(long, short)]
    pub(crate) archive: bool,
    /// UDP address to listen on
    #[arg(long, value_name = "ADDR", value_parser = parse::address, default_value = "127.0.0.1:4700")]
    pub(crate) bind: SocketAddr,
    /// Also listen on TCP, at the same address, for networks without UDP
    #[arg(long)]
    pub(crate) tcp: bool,
    #[command(flatten)]
    pub(crate) identity: IdentityArgs,
    #[command(flatten)]
    pub(crate) http: HttpArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// Path on an ssh host, such as web1:/srv. Or a peer and a shared directory, such as
    /// web1:4700:logs; without a directory, list all that the peer shares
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
pub(crate) struct Get {
    /// The sources, and then the destination [default: the current directory]. A source is one of:
    ///   web1:logs/app.log   on a host that ssh reaches
    ///   'web1:logs/*.log'   all matches there
    ///   web1:4700:logs/a    shared by a peer
    /// DEST is the name of the copy. If it ends with a slash, or there are several sources, it is the directory to copy into. Use - for standard output
    #[arg(required = true, value_name = "PEER:PATH... [DEST]", verbatim_doc_comment)]
    pub(crate) from: Vec<OsString>,
    /// Fetch the file with this SHA-256 from the first of the peers that has it
    #[arg(long, value_name = "HEX", value_parser = parse::digest, conflicts_with = "watch")]
    pub(crate) sha256: Option<Digest>,
    /// What to do if the name already exists: keep-both, replace, skip or refuse. keep-both adds a
    /// suffix to the new name, as in `report (1).txt`, but updates a directory that came from the
    /// same source. The default is keep-both from a peer, and replace over ssh, with one exception:
    /// in `get web1:site www`, if the directory www has files and is not an earlier copy of this
    /// source, it is left alone, and the copy becomes `www (1)`. To update www itself, write `get
    /// web1:site/ www`
    #[arg(long, value_name = "POLICY")]
    pub(crate) existing: Option<Existing>,
    /// Name of the new file or directory. DEST is then the directory that contains it
    #[arg(long = "as", value_name = "NAME")]
    pub(crate) name: Option<OsString>,
    /// With --delete: also delete everything if the source is empty
    #[arg(long, requires = "delete", help_heading = DIRECTORIES)]
    pub(crate) force: bool,
    /// For directories: do not create symbolic links. By default, those that point inside the
    /// directory are created
    #[arg(long, conflicts_with_all = ["links", "archive"], help_heading = METADATA)]
    pub(crate) no_links: bool,
    #[command(flatten)]
    pub(crate) transfer: TransferArgs,
}

impl Get {
    /// Returns whether the destination is standard output.
    pub(crate) fn is_piped(&self) -> bool {
        matches!(&self.from[..], [_, .., last] if last == "-")
    }
}
