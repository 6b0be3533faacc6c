//! One call of `octopii rsync`, from its words to its exit code.

mod host_connection;
mod host_report;
pub(super) mod output;
mod paths;
mod run;

use std::ffi::OsString;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use octopii_ssh::internal::{self as ssh, StopSignal};
use octopii_transfer::display_path;
use octopii_transport::Executor;
use parking_lot::Mutex;

use self::output::Printer;
use self::output::messages::{MessageWriter, OutputStreams};
use self::paths::RunPaths;
use self::run::Run;
use super::error::{Error, ExitCode};
use super::layers::in_place::mixed;
use super::layers::running_writes::WRITES;
use super::options::Options;

const USAGE: &str = "\
Copy files as rsync does, verify them, and sync them to disk

Usage: octopii rsync [OPTION]... SOURCE... [[USER@]HOST:]DESTINATION
       octopii rsync [OPTION]... [USER@]HOST:SOURCE... [DESTINATION]

Paths, options and exit codes are those of `man rsync`. You can also run this program through a symlink named rsync. \
An option that is not listed here is refused with exit code 4.
";

/// A signal within this time repeats the first one: `timeout` signals its child and the group.
const ECHO_TIME: Duration = Duration::from_millis(500);

/// How a call has ended.
#[derive(Debug, Clone, Copy)]
pub enum InvocationOutcome {
    /// Everything is printed, and this is rsync's exit code.
    Code(u8),
    /// The words ask for the [`usage`].
    Help,
    /// The words ask for the [`version`].
    Version,
}

/// Returns the text for `--help`, before its lines are wrapped.
pub fn usage() -> String {
    format!("{USAGE}{}", super::options::listing())
}

/// Returns the text for `--version`, which names the version of `octopii` too.
///
/// Tools read the version, the protocol and the capabilities of rsync from this text. An empty line
/// must end the capabilities.
pub fn version(octopii: &str) -> String {
    format!(
        "rsync  version 3.2.7  protocol version 31\n\
         Capabilities:\n    64-bit files, symlinks, symtimes, hardlinks, IPv6, ACLs, xattrs, inplace, no batchfiles\n\n\
         This is Octopii {octopii}, which takes the command lines of that rsync, and speaks its own protocol.\n"
    )
}

/// Returns the arguments if this process is `octopii rsync`, or was started through a link named
/// `rsync`.
pub fn words() -> Option<Vec<OsString>> {
    let mut words = std::env::args_os();
    let is_link = Path::new(&words.next()?).file_name() == Some("rsync".as_ref());
    (is_link || words.next()? == "rsync").then(|| words.collect())
}

/// Does what the arguments ask for, and prints to `streams`. `ssh_events` gets the news of a login.
pub fn run<'a>(
    executor: &'a Executor,
    words: &'a [OsString],
    streams: &'static dyn OutputStreams,
    ssh_events: ssh::EventCallback,
) -> LocalBoxFuture<'a, InvocationOutcome> {
    Box::pin(async move {
        let mut run = Run::new(executor, ssh_events);
        let ending = try_run(&mut run, words, streams).await.unwrap_or_else(|error| {
            // The error can be that the log cannot be opened.
            let mut messages = MessageWriter::open(&Options::of_log(words), streams)
                .unwrap_or_else(|_| MessageWriter::without_log(streams));
            messages.fail(error.code, &error.message);
            InvocationOutcome::Code(messages.finish())
        });
        run.close().await;
        ending
    })
}

async fn try_run(
    run: &mut Run<'_>,
    words: &[OsString],
    streams: &'static dyn OutputStreams,
) -> Result<InvocationOutcome, Error> {
    let options = Arc::new(Options::parse(words)?);
    if options.help {
        return Ok(InvocationOutcome::Help);
    }
    if options.version {
        return Ok(InvocationOutcome::Version);
    }

    let paths = RunPaths::new(&options)?;
    let printer = Arc::new(Mutex::new(Printer::new(&options, &paths, streams)?));
    let shared = Arc::clone(&printer);
    let events = Arc::new(move |event| shared.lock().print(event));
    let host_writes_in_place =
        options.inplace && !options.dry_run && paths.host.is_some() && !paths.is_pull;

    // The second signal can arrive while the copy is still stopping.
    let stopping = Arc::clone(&run.stopping);
    let mut second_signal = None;
    let listening = async {
        stopping.notified().await;
        tokio::time::sleep(ECHO_TIME).await;
        second_signal = StopSignal::listen_except_hangup().ok();
        std::future::pending().await
    };
    let outcome = tokio::select! {
        outcome = run.copy(options, paths, events) => outcome,
        never = listening => never,
    };
    finish_own_writes(&printer, second_signal).await;

    let mut printer = printer.lock();
    if host_writes_in_place
        && outcome.as_ref().is_err_and(|error| error.code == ExitCode::INTERRUPTED)
    {
        printer.warn(
            "the host may still be writing into a file; until the host finishes, that file is a \
             mix of two versions",
        );
    }
    outcome.unwrap_or_else(|Error { code, message: why }| printer.fail(code, &why));
    Ok(InvocationOutcome::Code(printer.finish()))
}

/// Lets the running writes of `--inplace` finish. If a further signal ends the wait, names their
/// files. `listener` can already have that signal.
async fn finish_own_writes(printer: &Mutex<Printer>, listener: Option<StopSignal>) {
    let running = WRITES.close();
    if running.is_empty() {
        return;
    }
    // Without a listener, the wait is still right.
    let mut stop = listener
        .or_else(|| StopSignal::listen_except_hangup().ok())
        .unwrap_or_else(StopSignal::never);
    let path = display_path(&running[0]);
    let (others, files) = match running.len() - 1 {
        0 => (String::new(), "the file is"),
        count => (format!(" and {count} more"), "the files are"),
    };
    printer.lock().warn(&format!(
        "finishing the write into {path}{others}; if you interrupt again, {files} left as a mix of \
         two versions"
    ));

    if stop.guard("", pin!(WRITES.finish())).await.is_err() {
        for path in WRITES.close() {
            printer.lock().fail(ExitCode::INTERRUPTED, &mixed(&path));
        }
    }
}
