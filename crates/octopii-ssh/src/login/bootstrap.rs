//! The script that finds or installs Octopii on a host, and this side of the dialogue with it.
//!
//! A script without any of the user's text passes the login shell. Paths and keys follow in frames,
//! so no shell needs quoting. Only `octopii rsync` lets `/bin/sh` on the host expand a path, with
//! everything but its wildcards quoted.

use std::io;

use octopii_transfer::Digest;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};

use crate::protocol::channel::{BoxedReader, BoxedWriter};
use crate::protocol::message::{MARKER, VERSION};
use crate::protocol::transport::Transport;
use crate::upload::c_library::CLibrary;

/// Maximum number of bytes that login scripts can print before a line of the script.
const MAX_TEXT: u64 = 1 << 20;

/// It passes the login shell inside single quotes. For csh and fish, it must therefore contain no
/// `'`, `!` or backslash, and become one line. It contains nothing that the user has typed.
///
/// A program `fits` only if it has the version of the command, because the receiver enforces most
/// rules of a copy.
///
/// The cache has this program under its digest. The program for another processor has the same name
/// with that processor as a suffix, so the command need not read it before the login.
///
/// Each upload into the cache first deletes the cached programs that are older than 30 days. If the
/// cache is unusable, the script tries `$TMPDIR`, `/tmp`, `/var/tmp` and `/dev/shm` in this order.
///
/// `holds` tries a place with a tiny program, which detects `noexec`, and then with the upload.
/// Unlike `df`, that also detects quotas. If the upload does not fit, it discards the rest, and the
/// next place asks for it again. In a directory of others without the sticky bit, they could
/// exchange the program.
///
/// A program that does not run gets the C library of the command, in the directory `PROGRAM-lib`.
/// Only a trial can tell: NixOS has a recent glibc but no usable loader. `runs` leaves in `$how`
/// the function that calls an action with the right words.
///
/// A program that does not run either way stays in the cache as `$unfit`, if the host can confirm
/// its digest. It serves no command, and only shows each later login whether another upload could
/// succeed.
const SCRIPT: &str = r#"
    e=; a=;
    probe() { "$@" remote $v --probe </dev/null; };
    fits() { [ "$(probe "$@" 2>/dev/null)" = "$m $v" ]; };
    start() { [ -z "$e" ] || exec "$@" remote $v --unlink "$t"; exec "$@" remote $v; };
    for p in octopii "$HOME/.cargo/bin/octopii" "$HOME/.local/bin/octopii"; do
        fits "$p" && start "$p";
    done;

    directly() { $1 "$2"; };
    with_loader() { $1 "$2-lib/ld.so" --inhibit-cache --library-path "$2-lib" "$2"; };
    runs() { how=directly; fits "$1" || { [ -O "$1-lib/ld.so" ] && how=with_loader && $how fits "$1"; }; };
    d=${XDG_CACHE_HOME:-$HOME/.cache}/octopii;
    is_own() { [ -O "$d" ] && [ -O "$1" ]; };
    cached() { is_own "$d/$1" && runs "$d/$1" && $how start "$d/$1"; };
    search() { cached $sha; cached "$sha-$(uname -m)"; };
    search;

    z=plain; [ "$({ echo z | gzip | gzip -d; } 2>/dev/null)" = z ] && z=gzip;
    exists() { [ -e "$1" ]; };
    c=$(command -p getconf GNU_LIBC_VERSION 2>/dev/null </dev/null); c=${c##* };
    [ -n "$c" ] || exists /lib*/ld-linux* || { exists /lib/ld-musl-* && c=musl; };
    exists /lib*/ld-linux-*64* || { [ "$(command -p getconf LONG_BIT 2>/dev/null </dev/null)" = 32 ] && c=32-bit; };
    give_up() {
        [ $how = with_loader ] || c=;
        echo "$m: unfit ${c:-unknown} $($how probe "$1" 2>&1; echo exit code $?)"; exit 1;
    };
    unfit=$d/$sha-unfit-$(uname -m);
    ask() {
        if is_own "$unfit" && [ -s "$unfit" ]; then runs "$unfit" || give_up "$unfit"; fi;
        echo "$m: absent $z ${c:-unknown} $(uname -sm)"; read digest size n f || exit 1;
    };
    ask; if [ "$digest" = again ]; then search; ask; fi;

    p=$d/$f; t=$p.$$;
    clean() { rm -rf "$t" "$t-lib"; [ -z "$e" ] || rmdir "$e"; e=; }; trap clean EXIT; trap exit HUP TERM PIPE;
    unpack() { if [ $z = gzip ]; then gzip -d || cat >/dev/null; else cat; fi; };
    receive() { head -c "$n" | unpack | { cat >"$1" || { cat >/dev/null; false; }; } && [ $(wc -c <"$1") = "$size" ]; };
    receive_libraries() {
        while echo "$m: library"; read sum size n f || exit 1; [ -n "$f" ]; do
            (umask 077; mkdir -p "$t-lib"); receive "$t-lib/$f" && chmod 700 "$t-lib/$f" || return;
            sums="$sums $sum:-lib/$f";
        done;
    };
    holds() {
        echo exit >"$t" && chmod 700 "$t" && "$t" </dev/null || return;
        [ -z "$a" ] || ask; a=1; sums=;
        receive "$t" && { runs "$t" || receive_libraries; };
    };
    in_cache() {
        (umask 077; mkdir -p "$d") && [ -O "$d" ] && chmod 700 "$d" || return;
        find "$d" -name "????????????????????????????????????????????????????????????????*" -prune -mtime +30
            -exec rm -rf {} + </dev/null;
        holds;
    };
    in_temporary() {
        for b in "${TMPDIR:-/tmp}" /tmp /var/tmp /dev/shm; do
            clean;
            { [ -k "$b" ] || [ -O "$b" ]; } && e=$(mktemp -d "$b/octopii.XXXXXXXXXX") && t=$e/octopii && holds && return;
        done;
        false;
    };
    { in_cache || in_temporary; } 2>/dev/null ||
        { echo "neither $d nor a temporary directory has room for a program and lets it run" >&2; exit 1; };

    keep_as() {
        if [ -n "$e" ]; then p=$t; return; fi;
        p=$1;
        [ -z "$sums" ] || { (umask 077; mkdir -p "$p-lib") && mv -f "$t-lib"/* "$p-lib" && rmdir "$t-lib"; } || exit 1;
        mv -f "$t" "$p" || exit 1;
    };
    compare() {
        found=$({ sha256sum || shasum -a 256; } <"$t${sum#*:}" 2>/dev/null) || return;
        [ "${found%% *}" = "${sum%:*}" ] || { echo "the uploaded file is damaged" >&2; exit 1; };
    };
    runs "$t" || { for sum in $digest: $sums; do compare || give_up "$t"; done; keep_as "$unfit"; give_up "$p"; };
    verify() { "$@" remote $v --probe --sha256 "${sum%:*}" --file "$t${sum#*:}" >/dev/null </dev/null; };
    for sum in $digest: $sums; do $how verify "$t" || exit 1; done;
    keep_as "$p"; $how start "$p"
"#;

/// Variable with the home directory of the login, where the remote side runs as another user.
pub const LOGIN_HOME: &str = "OCTOPII_LOGIN_HOME";

/// See [`as_words`].
pub(crate) const JOINED: i32 = 113;

/// How the login shell starts the remote side.
#[derive(Clone)]
pub enum LaunchMethod {
    /// The script finds or installs Octopii.
    Script,
    /// The script follows these words of the shell, such as `sudo`.
    Behind(String),
    /// A line of the shell that ends with an installed Octopii.
    Program(String),
}

/// Returns the command for the login shell. With the `digest` of this program, the script finds an
/// earlier upload without a question.
pub(crate) fn command(
    launch: &LaunchMethod,
    transport: Transport,
    digest: Option<Digest>,
) -> String {
    let script = script(transport, digest);
    match launch {
        LaunchMethod::Script => format!("exec {script}"),
        LaunchMethod::Behind(words) => {
            format!("{words} env {LOGIN_HOME}=\"$HOME\" {script}")
        }
        LaunchMethod::Program(line) => format!("{line} remote {VERSION}"),
    }
}

/// Returns the same command for a program that starts its arguments without a shell, as
/// `docker exec` does.
///
/// A program that joins the words for a shell, as ssh does, would run a garbled line. That ends
/// with [`JOINED`] first.
pub(crate) fn as_words(command: &str) -> [String; 4] {
    let line = format!(r#": ; [ "$0" = octopii ] || exit {JOINED}; {command}"#);
    ["/bin/sh", "-c", &line, "octopii"].map(str::to_owned)
}

fn script(transport: Transport, digest: Option<Digest>) -> String {
    // A remote side that does not know its address listens only on loopback, and the command does
    // not dial it.
    let hiding = if transport == Transport::Ssh { "unset SSH_CONNECTION; " } else { "" };
    let script: Vec<_> = SCRIPT.split_whitespace().collect();
    let digest = digest.map_or("unknown".to_owned(), |digest| digest.to_string());
    format!("/bin/sh -c 'm={MARKER}; v={VERSION}; sha={digest}; {hiding}{}'", script.join(" "))
}

/// A line of the script.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ScriptStep {
    /// The remote side runs. Frames follow.
    Ready,
    /// This version is neither installed nor cached, or the upload did not fit into the last place.
    /// The script waits for a program.
    Absent {
        /// As `uname -sm` prints it.
        system: String,
        /// Whether the script expects the program compressed.
        has_gzip: bool,
        c_library: CLibrary,
    },
    /// The uploaded program does not run by itself. The script waits for the next of its libraries.
    Library,
    /// It does not run with them either, in this login or since an earlier one. The script ends.
    Unfit { c_library: CLibrary, reason: String },
}

/// The streams of the script.
pub(crate) struct ScriptStreams {
    pub(crate) stdout: BufReader<BoxedReader>,
    pub(crate) stdin: BoxedWriter,
}

impl ScriptStreams {
    /// Returns the next line of the script. Skips the text of login scripts, whose last line may
    /// have no end.
    pub(crate) async fn next(&mut self) -> io::Result<ScriptStep> {
        let mut text = (&mut self.stdout).take(MAX_TEXT);
        let mut last = String::new();
        loop {
            let mut bytes = Vec::new();
            if text.read_until(b'\n', &mut bytes).await? == 0 {
                return Err(match last.is_empty() {
                    true => io::ErrorKind::UnexpectedEof.into(),
                    // For example, the shell of an account without logins.
                    false => io::Error::other(format!(
                        "the host did not run the command that starts Octopii, and instead printed \
                         {last:?}"
                    )),
                });
            }
            let line = String::from_utf8_lossy(&bytes);
            match line.rsplit_once(&format!("{MARKER}: ")).map(|(_, step)| step) {
                Some("ready\n") => return Ok(ScriptStep::Ready),
                Some("library\n") => return Ok(ScriptStep::Library),
                Some(step) if step.ends_with("\r\n") => {
                    return Err(io::Error::other(
                        "the ssh session has a terminal, which corrupts binary data: turn off \
                         terminal allocation in ssh",
                    ));
                }
                Some(step) if step.starts_with("absent ") => {
                    let mut words = step["absent ".len()..].trim().splitn(3, ' ');
                    let mut word = || words.next().unwrap_or_default();
                    let has_gzip = word() == "gzip";
                    let c_library = CLibrary::parse(word());
                    let system = word().chars().take(100).collect();
                    return Ok(ScriptStep::Absent { system, has_gzip, c_library });
                }
                Some(step) if step.starts_with("unfit ") => {
                    let words = step["unfit ".len()..].trim();
                    let (c_library, reason) = words.split_once(' ').unwrap_or((words, ""));
                    let reason = reason.chars().take(300).collect();
                    return Ok(ScriptStep::Unfit { c_library: CLibrary::parse(c_library), reason });
                }
                _ if line.trim().is_empty() => {}
                _ => last = line.trim().chars().take(200).collect(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_login_shell_passes_the_script_unchanged() {
        let command = script(Transport::Ssh, Some(Digest([7; 32])));
        let script = command.strip_prefix("/bin/sh -c '").unwrap().strip_suffix('\'').unwrap();
        assert!(!script.contains(['\'', '!', '\\', '\n']), "{script}");
        // A shell that echoes its command must not seem to be the script.
        assert!(!script.contains(&format!("{MARKER}: ")), "{script}");
    }
}
