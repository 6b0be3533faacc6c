//! Warnings about options that have no effect. The copy is complete and harms nothing without them.

use std::sync::Once;

use crate::output::Output;
use crate::output::command_line::was_typed;
use crate::output::log::ADVICE;

/// Warns of each of the long `options` that the user has typed. `situation` ends the sentence.
pub(crate) fn warn_of_idle(options: &[&str], situation: &str) {
    for option in options.iter().filter(|option| was_typed(option)) {
        tracing::warn!(target: ADVICE, "--{option} has no effect {situation}");
    }
}

/// Warns of `--progress-events` in text output.
pub(crate) fn warn_of_idle_events(output: Output) {
    if !output.is_json() {
        warn_of_idle(&["progress-events"], "without --json");
    }
}

/// Warns of the options that do nothing for a source that is a file.
pub(crate) fn warn_of_single_file() {
    if was_typed("link-dest") {
        tracing::warn!(target: ADVICE, "--link-dest has no effect on a file that is named individually: copy its directory");
    }
}

/// Warns of the options that do nothing for a source of `get` that has turned out to be a file.
pub(crate) fn warn_of_fetched_file() {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        warn_of_single_file();
        warn_of_idle(&["delete"], "on files: fetch the directory that contains them");
    });
}
