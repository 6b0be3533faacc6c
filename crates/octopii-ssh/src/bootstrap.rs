//! The script that finds or installs Octopii on a host, and this side of the dialogue with it.
//!
//! A constant script passes the login shell. Paths and keys follow in frames, so no shell needs
//! quoting. Only `octopii rsync` lets `/bin/sh` on the host expand a path, with everything but its
//! wildcards quoted.

use std::io::{self, Read};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{ChildStdin, ChildStdout};
use tokio::time::timeout;

use super::binary::{Measured, open_own_binary};
use super::message::{MARKER, Task};
use super::transport::Transport;

/// Maximum number of bytes that login scripts can print before a line of the script.
const MAX_TEXT: u64 = 1 << 20;

/// Time limit for each piece of an upload.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// It passes the login shell inside single quotes. For csh and fish, it must therefore contain no
/// `'`, `!` or backslash, and become one line. It contains nothing that the user has typed.
///
/// `holds` tries a place with a tiny program, which detects `noexec`, and then with the upload.
/// Unlike `df`, that also detects quotas. If the upload does not fit, it discards the rest, and the
/// next place asks for it again. In a directory of others without the sticky bit, they could
/// exchange the program.
const SCRIPT: &str = r#"
    fits() { [ "$("$1" remote $v --probe 2>/dev/null </dev/null)" = "$m $v" ]; };
    for p in octopii "$HOME/.cargo/bin/octopii" "$HOME/.local/bin/octopii"; do
        fits "$p" && exec "$p" remote $v;
    done;
    echo "$m: which";
    read sha size || exit 1;
    d=${XDG_CACHE_HOME:-$HOME/.cache}/octopii; p=$d/$sha; t=$p.$$;
    [ -O "$d" ] && [ -O "$p" ] && fits "$p" && exec "$p" remote $v;
    echo "$m: absent $(uname -sm)";
    read upload || exit 1;
    e=; a=; clean() { rm -f "$t"; [ -z "$e" ] || rmdir "$e"; e=; }; trap clean EXIT; trap exit HUP TERM PIPE;
    holds() {
        echo exit >"$t" && chmod 700 "$t" && "$t" </dev/null || return;
        [ -z "$a" ] || { echo "$m: absent $(uname -sm)"; read upload || exit 1; }; a=1;
        head -c "$size" | { cat >"$t" || { cat >/dev/null; false; }; } && [ $(wc -c <"$t") = "$size" ];
    };
    in_cache() {
        (umask 077; mkdir -p "$d") && [ -O "$d" ] && chmod 700 "$d" || return;
        find "$d" -type f -name "????????????????????????????????????????????????????????????????*" -mtime +30
            -exec rm -f {} + </dev/null;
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
    "$t" remote $v --probe --sha256 "$sha" >/dev/null </dev/null || exit 1;
    [ -z "$e" ] || exec "$t" remote $v --unlink "$t";
    mv -f "$t" "$p" && exec "$p" remote $v
"#;

/// Variable with the home directory of the login, where the remote side runs as another user.
pub const LOGIN_HOME: &str = "OCTOPII_LOGIN_HOME";

/// See [`as_words`].
pub(super) const JOINED: i32 = 113;

/// How the login shell starts the remote side.
#[derive(Clone)]
pub enum Launch {
    /// The script finds or installs Octopii.
    Script,
    /// The script follows these words of the shell, such as `sudo`.
    Behind(String),
    /// A line of the shell that ends with an installed Octopii.
    Program(String),
}

/// Returns the command for the login shell.
pub(super) fn command(launch: &Launch, task: Task, transport: Transport) -> String {
    let protocol = task.protocol();
    match launch {
        Launch::Script => format!("exec {}", script(transport, protocol)),
        Launch::Behind(words) => {
            format!("{words} env {LOGIN_HOME}=\"$HOME\" {}", script(transport, protocol))
        }
        Launch::Program(line) => format!("{line} remote {protocol}"),
    }
}

/// Returns the same command for a program that starts its arguments without a shell, as
/// `docker exec` does.
///
/// A program that joins the words for a shell, as ssh does, would run a garbled line. That ends
/// with [`JOINED`] first.
pub(super) fn as_words(command: &str) -> [String; 4] {
    let line = format!(r#": ; [ "$0" = octopii ] || exit {JOINED}; {command}"#);
    ["/bin/sh", "-c", &line, "octopii"].map(str::to_owned)
}

fn script(transport: Transport, protocol: u32) -> String {
    // A remote side that does not know its address listens only on loopback, and the command does
    // not dial it.
    let hiding = if transport == Transport::Ssh { "unset SSH_CONNECTION; " } else { "" };
    let script: Vec<_> = SCRIPT.split_whitespace().collect();
    format!("/bin/sh -c 'm={MARKER}; v={protocol}; {hiding}{}'", script.join(" "))
}

/// A line of the script.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The remote side runs. Frames follow.
    Ready,
    /// No suitable Octopii is installed. The script asks for the digest and the size of this one.
    Which,
    /// The binary is not in the cache either, or did not fit into the last place. The script waits
    /// for it on this system, as `uname -sm` prints it.
    Absent(String),
}

/// The streams of the script.
pub(super) struct Dialogue {
    pub(super) stdout: BufReader<ChildStdout>,
    pub(super) stdin: ChildStdin,
}

impl Dialogue {
    /// Returns the next line of the script. Skips the text of login scripts, whose last line may
    /// have no end.
    pub(super) async fn next(&mut self) -> io::Result<Step> {
        let mut text = (&mut self.stdout).take(MAX_TEXT);
        let mut last = String::new();
        loop {
            let mut bytes = Vec::new();
            if text.read_until(b'\n', &mut bytes).await? == 0 {
                return Err(match last.is_empty() {
                    true => io::ErrorKind::UnexpectedEof.into(),
                    // For example, the shell of an account without logins.
                    false => io::Error::other(format!(
                        "the host has not run the command, but printed {last:?}"
                    )),
                });
            }
            let line = String::from_utf8_lossy(&bytes);
            match line.rsplit_once(&format!("{MARKER}: ")).map(|(_, step)| step) {
                Some("ready\n") => return Ok(Step::Ready),
                Some("which\n") => return Ok(Step::Which),
                Some(step) if step.ends_with("\r\n") => {
                    return Err(io::Error::other(
                        "the login has a terminal, which alters data: turn it off",
                    ));
                }
                Some(step) if step.starts_with("absent ") => {
                    return Ok(Step::Absent(
                        step["absent ".len()..].trim().chars().take(100).collect(),
                    ));
                }
                _ if line.trim().is_empty() => {}
                _ => last = line.trim().chars().take(200).collect(),
            }
        }
    }

    /// Answers [`Step::Which`].
    pub(super) async fn name(&mut self, binary: Measured) -> io::Result<()> {
        self.stdin.write_all(format!("{} {}\n", binary.digest, binary.size).as_bytes()).await
    }

    /// Answers [`Step::Absent`].
    pub(super) async fn upload(&mut self) -> io::Result<()> {
        // The kernel has this file in memory, because it was hashed just now.
        let mut content = Read::chain(&b"upload\n"[..], open_own_binary()?);
        let mut piece = vec![0; 64 << 10];
        while let len @ 1.. = Read::read(&mut content, &mut piece)? {
            timeout(WRITE_TIMEOUT, self.stdin.write_all(&piece[..len])).await??;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_login_shell_passes_the_script_unchanged() {
        let command = script(Transport::Ssh, Task::plain_share().protocol());
        let script = command.strip_prefix("/bin/sh -c '").unwrap().strip_suffix('\'').unwrap();
        assert!(!script.contains(['\'', '!', '\\', '\n']), "{script}");
        // A shell that echoes its command must not seem to be the script.
        assert!(!script.contains(&format!("{MARKER}: ")), "{script}");
    }
}
