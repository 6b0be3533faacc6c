//! Generates `docs/reference/commands.md`.

#[path = "../../../../tests/manual/generated.rs"]
mod generated;

use clap::{Arg, Command, CommandFactory};

use super::{Args, help};

const INTRODUCTION: &str = "\
# Commands

This page lists every command with its options. `octopii COMMAND --help` prints the same texts.
Options that several commands have in common are listed only once, under
[shared options](#shared-options). [Times and sizes](configuration.md#values) look like `1h30m` and
`64MiB`. For output and exit codes in scripts, see [scripts.md](scripts.md).

A *host* is a machine that you reach over ssh. A *peer* is a running Octopii process that you reach
at its own port, such as `web1:4700`. A *ticket* is a temporary secret that connects `send` and
`recv` without ssh. [Terms](terms.md) explains the other words.

";

/// Heading of the shared options that have none in the help.
const COMMON: &str = "Common options";

/// An option or an argument. Commands share it if all of this is equal.
#[derive(Clone, PartialEq)]
struct DocumentedArg {
    heading: Option<String>,
    name: String,
    row: [String; 2],
}

#[test]
fn reference_page_is_current() {
    let mut root = help::command();
    root.build();
    let commands: Vec<_> =
        visible(&root).map(|command| (command, flags(command, Some(&root)))).collect();
    let owners = |flag: &DocumentedArg| -> Vec<_> {
        let owners =
            commands.iter().filter(|(_, flags)| flag.name.starts_with('-') && flags.contains(flag));
        owners.map(|(command, _)| format!("`{}`", command.get_name())).collect()
    };

    let overview: Vec<_> = visible(&root)
        .map(|command| [format!("[`{0}`](#octopii-{0})", command.get_name()), about(command)])
        .collect();
    let mut page = format!("{INTRODUCTION}{}", generated::table(["command", "purpose"], &overview));
    page += &format!("## All commands\n\n{}{}", tables(&flags(&root, None)), footer(&root));

    let mut all_shared = Vec::new();
    for (command, flags) in &commands {
        let (shared, own): (Vec<_>, Vec<_>) =
            flags.iter().cloned().partition(|flag| owners(flag).len() > 1);
        page += &section("##", command, &own, &shared);
        for inner in visible(command) {
            assert_eq!(visible(inner).count(), 0, "the page has only two levels of commands");
            page += &section("###", inner, &self::flags(inner, Some(command)), &[]);
        }
        all_shared.extend(shared);
    }

    page += "## Shared options\n\n";
    let all_shared = unique(all_shared);
    for heading in unique(all_shared.iter().map(|flag| &flag.heading)) {
        let flags: Vec<_> = all_shared.iter().filter(|flag| flag.heading == *heading).collect();
        page += &format!("### {}\n\n", heading.as_deref().unwrap_or(COMMON));
        let common =
            Some(unique(flags.iter().map(|flag| owners(flag)))).filter(|sets| sets.len() == 1);
        if let Some(sets) = &common {
            page += &format!("For {}.\n\n", sets[0].join(", "));
        }
        let users = |flag: &DocumentedArg| {
            if common.is_some() { String::new() } else { owners(flag).join(", ") }
        };
        let rows: Vec<_> = flags
            .iter()
            .map(|flag| [flag.row[0].clone(), flag.row[1].clone(), users(flag)])
            .collect();
        page += &generated::table(["option", "meaning", "commands"], &rows);
    }
    generated::check("commands.md", "the help in `crates/octopii-cli/src/args`", &page);
}

#[test]
fn transfers_group_their_options_and_every_usage_names_the_binary() {
    let mut root = Args::command();
    root.build();
    assert!(root.render_version().starts_with("octopii 0."));
    for command in visible(&root).flat_map(|command| visible(command).chain([command])) {
        assert!(
            command.clone().render_usage().to_string().starts_with("Usage: octopii "),
            "{}",
            command.get_name()
        );
    }
    for name in ["send", "get"] {
        let flags = flags(root.find_subcommand(name).unwrap(), Some(&root));
        let loose: Vec<_> =
            flags.iter().filter(|flag| flag.heading.is_none()).map(|flag| &flag.name).collect();
        assert!(loose.len() <= 5, "options of {name} need a heading: {loose:?}");
    }
}

fn section(
    level: &str,
    command: &Command,
    own: &[DocumentedArg],
    shared: &[DocumentedArg],
) -> String {
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<_> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    let name = command.get_bin_name().unwrap();
    let about = about(command);
    let mut text = format!(
        "{level} {name}\n\n{about}\n\n```text\n{}\n```\n\n{}",
        usage.join("\n"),
        tables(own)
    );
    let links = unique(shared.iter().map(|flag| {
        let anchor = flag.heading.as_deref().unwrap_or(COMMON).to_lowercase().replace(' ', "-");
        format!(
            "[{}](#{anchor})",
            flag.heading.clone().unwrap_or_else(|| format!("`{}`", flag.name))
        )
    }));
    if !links.is_empty() {
        text += &format!("Shared options: {}.\n\n", links.join(", "));
    }
    text + &footer(command)
}

/// Formats one table for each heading of the help.
fn tables(flags: &[DocumentedArg]) -> String {
    let mut headings = unique(flags.iter().map(|flag| flag.heading.as_deref()));
    headings.sort_by_key(Option::is_some);
    let table = |heading: Option<&str>| {
        let flags = flags.iter().filter(|flag| flag.heading.as_deref() == heading);
        let rows: Vec<_> = flags.map(|flag| flag.row.clone()).collect();
        generated::table([&heading.unwrap_or("argument").to_lowercase(), "meaning"], &rows)
    };
    headings.into_iter().map(table).collect()
}

fn visible(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|inner| !inner.is_hide_set() && inner.get_name() != "help")
}

