//! Tab completion.
//!
//! clap generates the part of each script for commands and options. Our part asks `octopii
//! tab-candidates` for hosts and remote paths, and leaves local paths to the shell.

mod hosts;
mod position;
mod syntax;

use std::ffi::OsString;
use std::io::{self, Read};
use std::process::Stdio;

use clap::{Command, CommandFactory};
use clap_complete::Shell;
use octopii_ssh::internal::{HostPath, complete_path};
use serde_json::json;

use self::position::{CompletionKind, CursorPosition};
use self::syntax::TypedLine;
use crate::args::Args;
use crate::exit::Failure;
use crate::output::Output;

const NAME: &str = "octopii";

/// Maximum length of a command line, in bytes.
const MAX_LINE: u64 = 1 << 20;

pub(crate) fn print_script(output: &Output, shell: Shell) {
    let generated = generate(shell);
    let script = match shell {
        Shell::Bash => {
            // That would split names at spaces, and put no slash after a directory.
            let generated = generated.replace(r#"$(compgen -f "${cur}")"#, "");
            wrap(&defer_parsing(&generated), include_str!("completion/wrapper.bash"))
        }
        Shell::Zsh => {
            // After two colons, zsh takes the first operand for the name of a command.
            let generated = generated.replace("'*::", "'*:").replace("'*:command", "'*::command");
            wrap(&generated, include_str!("completion/wrapper.zsh"))
        }
        Shell::Fish => generated + include_str!("completion/remote.fish"),
        _ => generated,
    };
    output.binary(script.as_bytes(), "", &json!({ "shell": shell.to_string(), "script": script }));
}

fn generate(shell: Shell) -> String {
    // The generators would offer hidden commands too.
    let all = Args::command();
    let mut visible = Command::new(NAME)
        .version(env!("OCTOPII_VERSION"))
        .args(all.get_arguments().cloned())
        .subcommands(all.get_subcommands().filter(|command| !command.is_hide_set()).cloned());
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut visible, NAME, &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// Quotes the body of the generated function. Each new bash would take 20 ms to parse it, and most
/// never complete this command.
fn defer_parsing(generated: &str) -> String {
    let parts = generated.strip_prefix("_octopii() {").and_then(|rest| rest.rsplit_once("\n}\n"));
    let (body, registration) = parts.expect("clap generates one function");
    let lines: Vec<_> = body.lines().map(str::trim_start).collect();
    let quoted = lines.join("\n").replace('\'', r"'\''");
    format!("_octopii() {{\n    eval '{quoted}'\n}}\n{registration}")
}

/// Renames the generated function, so that the `wrapper` can take its place and call it.
fn wrap(generated: &str, wrapper: &str) -> String {
    generated.replacen("_octopii() {", &format!("{wrapper}\n_octopii_generated() {{"), 1)
}

/// Reads a command line up to the cursor. Prints `remote` if its last word cannot be a local path,
/// and otherwise `local`. Then prints each candidate on a line.
///
/// zsh and fish get whole words, and quote them. bash gets the quoted text to append.
pub(crate) async fn print_candidates(output: Output, shell: Shell) -> Result<(), Failure> {
    let mut text = String::new();
    io::stdin().take(MAX_LINE).read_to_string(&mut text).map_err(Failure::failed)?;
    let line = TypedLine::parse(text.strip_suffix('\n').unwrap_or(&text));
    let position = CursorPosition::after(&line.words);

    let expected = position.expects(&line.current);
    let is_local = matches!(expected, CompletionKind::NoHost | CompletionKind::HostOrLocalPath);
    let mut endings = match expected {
        CompletionKind::NoHost => Vec::new(),
        CompletionKind::SourceHost => hosts::complete(&line.current, ""),
        CompletionKind::Host | CompletionKind::HostOrLocalPath => {
            hosts::complete(&line.current, ":")
        }
        CompletionKind::RemotePath(typed) => complete_remote(&position, &typed).await,
        CompletionKind::PathOnSourceHost(typed) => {
            let mut endings = complete_remote(&position, &typed).await;
            endings.retain(|ending| stays_a_source(&format!("{}{ending}", line.current)));
            if position.has_operand {
                endings.extend(hosts::complete(&line.current, ":"));
            }
            endings
        }
    };
    // They would end the line, or steer the terminal.
    endings.retain(|ending| !ending.contains(char::is_control));

    let mut lines = vec![if is_local { "local" } else { "remote" }.to_owned()];
    match shell {
        Shell::Bash => lines.extend(line.quote_endings(&endings)),
        _ => lines.extend(endings.iter().map(|ending| format!("{}{ending}", line.current))),
    }
    output.binary(lines.join("\n").as_bytes(), "\n", &json!({ "lines": lines }));
    Ok(())
}

/// Returns nothing after an error, because a message would garble the command line.
async fn complete_remote(position: &CursorPosition, typed: &HostPath) -> Vec<String> {
    let Some(program) = position.login_program() else { return Vec::new() };
    list_without_terminal(program, typed).await.unwrap_or_else(|e| {
        tracing::debug!("cannot list {typed}: {e}");
        Vec::new()
    })
}

/// Leaves the terminal first, so that no login program can ask a question.
async fn list_without_terminal(program: OsString, typed: &HostPath) -> io::Result<Vec<String>> {
    // Ctrl-C then reaches only this child, which stays behind. It also ends with its input.
    let mut sentinel =
        tokio::process::Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
    let _input = sentinel.stdin.take();
    if let Err(e) = rustix::process::setsid() {
        tracing::debug!("cannot leave the terminal: {e}");
    }

    tokio::select! {
        endings = complete_path(program, typed) => endings,
        _ = sentinel.wait() => Err(io::ErrorKind::Interrupted.into()),
    }
}

/// Returns false for a name that `send --from` would take for an option or a destination.
fn stays_a_source(word: &str) -> bool {
    !word.starts_with('-') && HostPath::parse(word.as_ref()) == Ok(None)
}
