//! Lists names on a host for the Tab key. That needs only a shell there, so nothing is uploaded.
//!
//! After a failed login, Tab does not connect to that host or its jump host for a minute, because
//! sshd shuts a client out after a few failures.

mod pauses;

use std::ffi::OsString;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::event::EventCallback;
use crate::foreign_messages::{is_closed_connection, is_refused_login, is_unreached_host};
use crate::machine::login::{
    LoginCommand, LoginOptions, LoginProgram, LoginStreams, QuestionRoute, SshHostConfig,
};
use crate::machine::ssh::SshCommand;
use crate::paths::address::HostPath;
use crate::protocol::message::MARKER;

/// The user's shell is blocked meanwhile. This limit permits a login over a satellite.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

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
    let program =
        SshCommand::new(LoginOptions { line: program, may_forward: false, connect_timeout: None });
    let silent: EventCallback = Arc::new(|_| {});
    let settings =
        timeout(LIST_TIMEOUT, program.settings(&login, &silent)).await?.unwrap_or_default();
    let is_paused =
        pauses::is_paused(&login) || settings.proxy.as_deref().is_some_and(pauses::is_paused);
    if is_paused && !timeout(LIST_TIMEOUT, program.has_shared_connection(&login)).await? {
        return Err(io::Error::other("a login there has just failed"));
    }

    let command = LoginCommand {
        login: &login,
        words: &["/bin/sh".to_owned()],
        questions: QuestionRoute::Refused,
        may_share: true,
        settings: &settings,
        events: &silent,
    };
    let LoginStreams { mut stdin, stdout, process } = program.start(command)?;

    // On standard input, the path does not pass the login shell.
    let path = typed.path.to_string_lossy();
    let path = shlex::try_quote(&path).map_err(io::Error::other)?;
    let mut answer = Vec::new();
    let asking = async {
        stdin.write_all(format!("marker={MARKER}; p={path}{SCRIPT}").as_bytes()).await?;
        drop(stdin);
        stdout.take(MAX_ANSWER).read_to_end(&mut answer).await
    };
    let answered = timeout(LIST_TIMEOUT, asking).await;
    // The failures of other programs than OpenSSH are unknown.
    if answer.is_empty() && settings.host_name.is_some() {
        let messages = if answered.is_ok() { process.end().await.messages } else { String::new() };
        if let Some(server) = refusing_server(&login, &settings, &messages) {
            pauses::begin(server)?;
        }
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

/// Returns the host or the jump host that has probably seen a failed login.
fn refusing_server<'a>(
    login: &'a str,
    settings: &'a SshHostConfig,
    messages: &str,
) -> Option<&'a str> {
    if is_unreached_host(messages) {
        return None;
    }
    // After a failure at the jump host, the ssh for the host reports a closed connection.
    let has_passed_proxy = is_refused_login(messages) && !is_closed_connection(messages);
    Some(settings.proxy.as_deref().filter(|_| !has_passed_proxy).unwrap_or(login))
}
