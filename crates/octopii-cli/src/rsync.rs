//! `octopii rsync`: rsync's command line, on Octopii's transfers.
//!
//! A run is one transfer of one directory. The sender reads through a view that shows rsync's file
//! list, and the receiver follows the rules in [`destination`]. Both ends parse the same options,
//! and the command prints their events.

mod change;
mod chmod;
mod destination;
mod ends;
mod error;
mod filter;
mod flags;
mod host;
mod keep;
mod links;
mod lists;
mod literals;
mod names;
mod options;
mod output;
mod paths;
mod pattern;
mod run;
mod scope;
mod source;

use std::ffi::OsString;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use octopii::transfer::display_path;
use parking_lot::Mutex;

use self::error::{Error, ExitCode};
pub(crate) use self::host::serve;
use self::keep::in_place::mixed;
use self::keep::running_writes::WRITES;
use self::options::Options;
use self::output::Printer;
use self::output::messages::Messages;
use self::paths::Paths;
use crate::args::help;
use crate::context::Context;
use crate::output::write;
use crate::process::signals::Stop;

/// Tools read the version, the protocol and the capabilities of rsync from this text. An empty line
/// must end the capabilities.
const VERSION: &str = concat!(
    "rsync  version 3.2.7  protocol version 31\n",
    "Capabilities:\n    64-bit files, symlinks, symtimes, hardlinks, IPv6, ACLs, xattrs, inplace, no batchfiles\n\n",
    "This is Octopii ",
    env!("OCTOPII_VERSION"),
    ", which takes the command lines of that rsync, and speaks its own protocol.\n"
);

const USAGE: &str = "\
Copy files as rsync does, verified and durable

Usage: octopii rsync [OPTION]... SOURCE... [[USER@]HOST:]DESTINATION
       octopii rsync [OPTION]... [USER@]HOST:SOURCE... [DESTINATION]

Paths, options and exit codes are those of `man rsync`. A link named rsync to this program does the same. \
An option that is not listed here is refused with exit code 4.
";

/// Returns the arguments if this process is `octopii rsync`, or was started through a link named
/// `rsync`.
pub(crate) fn words() -> Option<Vec<OsString>> {
    let mut words = std::env::args_os();
    let is_link = Path::new(&words.next()?).file_name() == Some("rsync".as_ref());
    (is_link || words.next()? == "rsync").then(|| words.collect())
}

/// Returns the exit code.
pub(crate) async fn run(cx: &mut Context, words: &[OsString]) -> u8 {
    try_run(cx, words).await.unwrap_or_else(|Error { code, message: why }| {
        // The error can be that the log cannot be opened.
        let mut messages = Messages::open(&Options::of_log(words)).unwrap_or_default();
        messages.fail(code, &why);
        messages.finish()
    })
}

async fn try_run(cx: &mut Context, words: &[OsString]) -> Result<u8, Error> {
    let options = Arc::new(Options::parse(words)?);
    if options.help {
        write(help::of_own_parser("rsync", &format!("{USAGE}{}", options::listing())).as_bytes());
        return Ok(0);
    }
    if options.version {
        write(VERSION.as_bytes());
        return Ok(0);
    }
    let paths = Paths::new(&options)?;
    let printer = Arc::new(Mutex::new(Printer::new(&options, &paths)?));
    let shared = Arc::clone(&printer);
    let events = Arc::new(move |event| shared.lock().print(event));
    let host_writes_in_place =
        options.inplace && !options.dry_run && paths.host.is_some() && !paths.is_pull;
    let outcome = run::run(cx, options, paths, events).await;
    finish_own_writes(&printer).await;

    let mut printer = printer.lock();
    if host_writes_in_place
        && outcome.as_ref().is_err_and(|error| error.code == ExitCode::INTERRUPTED)
    {
        printer.warn("if the host is writing into a file, that is a mix of two versions until the host has finished it");
    }
    outcome.unwrap_or_else(|Error { code, message: why }| printer.fail(code, &why));
    Ok(printer.finish())
}

/// Lets the running writes of `--inplace` finish. If a further signal ends the wait, names their
/// files.
async fn finish_own_writes(printer: &Mutex<Printer>) {
    let running = WRITES.close();
    if running.is_empty() {
        return;
    }
    // Without a listener, the wait is still right.
    let mut stop = Stop::listen().unwrap_or_else(|_| Stop::never());
    for path in running.iter().map(|path| display_path(path)) {
        printer.lock().warn(&format!(
            "finishing the write into {path}; another signal leaves a mix of two versions"
        ));
    }

    if stop.guard("", pin!(WRITES.finish())).await.is_err() {
        for path in WRITES.close() {
            printer.lock().fail(ExitCode::INTERRUPTED, &mixed(&path));
        }
    }
}

/// Lets the running writes of `--inplace` on a host finish, also if the command has gone.
pub(crate) async fn finish_writes() {
    WRITES.finish().await;
}