/// Returns the documented arguments, without those that the command inherits.
fn flags(command: &Command, parent: Option<&Command>) -> Vec<DocumentedArg> {
    let is_inherited = |arg: &Arg| {
        let mut inherited = parent.into_iter().flat_map(Command::get_arguments);
        inherited.any(|outer| {
            outer.get_id() == arg.get_id() && (outer.is_global_set() || outer.get_id() == "help")
        })
    };
    let arguments = command.get_arguments().filter(|arg| !arg.is_hide_set() && !is_inherited(arg));
    arguments.filter_map(flag).collect()
}

fn flag(arg: &Arg) -> Option<DocumentedArg> {
    let mut meaning = sentence(&arg.get_help()?.to_string());
    if arg.get_action().takes_values() {
        let values: Vec<_> =
            arg.get_possible_values().iter().map(|it| format!("`{}`", it.get_name())).collect();
        if !values.is_empty() {
            meaning += &format!(" Values: {}.", values.join(", "));
        }
        if let [default] = arg.get_default_values()
            && !default.is_empty()
        {
            meaning += &format!(" Default: `{}`.", default.display());
        }
    }
    if let Some(variable) = arg.get_env() {
        meaning += &format!(" Variable: `{}`.", variable.display());
    }
    let short = arg.get_short().map_or(String::new(), |short| format!("`-{short}`, "));
    let form = arg.to_string().replace(['<', '>'], "");
    let form = if arg.is_positional() { form.as_str() } else { form.trim_end_matches("...") };
    Some(DocumentedArg {
        heading: arg.get_help_heading().map(str::to_owned),
        name: arg.get_long().map_or_else(|| form.to_owned(), |long| format!("--{long}")),
        row: [format!("{short}`{form}`"), meaning],
    })
}

fn about(command: &Command) -> String {
    sentence(&command.get_about().unwrap().to_string())
}

fn footer(command: &Command) -> String {
    let text = command.get_after_long_help().or(command.get_after_help());
    text.map_or(String::new(), |text| format!("```text\n{text}\n```\n\n"))
}

/// Turns a text of the help into Markdown.
fn sentence(help: &str) -> String {
    let word = |word: &str| match word.trim_end_matches([',', '.', ';', ':', ')']) {
        flag if flag.starts_with("--") && flag.len() > 2 => {
            format!("`{flag}`{}", &word[flag.len()..])
        }
        _ => word.replace('*', "\\*").replace('<', "\\<"),
    };
    let prose = |text: &str| text.split(' ').map(word).collect::<Vec<_>>().join(" ");
    // An indented line is a row of a list: a form of the argument, at least two spaces, and its
    // meaning.
    let line = |line: &str| match line.strip_prefix("  ").and_then(|row| row.split_once("  ")) {
        Some((form, meaning)) => format!("`{form}`: {}", meaning.trim_start()),
        None => line.to_owned(),
    };
    let help = help.lines().map(line).collect::<Vec<_>>().join("\n");
    let help = match help.strip_suffix(']').and_then(|help| help.split_once(" [default")) {
        Some((text, default)) => format!("{text}. Default{default}"),
        None => help,
    };
    let parts = help
        .split('`')
        .enumerate()
        .map(|(at, part)| if at % 2 == 0 { prose(part) } else { part.to_owned() });
    format!("{}.", parts.collect::<Vec<_>>().join("`")).replace('\n', "<br>")
}

/// Removes repetitions, and keeps the order.
fn unique<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut kept = Vec::new();
    for item in items {
        if !kept.contains(&item) {
            kept.push(item);
        }
    }
    kept
}
