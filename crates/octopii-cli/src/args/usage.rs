//! Parsing of the command line, and usage errors.

use std::fmt;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, CommandFactory, FromArgMatches};

use super::{Args, guesses, habits, help};
use crate::exit::Failure;
use crate::output::command_line::TYPED;
use crate::output::{Output, escape_lines, log};

/// Parses the arguments of this process, or exits. Records the typed options for printed commands.
pub(crate) fn parse_or_exit() -> Args {
    // clap would blame an option that nobody has typed.
    let has_option =
        std::env::args_os().any(|arg| arg.as_encoded_bytes().starts_with(b"--identity"));
    let is_identity_empty = std::env::var_os("OCTOPII_IDENTITY").is_some_and(|it| it.is_empty());
    let explain = |error: clap::Error| {
        if error.kind() == ErrorKind::DisplayVersion {
            error.exit();
        }
        let is_blamed = error
            .get(ContextKind::InvalidArg)
            .is_some_and(|arg| arg.to_string().starts_with("--identity"));
        if is_blamed && is_identity_empty && !has_option {
            exit_with_usage_error("OCTOPII_IDENTITY is empty: set it to a file, or unset it");
        }
        without_help(error)
    };

    let mut command = Args::command();
    let matches = command.try_get_matches_from_mut(std::env::args_os()).unwrap_or_else(explain);
    TYPED.get_or_init(|| typed_options(&command, &matches));
    Args::from_arg_matches(&matches).unwrap_or_else(|e| exit(e))
}

/// Accepts a complete `send` or `get` with the `-h` of rsync, as in `-avh`. Otherwise exits with
/// `error`. The help in its place would exit with 0, and a script would take that for a copy.
fn without_help(error: clap::Error) -> ArgMatches {
    let asks_for_help = std::env::args_os().any(|arg| arg == "-h" || arg == "--help");
    let ignored = Arg::new("human-readable").short('h').action(ArgAction::Count);
    let ignore = |command: clap::Command| command.disable_help_flag(true).arg(ignored.clone());
    match Args::command()
        .mut_subcommand("send", ignore)
        .mut_subcommand("get", ignore)
        .try_get_matches()
    {
        // Its user may want the help, and must not get a transfer.
        Ok(_) if asks_for_help => exit_with_usage_error(
            "-h means --help here, so nothing was transferred: repeat the command without -h",
        ),
        Ok(matches) => matches,
        // The help also hides the errors behind the -h, such as an unknown option.
        Err(e) if error.kind() == ErrorKind::DisplayHelp && !asks_for_help && e.use_stderr() => {
            exit(e)
        }
        Err(_) => exit(error),
    }
}

/// Exits with a usage error, in the same way as clap.
pub(crate) fn exit_with_usage_error(message: impl fmt::Display) -> ! {
    exit(typed_command().error(ErrorKind::ValueValidation, message))
}

/// Returns the innermost command that the arguments of this process name, even if they are wrong.
fn typed_command() -> clap::Command {
    let lenient = Args::command().ignore_errors(true).disable_help_flag(true);
    let matches = lenient.try_get_matches().unwrap_or_default();
    let mut command = Args::command();
    command.build();
    innermost(&command, &matches).0.clone()
}

fn innermost<'a>(
    command: &'a clap::Command,
    matches: &'a ArgMatches,
) -> (&'a clap::Command, &'a ArgMatches) {
    if let Some((name, matches)) = matches.subcommand()
        && let Some(command) = command.find_subcommand(name)
    {
        return innermost(command, matches);
    }
    (command, matches)
}

/// Completes what the plain parser has to say: the help gets its layout, and an error gets the
/// usage of its command.
fn complete(mut error: clap::Error) -> clap::Error {
    if matches!(
        error.kind(),
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    ) {
        let is_brief = std::env::args_os().any(|arg| arg == "-h");
        let command = if is_brief { help::brief() } else { help::command() };
        return command.try_get_matches().err().unwrap_or(error);
    }
    let mut command = typed_command();
    if error.get(ContextKind::Usage).is_none() {
        error.insert(ContextKind::Usage, ContextValue::StyledStr(command.render_usage()));
    }
    let is_copy = matches!(command.get_bin_name(), Some("octopii send" | "octopii get"));
    let is_typo = error.get(ContextKind::SuggestedArg).is_some();
    if is_copy && error.kind() == ErrorKind::UnknownArgument && !is_typo {
        // clap would advise taking the option for a path.
        let tip = "`octopii rsync` has the options of rsync, such as -u, -b and --rsync-path='sudo rsync'";
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

fn exit(error: clap::Error) -> ! {
    let error = complete(error);
    if !error.use_stderr() {
        // The user asked for the help or the version.
        error.exit();
    }
    let mut text = error.render().to_string();
    if matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand)
        && let Some(suggestion) = habits::suggestion().or_else(|| guessed_command(&error))
    {
        // The tips of clap would lead elsewhere.
        text = format!("{}; {suggestion}\n", text.lines().next().unwrap_or_default());
    }
    if std::env::args_os().take_while(|arg| arg != "--").any(|arg| arg == "--json") {
        let cause = text
            .lines()
            .take_while(|line| !line.starts_with("Usage:") && !line.starts_with("For more"));
        let cause =
            cause.map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" ");
        // Without a command, the text is the help.
        let cause = cause.strip_prefix("error: ").unwrap_or("name a command; --help lists them");
        Output::new(true).failure(&Failure::usage(cause));
    } else {
        log::STDERR.push(escape_lines(&text).as_bytes());
    }
    log::STDERR.drain(log::LAST_WAIT);
    std::process::exit(error.exit_code())
}

fn guessed_command(error: &clap::Error) -> Option<String> {
    let unknown = error.get(ContextKind::InvalidSubcommand)?;
    guesses::suggestion(&format!("{} {unknown}", typed_command().get_bin_name()?))
}

/// Returns the options of the innermost command. They include the global ones.
fn typed_options(
    command: &clap::Command,
    matches: &ArgMatches,
) -> Vec<(String, Option<std::ffi::OsString>)> {
    let (command, matches) = innermost(command, matches);
    let mut typed = Vec::new();
    for id in matches
        .ids()
        .filter(|id| matches.value_source(id.as_str()) == Some(ValueSource::CommandLine))
    {
        let Some(arg) = command.get_arguments().find(|arg| arg.get_id() == id) else { continue };
        let Some(name) = arg.get_long() else { continue };
        for value in matches.get_raw(id.as_str()).into_iter().flatten() {
            typed
                .push((name.to_owned(), arg.get_action().takes_values().then(|| value.to_owned())));
        }
    }
    typed
}
