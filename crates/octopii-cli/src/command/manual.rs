//! `octopii completions` and `octopii man-pages`. Both derive from the arguments, as `--help` does.

use std::path::Path;

use clap::{Command, CommandFactory};
use clap_complete::Shell;
use octopii::transfer::display_path;
use serde_json::json;

use crate::args::{Args, help};
use crate::exit::Failure;
use crate::output::Output;

const NAME: &str = "octopii";

pub(crate) fn print_completions(output: &Output, shell: Shell) {
    // The generators would offer hidden commands too.
    let all = Args::command();
    let mut visible = Command::new(NAME)
        .version(env!("OCTOPII_VERSION"))
        .args(all.get_arguments().cloned())
        .subcommands(all.get_subcommands().filter(|command| !command.is_hide_set()).cloned());
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut visible, NAME, &mut script);
    let value = json!({ "shell": shell.to_string(), "script": String::from_utf8_lossy(&script) });
    output.binary(&script, "", &value);
}

/// Writes `octopii.1`, `octopii-kv.1`, `octopii-kv-put.1` and so on. Creates `dir` if it is
/// missing.
pub(crate) fn write_man_pages(dir: &Path) -> Result<(), Failure> {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(help::command(), dir))
        .map_err(|e| {
            Failure::failed(format!("cannot write man pages to {}: {e}", display_path(dir)))
        })
}
