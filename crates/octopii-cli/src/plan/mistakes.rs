//! Arguments that are valid as local paths, but are probably meant as something else. Each error
//! shows how to spell the local path.

use std::path::Path;

use octopii::Address;
use octopii_ssh::internal::HostPath;
use octopii_ssh::internal::paths::quoted;

use crate::exit::Failure;
use crate::output::command_line::was_typed;

/// Fails if the directory of `recv` seems to be a source or an address.
pub(crate) fn check_inbox(dir: &Path) -> Result<(), Failure> {
    if dir.exists() {
        return Ok(());
    }
    check_is_not_remote(
        dir,
        "the directory looks like a host or an address: to fetch from a host, use `octopii get`; \
         to listen on an address, use --bind",
    )
}

/// Fails with `advice` if a local path seems to be meant as a host or a peer.
pub(super) fn check_is_not_remote(path: &Path, advice: &str) -> Result<(), Failure> {
    if looks_remote(path) && !has_time_of_day(path) {
        return Err(misread(path, advice));
    }
    Ok(())
}

/// Fails if the destination of `get` seems to be the value of scp's `-P`.
pub(super) fn check_is_no_port(destination: &Path) -> Result<(), Failure> {
    if was_typed("progress")
        && !destination.exists()
        && let Ok(port) = destination.to_string_lossy().parse::<u16>()
    {
        let advice = format!("-P does not set the ssh port as in scp: use -e 'ssh -p {port}'");
        return Err(misread(destination, &advice));
    }
    Ok(())
}

/// Returns the usage error for a local path that is probably meant as something else.
pub(super) fn misread(path: &Path, advice: &str) -> Failure {
    let literal = quoted(Path::new(".").join(path).as_os_str());
    Failure::usage(format!("{advice}; for the local path, write {literal}"))
}

/// Returns whether a local path has the form of a host or a peer, with or without a path.
pub(super) fn looks_remote(path: &Path) -> bool {
    !matches!(HostPath::parse(path.as_os_str()), Ok(None))
        || path.to_string_lossy().parse::<Address>().is_ok()
}

/// Returns whether the first colon of a path stands as in `backup-08:55` or `app.log.08:55:01`.
fn has_time_of_day(path: &Path) -> bool {
    let has_seconds = |time: &str| matches!(time.as_bytes(), [_, _, b':', b'0'..=b'5', ..]);
    path.to_string_lossy().split_once(':').is_some_and(|(before, after)| {
        before.ends_with(char::is_numeric)
            && after.chars().take_while(char::is_ascii_digit).count() == 2
            && (!before.contains('.') || has_seconds(after))
    })
}
