//! rsync's paths: which of them are on a host, and how the command gets there.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use octopii_ssh::internal::{HostPath, Launch};

use super::error::{Error, ExitCode};
use super::options::Options;

/// The paths of a run, without their host.
pub(super) struct Paths {
    pub(super) sources: Vec<OsString>,
    pub(super) destination: OsString,
    pub(super) host: Option<HostPath>,
    pub(super) is_pull: bool,
}

impl Paths {
    pub(super) fn new(options: &Options) -> Result<Self, Error> {
        let usage = |message: &str| Err(Error::new(ExitCode::USAGE, message));
        let (typed, destination) = match &options.paths[..] {
            [] => return usage("name a source and a destination, or type --help"),
            all if all.iter().any(|path| path.is_empty()) => {
                return usage("a path is empty: write . for this directory");
            }
            [_] => (&options.paths[..], ".".as_ref()),
            [sources @ .., last] => (sources, last.as_os_str()),
        };
        if options.files_from.as_deref().is_some_and(|list| colon(list).is_some()) {
            return Err(Error::new(
                ExitCode::UNSUPPORTED,
                "Octopii reads no --files-from on a host: pipe the list into --files-from=-",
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
            return usage("the source and the destination cannot both be on a host");
        }
        let is_pull = from.is_some();
        let mut host = from.or(to.filter(|_| !options.list_only));
        // Errors name the host with this path.
        host.iter_mut()
            .for_each(|host| host.path = if is_pull { &sources[0] } else { &destination }.into());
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
    if path.starts_with(b":") || login.eq_ignore_ascii_case(b"rsync:") && path.starts_with(b"//") {
        return Err(Error::new(
            ExitCode::UNSUPPORTED,
            format!(
                "{shown} is on an rsync daemon, which Octopii does not support: write host:path"
            ),
        ));
    }
    let host = HostPath::parse(OsStr::from_bytes(login))
        .map_err(|why| Error::new(ExitCode::USAGE, why))?;
    let host = host.or(first.filter(|_| at == 0).cloned());
    let host = host.ok_or_else(|| {
        Error::new(
            ExitCode::USAGE,
            format!("{shown} names no host: write ./{shown} for a local path"),
        )
    })?;
    Ok((Some(host), OsStr::from_bytes(if path.is_empty() { b"." } else { path }).to_owned()))
}

/// Returns the command that logs in.
pub(super) fn login_program(options: &Options) -> OsString {
    let set = ["RSYNC_RSH", "OCTOPII_SSH"]
        .into_iter()
        .filter_map(std::env::var_os)
        .find(|line| !line.is_empty());
    let mut line = options.rsh.clone().or(set).unwrap_or("ssh".into());
    line.extend(
        [(options.ipv4, " -4"), (options.ipv6, " -6")]
            .iter()
            .filter(|it| it.0)
            .map(|it| OsStr::new(it.1)),
    );
    line
}

/// Puts Octopii in the place of the last word of `--rsync-path`.
pub(super) fn launch(options: &Options) -> Result<Launch, Error> {
    let Some(line) = &options.rsync_path else { return Ok(Launch::Script) };
    let line = line.to_str().unwrap_or_default().trim_end();
    let (before, last) =
        line.split_at(line.rfind([' ', '\t', '\n', ';', '&', '|']).map_or(0, |at| at + 1));
    // Such a shell would expand the variables of the script.
    let starts_shell = |word: &str| match word.strip_prefix('-').unwrap_or_default() {
        long if long.starts_with('-') => long == "-login" || long == "-shell",
        short => short.split(['u', 'g']).next().is_some_and(|letters| letters.contains(['i', 's'])),
    };
    match last.rsplit('/').next() {
        Some("rsync")
            if before
                .split_whitespace()
                .skip_while(|it| !it.ends_with("sudo"))
                .any(starts_shell) =>
        {
            Err(Error::new(
                ExitCode::UNSUPPORTED,
                "--rsync-path cannot have sudo -i or -s before rsync: use sudo -H, or end it with octopii",
            ))
        }
        Some("rsync") => Ok(Launch::Behind(before.to_owned())),
        Some("octopii") => Ok(Launch::Program(line.to_owned())),
        _ => Err(Error::new(
            ExitCode::UNSUPPORTED,
            "Octopii supports --rsync-path only if its last word is rsync or octopii",
        )),
    }
}
