//! `--include`, `--exclude` and their files. Their order matters, which derived arguments do not
//! keep.

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};

use super::parse;

/// Heading in the help.
pub(super) const SELECTION: &str = "Selecting files";

/// The options for patterns, in the order of the command line.
#[derive(Debug, Clone, Default)]
pub(crate) struct PatternArgs(pub(crate) Vec<PatternArg>);

/// One option, with its patterns as `text` or in a `file`.
#[derive(Debug, Clone)]
pub(crate) struct PatternArg {
    pub(crate) is_include: bool,
    pub(crate) text: String,
    pub(crate) file: Option<PathBuf>,
}

impl Args for PatternArgs {
    fn augment_args(command: Command) -> Command {
        let option =
            |id, long| Arg::new(id).long(long).action(ArgAction::Append).help_heading(SELECTION);
        let pattern = |id| option(id, id).value_name("PATTERN").value_parser(parse::pattern);
        let file =
            |id, long| option(id, long).value_name("FILE").value_parser(value_parser!(PathBuf));
        command.args([
            pattern("exclude").help(
                "Skip paths that match this .gitignore-style pattern, even if they are named on the command line. \
                 Excluded paths are neither sent nor deleted. You can repeat this option",
            ),
            pattern("include").help(
                "Include paths that match this pattern, even if a later --exclude matches them too. For example, \
                 `--include '*.jpg' --exclude '*'` selects only the .jpg files, in all directories",
            ),
            file("exclude_from", "exclude-from")
                .help("Read patterns for --exclude from a file (`-` for standard input), one per line; repeatable"),
            file("include_from", "include-from").help("Read patterns for --include from a file, like --exclude-from"),
        ])
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for PatternArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut typed = Vec::new();
        for (is_include, texts, files) in
            [(false, "exclude", "exclude_from"), (true, "include", "include_from")]
        {
            let arg = |text, file| PatternArg { is_include, text, file };
            typed.extend(positioned(matches, texts).map(|(at, text)| (at, arg(text, None))));
            typed.extend(
                positioned(matches, files).map(|(at, file)| (at, arg(String::new(), Some(file)))),
            );
        }
        typed.sort_by_key(|(position, _)| *position);
        Ok(Self(typed.into_iter().map(|(_, arg)| arg).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

fn positioned<T: Clone + Send + Sync + 'static>(
    matches: &ArgMatches,
    id: &str,
) -> impl Iterator<Item = (usize, T)> {
    matches
        .indices_of(id)
        .into_iter()
        .flatten()
        .zip(matches.get_many::<T>(id).into_iter().flatten().cloned())
}
