//! Lists names on a host for the Tab key. That needs only a shell there, so nothing is uploaded.

use std::ffi::OsString;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use octopii::identity::state_dir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::event::EventCallback;
use crate::machine::login::{
    LoginCommand, LoginOptions, LoginProgram, LoginStreams, QuestionRoute,
};
use crate::machine::ssh::{SshCommand, is_openssh};
use crate::paths::address::HostPath;
use crate::protocol::message::MARKER;

/// The user's shell is blocked meanwhile. This limit permits a login over a satellite.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after a failed login in which Tab opens no connection to that host. sshd shuts a client out
/// after a few failures in a row, and people press the key again if nothing happens.
const PAUSE: Duration = Duration::from_secs(60);

/// File in the state directory that names the host of the latest failed login.
const FAILURE_FILE: &str = "failed-completion";

/// Maximum length of the answer, in bytes.
const MAX_ANSWER: u64 = 4 << 20;

/// Prints the rest of each path that begins with `$p`. The marker ends the text of login scripts.
const SCRIPT: &str = r#"
    case $p in "~/"*) p=$HOME${p#?};; esac
    printf '\000%s\000' "$marker"
    for path in "$p"*; do
        if [ -d "$path" ]; then printf '%s/\000' "${path#"$p"}"
        elif [ -e "$path" ] || [ -L "$path" ]; then printf '%s\000' "${path#"$p"}"
        fi
    done
    exit
"#;

/// Returns the texts that complete the `typed` path on its host. That of a directory ends with a
/// slash. The texts are the host's, so the caller must quote them.
///
/// Logs in with `program`, and lets ssh ask no question.
pub async fn complete_path(program: OsString, typed: &HostPath) -> io::Result<Vec<String>> {
    let login = typed.login();
    let mut line = program;
    let is_paused = has_failed_recently(&login);
    if is_paused && is_openssh(&line) {
        // A shared connection still works.
        line.push(" -oProxyCommand=false");
    }

    let program = SshCommand::new(LoginOptions { line, may_forward: false, connect_timeout: None });
    let silent: EventCallback = Arc::new(|_| {});
    let command = LoginCommand {
        login: &login,
        words: &["/bin/sh".to_owned()],
        questions: QuestionRoute::Refused,
        settings: &program.settings(&login).unwrap_or_default(),
        events: &silent,
    };
    let LoginStreams { mut stdin, stdout, process: _process } = program.start(command)?;

    // On standard input, the path does not pass the login shell.
    let path = typed.path.to_string_lossy().replace('\'', r"'\''");
    let mut answer = Vec::new();
    let asking = async {
        stdin.write_all(format!("marker={MARKER}; p='{path}'{SCRIPT}").as_bytes()).await?;
        drop(stdin);
        stdout.take(MAX_ANSWER).read_to_end(&mut answer).await
    };
    let answered = timeout(LIST_TIMEOUT, asking).await;
    if answer.is_empty() && !is_paused {
        write_failure(&login)?;
    }
    if answered?? as u64 == MAX_ANSWER {
        // The shell would complete to the common beginning of only some names.
        return Err(io::Error::other("too many names match"));
    }

    let mut fields = answer.split(|byte| *byte == 0);
    let _unfinished = fields.next_back();
    let rests = fields.skip_while(|field| *field != MARKER.as_bytes()).skip(1);
    Ok(rests.filter_map(|rest| String::from_utf8(rest.to_vec()).ok()).collect())
}

fn failure_file() -> io::Result<PathBuf> {
    Ok(state_dir().map_err(io::Error::other)?.join(FAILURE_FILE))
}

fn write_failure(login: &str) -> io::Result<()> {
    let file = failure_file()?;
    if let Some(dir) = file.parent() {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    std::fs::write(file, login)
}

fn has_failed_recently(login: &str) -> bool {
    let Ok(file) = failure_file() else { return false };
    let written = file.metadata().and_then(|status| status.modified());
    let is_recent = written.is_ok_and(|time| time.elapsed().is_ok_and(|age| age < PAUSE));
    is_recent && std::fs::read_to_string(file).is_ok_and(|failed| failed == login)
}
