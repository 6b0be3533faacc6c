//! `octopii rsync`. The crate `octopii-rsync` parses its words, and forms its output.

use std::ffi::OsString;

use octopii_rsync::internal::{self as rsync, InvocationOutcome, OutputStreams};

use crate::args::help;
use crate::context::CommandContext;
use crate::exit::{Failure, forbid};
use crate::output::log::{LAST_WAIT, STDERR};
use crate::output::progress::ProgressBars;
use crate::output::{write, write_error};

pub(crate) async fn run(cx: &CommandContext, words: Vec<OsString>) -> Result<(), Failure> {
    forbid(cx.output.is_json(), "rsync has no --json: use --out-format")?;

    // The output is that of rsync. A bar leaves nothing behind, and explains a slow first run.
    let ssh_events = cx.output.ssh_events_with_bars(ProgressBars::new(cx.output.quiet(false)));
    let text = match rsync::run(cx.runtime.executor(), &words, &StandardStreams, ssh_events).await {
        InvocationOutcome::Code(code) => return Failure::reported(code),
        InvocationOutcome::Help => help::of_own_parser("rsync", &rsync::usage()),
        InvocationOutcome::Version => rsync::version(env!("OCTOPII_VERSION")),
    };
    write(text.as_bytes());
    Ok(())
}

struct StandardStreams;

impl OutputStreams for StandardStreams {
    fn write_stdout(&self, bytes: &[u8]) {
        write(bytes);
    }

    fn write_stderr(&self, bytes: &[u8]) {
        STDERR.push(bytes);
        STDERR.drain(LAST_WAIT);
    }

    fn stdout_error(&self) -> Option<String> {
        write_error().map(|failure| failure.to_string())
    }
}
