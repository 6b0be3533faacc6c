//! Tells from the words before the cursor what the next one can be.

use std::ffi::OsString;

use clap::{Arg, Command, CommandFactory};
use octopii_ssh::internal::HostPath;

use crate::args::Args;

/// What the word at the cursor can become.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CompletionKind {
    /// A command, an option, its value, or a local path.
    NoHost,
    Host,
    HostOrLocalPath,
    RemotePath(HostPath),
    /// The value of `--from`, which has no colon.
    SourceHost,
    PathOnSourceHost(HostPath),
}

#[derive(Default)]
pub(super) struct CursorPosition {
    /// `None` unless the command takes `host:path`.
    command: Option<CopyCommand>,
    pub(super) has_operand: bool,
    /// The long name of an option that still lacks its value.
    open_option: Option<String>,
    rsh: Option<String>,
    source_host: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CopyCommand {
    Send,
    GetOrLs,
    Rsync,
}

impl CursorPosition {
    /// The first of the `words` is the program.
    pub(super) fn after(words: &[String]) -> Self {
        let mut words = words.iter().skip(1).skip_while(|word| word.starts_with('-'));
        let (command, with_same_options) = match words.next().map(String::as_str) {
            Some("send") => (CopyCommand::Send, "send"),
            Some("get" | "ls") => (CopyCommand::GetOrLs, "get"),
            // clap does not know these options, and those that matter here are the same.
            Some("rsync") => (CopyCommand::Rsync, "get"),
            _ => return Self::default(),
        };
        let all = Args::command();
        let definition = all.find_subcommand(with_same_options).expect("the command exists");

        let mut position = Self { command: Some(command), ..Self::default() };
        for word in words {
            if let Some(option) = position.open_option.take() {
                position.set(&option, word);
            } else if let Some((option, value)) = option_with_value(definition, word) {
                match value {
                    Some(value) => position.set(option, value),
                    None => position.open_option = Some(option.to_owned()),
                }
            } else if !word.starts_with('-') {
                position.has_operand = true;
            }
        }
        position
    }

    fn set(&mut self, option: &str, value: &str) {
        match option {
            "rsh" => self.rsh = Some(value.to_owned()),
            "from" => self.source_host = Some(value.to_owned()),
            _ => {}
        }
    }

    /// `typed` is the beginning of the word at the cursor.
    pub(super) fn expects(&self, typed: &str) -> CompletionKind {
        let Some(command) = self.command else { return CompletionKind::NoHost };
        if self.open_option.as_deref() == Some("from") {
            return CompletionKind::SourceHost;
        }
        if self.open_option.is_some() || typed.starts_with('-') {
            return CompletionKind::NoHost;
        }

        let is_first_source = command == CopyCommand::Send && !self.has_operand;
        if !is_first_source && let Some(remote) = parse_beginning(typed) {
            let is_local_file = command == CopyCommand::Send && begins_local_name(typed);
            return if is_local_file {
                CompletionKind::NoHost
            } else {
                CompletionKind::RemotePath(remote)
            };
        }
        if let Some(host) = &self.source_host {
            let source = parse_beginning(&format!("{}:{typed}", host.trim_end_matches(':')));
            return source.map_or(CompletionKind::NoHost, CompletionKind::PathOnSourceHost);
        }

        match command {
            _ if is_first_source => CompletionKind::NoHost,
            CopyCommand::GetOrLs if !self.has_operand => CompletionKind::Host,
            _ => CompletionKind::HostOrLocalPath,
        }
    }

    /// Returns the command that logs in. Returns `None` if the line has one that is more than a
    /// program with arguments, because the user has not yet decided to run that line.
    pub(super) fn login_program(&self) -> Option<OsString> {
        if let Some(typed) = &self.rsh {
            let is_plain = !typed.contains(['`', '(', ';', '&', '|', '<', '>', '\n']);
            return is_plain.then(|| typed.into());
        }
        let variables: &[_] = match self.command {
            Some(CopyCommand::Rsync) => &["RSYNC_RSH", "OCTOPII_SSH"],
            _ => &["OCTOPII_SSH"],
        };
        let set = variables.iter().filter_map(std::env::var_os).find(|line| !line.is_empty());
        Some(set.unwrap_or("ssh".into()))
    }
}

/// If `word` has an option that needs a value, returns its long name, and the value in that word.
fn option_with_value<'a>(
    command: &'a Command,
    word: &'a str,
) -> Option<(&'a str, Option<&'a str>)> {
    let needs_value = |arg: &&Arg| arg.get_action().takes_values() && !arg.is_require_equals_set();
    let mut options = command.get_arguments().filter(needs_value);

    if let Some(long) = word.strip_prefix("--") {
        let (name, value) =
            long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)));
        return options.any(|option| option.get_long() == Some(name)).then_some((name, value));
    }
    let letters = word.strip_prefix('-')?;
    options.find_map(|option| {
        let (_, value) = letters.split_once(option.get_short()?)?;
        Some((option.get_long()?, (!value.is_empty()).then_some(value)))
    })
}

/// Parses the beginning of `host:path`. `web1:20` can become `web1:2024-backup`.
fn parse_beginning(typed: &str) -> Option<HostPath> {
    let longer = HostPath::parse(format!("{typed}x").as_ref()).ok()??;
    let path = longer.path.to_str()?.strip_suffix('x')?.into();
    Some(HostPath { path, ..longer })
}

/// `send` prefers a local file such as `dump-12:30` to a host.
fn begins_local_name(typed: &str) -> bool {
    let first_name = typed.split('/').next().unwrap_or(typed);
    let mut entries = std::fs::read_dir(".").into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name().as_encoded_bytes().starts_with(first_name.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::completion::syntax::TypedLine;

    #[test]
    fn word_depends_on_command_and_options() {
        let on_web1 = |path: &str| HostPath { user: None, host: "web1".into(), path: path.into() };
        for (typed, expected) in [
            ("send ", CompletionKind::NoHost),
            ("send --exclude x --compress we", CompletionKind::NoHost),
            ("send -z site we", CompletionKind::HostOrLocalPath),
            ("send site --identity web1:", CompletionKind::NoHost),
            ("send --from we", CompletionKind::SourceHost),
            ("send --from=web1 lo", CompletionKind::PathOnSourceHost(on_web1("lo"))),
            ("--json get -ae 'ssh -p 2' ", CompletionKind::Host),
            ("ls web1:20", CompletionKind::RemotePath(on_web1("20"))),
            ("rsync -a ./web1:x", CompletionKind::HostOrLocalPath),
            ("kv get web1:", CompletionKind::NoHost),
        ] {
            let line = TypedLine::parse(&format!("octopii {typed}"));
            assert_eq!(
                CursorPosition::after(&line.words).expects(&line.current),
                expected,
                "{typed}"
            );
        }
    }

    #[test]
    fn only_a_plain_login_command_runs() {
        let program = |line| CursorPosition::after(&TypedLine::parse(line).words).login_program();
        assert_eq!(program("octopii rsync -ave 'ssh -p 2' "), Some("ssh -p 2".into()));
        assert_eq!(program(r#"octopii get --rsh="ssh $(reboot)" "#), None);
    }
}
