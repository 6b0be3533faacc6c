//! rsync's paths: which of them are on a host, and how the command gets there.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use octopii_ssh::internal::{HostPath, LaunchMethod};

use crate::error::{Error, ExitCode};
use crate::options::Options;

/// The paths of a run, without their host.
pub(super) struct RunPaths {
    pub(super) sources: Vec<OsString>,
    pub(super) destination: OsString,
    pub(super) host: Option<HostPath>,
    pub(super) is_pull: bool,
}

impl RunPaths {
    pub(super) fn new(options: &Options) -> Result<Self, Error> {
        let usage = |message: &str| Err(Error::new(ExitCode::USAGE, message));
        let (typed, destination) = match &options.paths[..] {
            [] => return usage("name a source and a destination, or type --help"),
            all if all.iter().any(|path| path.is_empty()) => {
                return usage("a path is empty: write `.` for this directory");
            }
            [_] => (&options.paths[..], ".".as_ref()),
            [sources @ .., last] => (sources, last.as_os_str()),
        };
        if options.files_from.as_deref().is_some_and(|list| colon(list).is_some()) {
            return Err(Error::new(
                ExitCode::UNSUPPORTED,
                "Octopii cannot read a --files-from list that is on a remote host: pipe the list \
                 into --files-from=-",
            ));
        }

        let (from, first) = split(&typed[0], None)?;
        let (to, destination) = split(destination, None)?;
        let mut sources = vec![first];
        for source in &typed[1..] {
            match split(source, from.as_ref())? {
                (host, path) if host == from => sources.push(path),
                _ => return usage("all sources must be on one machine"),
            }
        }
        if from.is_some() && to.is_some() {
            return usage(
                "the source and the destination cannot both be remote: use `octopii send --from \
                 HOST`",
            );
        }

        let is_pull = from.is_some();
        // A listing writes to no destination, so it needs no login there.
        let mut host = if is_pull || options.list_only { from } else { to };
        if let Some(host) = &mut host {
            // Errors name the host with this path.
            let path = if is_pull { &sources[0] } else { &destination };
            host.path = path.into();
        }
        Ok(Self { sources, destination, host, is_pull })
    }
}

/// Returns the position of a colon that makes a path remote. It comes before any slash, and outside
/// brackets.
fn colon(typed: &OsStr) -> Option<usize> {
    let first = typed.as_bytes().split(|byte| *byte == b'/').next()?;
    let mut in_brackets = false;
    first.iter().position(|byte| {
        in_brackets = *byte == b'[' || (in_brackets && *byte != b']');
        *byte == b':' && !in_brackets
    })
}

/// Splits a path into its host and the rest. `:PATH` is on the host of the `first` source.
fn split(typed: &OsStr, first: Option<&HostPath>) -> Result<(Option<HostPath>, OsString), Error> {
    let Some(at) = colon(typed) else { return Ok((None, typed.to_owned())) };
    let (login, path) = typed.as_bytes().split_at(at + 1);
    let shown = typed.display();

    let is_url = login.eq_ignore_ascii_case(b"rsync:") && path.starts_with(b"//");
    if path.starts_with(b":") || is_url {
        return Err(Error::new(
            ExitCode::UNSUPPORTED,
            format!(
                "{shown} is on an rsync daemon, which Octopii does not support: write host:path"
            ),
        ));
    }

    let named = HostPath::parse(OsStr::from_bytes(login))
        .map_err(|why| Error::new(ExitCode::USAGE, why))?;
    let host = match (named, first) {
        (Some(host), _) => host,
        (None, Some(first)) if at == 0 => first.clone(),
        _ => {
            let why =
                format!("{shown} has no host before the colon: write ./{shown} for a local path");
            return Err(Error::new(ExitCode::USAGE, why));
        }
    };

    let path = if path.is_empty() { OsStr::new(".") } else { OsStr::from_bytes(path) };
    Ok((Some(host), path.to_owned()))
}

/// Returns the command that logs in.
pub(super) fn login_program(options: &Options) -> OsString {
    let set = ["RSYNC_RSH", "OCTOPII_SSH"]
        .into_iter()
        .filter_map(std::env::var_os)
        .find(|line| !line.is_empty());
    let mut line = options.rsh.clone().or(set).unwrap_or("ssh".into());
    if options.ipv4 {
        line.push(" -4");
    }
    if options.ipv6 {
        line.push(" -6");
    }
    line
}

/// Puts Octopii in the place of the last word of `--rsync-path`.
pub(super) fn launch(options: &Options) -> Result<LaunchMethod, Error> {
    let Some(line) = &options.rsync_path else { return Ok(LaunchMethod::Script) };
    let line = line.to_str().unwrap_or_default().trim_end();
    let start = line.rfind([' ', '\t', '\n', ';', '&', '|']).map_or(0, |at| at + 1);
    let (before, last) = line.split_at(start);

    match last.rsplit('/').next() {
        // Such a shell would expand the variables of the script.
        Some("rsync") if has_sudo_shell(before) => Err(Error::new(
            ExitCode::UNSUPPORTED,
            "--rsync-path cannot have `sudo -i` or `sudo -s` before `rsync`: use `sudo -H`, or \
             replace the word `rsync` with `octopii`",
        )),
        Some("rsync") => Ok(LaunchMethod::Behind(before.to_owned())),
        Some("octopii") => Ok(LaunchMethod::Program(line.to_owned())),
        _ => Err(Error::new(
            ExitCode::UNSUPPORTED,
            "Octopii supports --rsync-path only if its last word is rsync or octopii",
        )),
    }
}

/// Returns whether a line of the shell has `sudo` with an option that starts another shell.
fn has_sudo_shell(line: &str) -> bool {
    line.split_whitespace().skip_while(|word| !word.ends_with("sudo")).any(starts_shell)
}

fn starts_shell(word: &str) -> bool {
    if let Some(long) = word.strip_prefix("--") {
        return long == "login" || long == "shell";
    }
    let Some(letters) = word.strip_prefix('-') else { return false };
    // The rest of the word after `u` or `g` is the name of a user or group.
    let options = letters.split(['u', 'g']).next().unwrap_or_default();
    options.contains(['i', 's'])
}
