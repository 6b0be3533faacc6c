//! Warnings about options and arguments that are valid, but do not do what they seem to.

use std::path::Path;

use octopii::Address;
use octopii::transfer::{TransferPlan, display_path};
use octopii_ssh::internal::HostPath;
use octopii_ssh::internal::paths::warn_of_foreign_links;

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
pub(crate) fn warn_of_single_file(options: &TransferPlan) {
    if !options.link_dest().is_empty() {
        tracing::warn!(target: ADVICE, "--link-dest has no effect on a file that is named individually: copy its directory");
    }
}

/// Warns if the directory of `recv` seems to be meant as a source, or lies behind the link of
/// another user.
pub(crate) fn warn_of_recv(dir: &Path) {
    warn_of_foreign_links([dir]);
    if looks_remote(dir) && !dir.exists() {
        let dir = display_path(dir);
        tracing::warn!(
            target: ADVICE,
            "{dir} looks like a host or an address, but is created as a local directory: to fetch \
             from a host, use `octopii get`; to listen on an address, use --bind"
        );
    }
}

/// Warns if the destination of `get` seems to be the value of scp's `-P`.
pub(super) fn warn_of_port(destination: &Path) {
    if was_typed("progress")
        && !destination.exists()
        && let Ok(port) = destination.to_string_lossy().parse::<u16>()
    {
        tracing::warn!(
            target: ADVICE,
            "{port} is treated as the local destination, because -P does not set the ssh port as \
             it does in scp: use -e 'ssh -p {port}'"
        );
    }
}

/// Returns whether a local path has the form of a host or a peer, with or without a path.
pub(super) fn looks_remote(path: &Path) -> bool {
    !matches!(HostPath::parse(path.as_os_str()), Ok(None))
        || path.to_string_lossy().parse::<Address>().is_ok()
}

/// Returns whether the first colon of a path stands as in `backup-08:55`.
pub(super) fn has_time_of_day(path: &Path) -> bool {
    path.to_string_lossy().split_once(':').is_some_and(|(before, after)| {
        before.ends_with(char::is_numeric)
            && after.chars().take_while(char::is_ascii_digit).count() == 2
            && !before.contains('.')
    })
}
