//! Arguments of `octopii share`, `ls` and `get`.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use octopii::Address;
use octopii::transfer::{Digest, Existing, encode_name};

use super::http::HttpArgs;
use super::transfer::{DirectoryArgs, TransferArgs};
use super::{IdentityArgs, SshArgs, parse};
use crate::output::CommandLine;

#[derive(Debug, Args)]
pub(crate) struct Share {
    /// Directories or files to share. Peers can read everything in them, and change nothing. Each one appears under its own
    /// name
    #[arg(required = true, value_name = "DIR")]
    pub(crate) dirs: Vec<PathBuf>,
    /// Allow `get --archive`, which also reads owners, extended attributes and the targets of all links
    #[arg(long, short)]
    pub(crate) archive: bool,
    /// UDP address to listen on
    #[arg(long, value_name = "ADDR", value_parser = parse::address, default_value = "127.0.0.1:4700")]
    pub(crate) bind: SocketAddr,
    #[command(flatten)]
    pub(crate) identity: IdentityArgs,
    #[command(flatten)]
    pub(crate) http: HttpArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// Path on a host that ssh reaches, such as web1:/srv. Or a peer and a shared directory, such as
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
    override_usage = "octopii get [OPTIONS] <[USER@]HOST:PATH> [DEST]\n       octopii get [OPTIONS] <PEER:PATH> [DEST]\n       octopii get [OPTIONS] --sha256 <HEX> <PEER>... [DEST]",
    after_help = "Example: octopii get web1:/var/log/today.log copies/"
)]
pub(crate) struct Get {
    /// File or directory on a host that ssh reaches, such as web1:/srv/site, or one that a peer shares, such as
    /// web1:4700:logs/today.log. Then its destination: the new name, or a
    /// directory if it ends with a slash, or - for standard output. Default: the current directory
    #[arg(required = true, value_name = "PEER:PATH [DEST]")]
    pub(crate) from: Vec<OsString>,
    /// Fetch the file with this SHA-256 from the first of the peers that has it
    #[arg(long, value_name = "HEX", value_parser = parse::digest)]
    pub(crate) sha256: Option<Digest>,
    /// If the name exists: keep-both gives the new file or directory a number, except that a directory from the
    /// same source is updated. The others are replace, skip and refuse [default: keep-both, over ssh replace]
    #[arg(long, value_name = "POLICY")]
    pub(crate) existing: Option<Existing>,
    #[command(flatten)]
    pub(crate) ssh: SshArgs,
    #[command(flatten)]
    pub(crate) transfer: TransferArgs,
    /// Name of the new file or directory. DEST is then the directory that contains it
    #[arg(long = "as", value_name = "NAME")]
    pub(crate) name: Option<OsString>,
    /// Files: fetch everything again, even if there is a partial file
    #[arg(long, overrides_with = "resume")]
    pub(crate) no_resume: bool,
    /// Files: continue with a partial file (default)
    #[arg(long, overrides_with = "no_resume")]
    pub(crate) resume: bool,
    /// Directories: fetch it, then fetch every change in it until Ctrl-C
    #[arg(long, conflicts_with_all = ["sha256", "dry_run"])]
    pub(crate) watch: bool,
    /// Directories: fetch only the paths in this file (- for standard input), which begin below the directory. One
    /// per line, or between NUL characters
    #[arg(long, value_name = "FILE")]
    pub(crate) files_from: Option<PathBuf>,
    /// With --delete: also delete everything if the source is empty
    #[arg(long, requires = "delete")]
    pub(crate) force: bool,
    /// Directories: create no symbolic links. By default, those that stay inside the directory are created
    #[arg(long, conflicts_with_all = ["links", "archive"])]
    pub(crate) no_links: bool,
    #[command(flatten)]
    pub(crate) directory: DirectoryArgs,
    #[command(flatten)]
    pub(crate) identity: IdentityArgs,
}

/// Peers, path and destination of `octopii get`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct GetFrom {
    pub(crate) peers: Vec<Address>,
    /// Empty with `--sha256`.
    pub(crate) path: String,
    pub(crate) destination: PathBuf,
}

impl Ls {
    /// Parses the argument as a peer and a shared path.
    pub(crate) fn shared(&self) -> Result<(Address, String), String> {
        parse::shared(&encode_name(&self.from))
    }
}

impl Get {
    /// Returns whether the destination is standard output.
    pub(crate) fn is_piped(&self) -> bool {
        matches!(&self.from[..], [_, .., last] if last == "-")
    }

    /// Parses the positional arguments. With `is_host`, the first one is a host of ssh, and there are no peers.
    pub(crate) fn split(&self, is_host: bool) -> Result<GetFrom, String> {
        let text = |typed: &OsString| typed.to_str().map(str::to_owned);
        let (peers, path) = match self.sha256 {
            _ if is_host => (Vec::new(), String::new()),
            Some(_) => {
                let peer = |typed: &OsString| parse::peer(&text(typed)?).ok();
                (self.from.iter().map_while(peer).collect::<Vec<_>>(), String::new())
            }
            None => {
                let (peer, path) = parse::shared(&encode_name(&self.from[0]))?;
                if path.is_empty() {
                    let ls = CommandLine::new("ls").arg(&peer).same_peers();
                    return Err(format!("name a file or directory, such as {peer}:logs; `{ls}` lists them"));
                }
                (vec![peer], path)
            }
        };
        let destination = match &self.from[peers.len() + usize::from(is_host)..] {
            _ if peers.is_empty() && !is_host => return Err("name a peer, such as 127.0.0.1:4700".to_owned()),
            [] => PathBuf::from("."),
            [destination] => PathBuf::from(destination),
            [_, other, ..] => return Err(format!("unexpected {other:?} after the destination")),
        };
        Ok(GetFrom { peers, path, destination })
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{Args, Command};

    fn split(args: &[&str]) -> Result<GetFrom, String> {
        let args = Args::parse_from(["octopii", "get"].iter().chain(args));
        let Command::Get(get) = args.command else { panic!("{args:?}") };
        get.split(false)
    }

    #[test]
    fn get_splits_peers_paths_and_destinations() {
        let from = |peers: &[&str], path: &str, destination: &str| GetFrom {
            peers: peers.iter().map(|peer| peer.parse().unwrap()).collect(),
            path: path.to_owned(),
            destination: destination.into(),
        };
        assert_eq!(
            split(&["web1:4700:logs/a:1", "copies/"]),
            Ok(from(&["web1:4700"], "logs/a:1", "copies/"))
        );
        assert_eq!(split(&["[::1]:4700:logs"]), Ok(from(&["[::1]:4700"], "logs", ".")));
        let digest = "00".repeat(32);
        let peers = ["a:1", "b:2"];
        assert_eq!(split(&["--sha256", &digest, "a:1", "b:2", "new"]), Ok(from(&peers, "", "new")));
        for wrong in [&["web1:4700:"][..], &["web1:4700"], &["web1:logs"], &["a:1:b", "c", "d"]] {
            split(wrong).unwrap_err();
        }
        split(&["--sha256", &digest, "new"]).unwrap_err();
    }
}
