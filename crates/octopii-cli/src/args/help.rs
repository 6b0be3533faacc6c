//! The layout of the help: commands in groups, examples at the end, and one screen for `send -h`
//! and `get -h`.
//!
//! The texts of commands and options are the doc comments of the arguments. The examples are in
//! `examples.txt`.

use std::fmt::Write;

use clap::builder::StyledStr;
use clap::{Arg, ArgAction, Command, CommandFactory};

use super::Args;

/// Sections that begin with a command in brackets, and end at an empty line.
const EXAMPLES: &str = include_str!("examples.txt");

/// Longer lines are hard to read, also on a wide terminal.
const MAX_WIDTH: usize = 100;

/// A heading with its commands.
type CommandGroup = (&'static str, &'static [&'static str]);

const GROUPS: [CommandGroup; 4] = [
    ("Copy files", &["send", "get", "ls", "rsync", "recv", "share"]),
    ("Use a cluster or a service", &["release", "kv", "call"]),
    ("Run a cluster", &["up", "node", "cluster", "token", "http-token", "wal"]),
    ("Learn more", &["demo", "completions", "help"]),
];

const CLUSTER_GROUPS: [CommandGroup; 4] = [
    ("Members", &["status", "add", "promote", "remove", "replace", "move", "transfer-leader"]),
    ("Backups and recovery", &["backup", "restore", "recover"]),
    (
        "Certificates",
        &["init", "issue", "issued", "rotate", "revoke", "revoked", "replace-authority"],
    ),
    ("Learn more", &["help"]),
];

/// The options that `send -h` and `get -h` show, each in one line.
const EVERYDAY_OPTIONS: [(&str, &str); 8] = [
    ("archive", "Also preserve symlinks, owners and attributes"),
    ("delete", "Delete files in the copy that are not in the source"),
    ("exclude", "Leave out paths that match, as in .gitignore"),
    ("as", "Give the copy another name"),
    ("watch", "Keep transferring changes until Ctrl-C"),
    ("dry-run", "Only list what would change"),
    ("verbose", "List what changes"),
    ("rsh", "ssh command, e.g. 'ssh -p 2222 -i KEY'"),
];

const EXIT_CODES_AND_VARIABLES: &str = "\
Exit codes:
  0    success
  1    failure
  2    wrong usage
  3    unknown outcome (a change may have been made)
  4    no node could be reached
  5    the key or the release does not exist
  6    a condition, such as --if-revision, was not met
  7    --exit-code has found a copy that differs
  130  interrupted

Environment variables (for those of a node, see `octopii node --help`):
  OCTOPII_NODES      nodes to contact, for client commands (--node)
  OCTOPII_TRANSPORT  auto, udp or tcp, for outgoing connections (--transport)
  OCTOPII_IDENTITY   certificate and key file (--identity); nodes ignore it
  OCTOPII_EXTERNAL_IDENTITY_*
                     certificate from your company's CA, instead of --identity
  OCTOPII_TICKET     ticket for `send` and `recv`; keeps it out of `ps` output
  OCTOPII_SSH        ssh command to use (-e)
  OCTOPII_DATA_PORT  UDP port for the data on an ssh host (--data-port)
  OCTOPII_PROGRAMS   directory of binaries for ssh hosts with other CPU types
  OCTOPII_STATE_DIR  directory with the CA that your local nodes share
  OCTOPII_LOG        log level for standard error, such as debug";

/// Returns the commands with their whole help. It parses as [`Args::command`] does, but takes
/// longer to build.
pub(crate) fn command() -> Command {
    let root = Args::command().max_term_width(MAX_WIDTH);
    let root = root.mut_subcommands(|command| add_examples(command, ""));
    let root = root.mut_subcommand("cluster", |cluster| group_commands(cluster, &CLUSTER_GROUPS));
    // `rsync` refuses this global option. clap passes it on only to commands without their own.
    let json = Arg::new("json").long("json").action(ArgAction::SetTrue).hide(true);
    let root = root.mut_subcommands(|command| match command.get_name() {
        "rsync" => command.arg(json.clone()),
        _ => command,
    });
    let examples = examples("octopii").unwrap_or_default();
    let root = root
        .after_long_help(format!("{EXIT_CODES_AND_VARIABLES}\n\n{examples}"))
        .after_help(examples);
    group_commands(root, &GROUPS)
}

/// Like [`command`], but `send` and `get` show only their everyday options.
pub(super) fn brief() -> Command {
    let send = "octopii send [OPTIONS] <PATH>... <[USER@]HOST:DIR>...\n       octopii send [OPTIONS] <PATH>...";
    let get = "octopii get [OPTIONS] <[USER@]HOST:PATH>... [DEST]";
    command()
        .mut_subcommand("send", |command| shorten(command, send))
        .mut_subcommand("get", |command| shorten(command, get))
}

/// Returns the help of a command that has a parser of its own: `text` and its examples, wrapped to
/// the terminal.
pub(crate) fn of_own_parser(name: &str, text: &str) -> String {
    let text = format!("{text}\n{}", examples(name).unwrap_or_default());
    let command = Command::new("octopii").max_term_width(MAX_WIDTH);
    command.about(text).help_template("{about}").render_help().to_string()
}

/// Returns the examples of a command such as `kv put`, with their heading.
fn examples(name: &str) -> Option<String> {
    let (_, rest) = EXAMPLES.split_once(&format!("[{name}]\n"))?;
    let lines = rest.lines().take_while(|line| !line.is_empty());
    Some(lines.fold("Examples:".to_owned(), |text, line| format!("{text}\n  {line}")))
}

/// Ends the help of `command` and of its subcommands with their examples. `parent` is empty, or
/// ends with a space.
fn add_examples(command: Command, parent: &str) -> Command {
    let name = format!("{parent}{}", command.get_name());
    let notes = command.get_after_help().map(|notes| format!("{notes}\n\n")).unwrap_or_default();
    let command = match examples(&name) {
        Some(examples) => command.after_help(notes + &examples),
        None => command,
    };
    command.mut_subcommands(|inner| add_examples(inner, &format!("{name} ")))
}

/// Lists the subcommands under the headings of `groups`. clap itself has only one heading for them.
fn group_commands(command: Command, groups: &[CommandGroup]) -> Command {
    let heading = *command.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in groups {
        let list = list_commands(&command, names);
        write!(template, "\n{heading}{title}:{heading:#}\n{}", list.ansi())
            .expect("a string takes any text");
    }
    command.help_template(format!(
        "{template}\n{heading}Options:{heading:#}\n{{options}}{{after-help}}"
    ))
}

/// Lets clap align and wrap the subcommands of `parent` with these `names`.
fn list_commands(parent: &Command, names: &[&'static str]) -> StyledStr {
    let mut list = Command::new("list").disable_help_subcommand(true).max_term_width(MAX_WIDTH);
    for &name in names {
        // clap adds its own command `help` only when it parses.
        let about = parent.find_subcommand(name).and_then(Command::get_about).cloned();
        let about = about.unwrap_or_else(|| "Print the options and examples of a command".into());
        list = list.subcommand(Command::new(name).about(about));
    }
    list.help_template("{subcommands}").render_help()
}

/// Hides all but the [`EVERYDAY_OPTIONS`] of a transfer.
fn shorten(command: Command, usage: &'static str) -> Command {
    let shorten_option = |arg: Arg| {
        let place = EVERYDAY_OPTIONS.iter().position(|(long, _)| arg.get_long() == Some(long));
        let Some(place) = place else { return arg.hide(true) };
        let arg = arg.help(EVERYDAY_OPTIONS[place].1).display_order(place);
        arg.help_heading("Everyday options (--help lists all)").hide_env(true)
    };
    // clap would add `--help` and the global `--json` later, where `mut_args` cannot hide them.
    let help = Arg::new("help").short('h').long("help").action(ArgAction::Help);
    let json = Arg::new("json").long("json").action(ArgAction::SetTrue);
    command
        .disable_help_flag(true)
        .args([help, json])
        .override_usage(usage)
        .mut_args(shorten_option)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns each visible command below `parent`, with its name as in `kv put`.
    fn all_commands(parent: &Command, prefix: &str) -> Vec<(String, Command)> {
        let mut found = Vec::new();
        for command in
            parent.get_subcommands().filter(|it| !it.is_hide_set() && it.get_name() != "help")
        {
            let name = format!("{prefix}{}", command.get_name());
            found.extend(all_commands(command, &format!("{name} ")));
            found.push((name, command.clone()));
        }
        found
    }

    /// Splits a line as a shell does, up to a comment, a pipe or a redirection.
    fn words(line: &str) -> Vec<&str> {
        let mut words = Vec::new();
        for (index, part) in line.split('\'').enumerate() {
            let is_quoted = index % 2 == 1;
            words.extend(if is_quoted { vec![part] } else { part.split_whitespace().collect() });
        }
        words.into_iter().take_while(|word| !["#", "|", ">"].contains(word)).collect()
    }

    #[test]
    fn each_command_ends_with_examples_of_itself() {
        for (name, command) in all_commands(&command(), "") {
            let examples = examples(&name).unwrap_or_else(|| panic!("examples.txt lacks [{name}]"));
            assert!(command.get_after_help().unwrap().to_string().ends_with(&examples), "{name}");
            for line in examples.replace("\\\n", "").lines().skip(1) {
                assert!(line.starts_with(&format!("  octopii {name}")), "{line}");
            }
        }
    }

    #[test]
    fn each_example_parses_and_fits_80_columns() {
        for line in EXAMPLES.lines().filter(|line| line.starts_with(['o', ' '])) {
            assert!(line.len() <= 78, "{line}");
        }
        let joined = EXAMPLES.replace("\\\n", "");
        for line in joined.lines().filter(|line| line.starts_with("octopii")) {
            let error = Args::command().try_get_matches_from(words(line)).err();
            assert!(error.as_ref().is_none_or(|error| !error.use_stderr()), "{line}: {error:?}");
        }
    }

    #[test]
    fn each_command_is_in_one_group() {
        let mut root = Args::command();
        root.build();
        for (parent, groups) in
            [(&root, GROUPS), (root.find_subcommand("cluster").unwrap(), CLUSTER_GROUPS)]
        {
            let visible = parent.get_subcommands().filter(|command| !command.is_hide_set());
            let mut visible: Vec<_> = visible.map(Command::get_name).collect();
            let mut grouped: Vec<_> =
                groups.iter().flat_map(|(_, names)| *names).copied().collect();
            visible.sort_unstable();
            grouped.sort_unstable();
            assert_eq!(grouped, visible);
        }
    }
}
