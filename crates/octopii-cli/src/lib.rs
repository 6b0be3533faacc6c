//! The `octopii` command, which parses the arguments and calls the library, and `octopii-host`, its
//! small part for ssh hosts. This crate has no API.

#![expect(
    clippy::disallowed_methods,
    reason = "the command reads only files that the user names, and stores nothing of its own"
)]

mod args;
mod command;
mod context;
mod delivery;
mod exit;
mod files;
mod host;
mod identity;
mod issued;
mod local_cluster;
mod members;
mod output;
mod plan;
mod process;
mod revocations;
mod setting_names;
mod ticket;

use std::process::ExitCode;

use futures_util::future::LocalBoxFuture;
use octopii::internal::{Misspelling, find_misspelt_variable};
use octopii_ssh::internal::{answer_if_askpass, prepare_signals};

use crate::args::{Args, Command, GetArgs, SendArgs, with_suggestion};
use crate::command::{
    call, cluster, completion, demo, get, http_token, kv, ls, manual, node, recv, release, rsync,
    send, share, token, up, wal,
};
use crate::context::CommandContext;
use crate::exit::{Failure, FailureKind};
pub use crate::host::run_on_host;
use crate::output::{Output, log};
use crate::plan::{FetchPlan, SendPlan};
use crate::process::{huge_pages, orphans};

/// Returns the number of worker threads. With one thread, the tasks of consensus pass their
/// messages on without waking another one.
fn threads(command: &Command) -> usize {
    if matches!(command, Command::Node(_)) { 1 } else { process::transfer_threads() }
}

/// Does what the command line asks for.
pub fn run_command() -> ExitCode {
    #[cfg(target_os = "linux")]
    if let Some(code) = kv::guard::run_if_requested() {
        return code;
    }
    if let Some(code) = answer_if_askpass() {
        return code;
    }
    let words = octopii_rsync::internal::words();
    if words.is_none() && std::env::args_os().nth(1).is_some_and(|word| word == "remote") {
        return run_on_host();
    }
    let hidden = if words.is_some() { Ok(()) } else { ticket::hide() };
    huge_pages::disable();
    // Even the help can block on its output.
    let prepared = hidden.and_then(|()| end_on_signals(words.is_some()));
    process::raise_open_file_limit();
    let args = words.map_or_else(args::parse_or_exit, |words| Args {
        json: false,
        command: Command::Rsync { words },
    });
    if matches!(
        args.command,
        Command::Node(_) | Command::Up(_) | Command::Recv(_) | Command::Share(_)
    ) {
        process::allow_all_open_files();
    }
    // A local copy is bound by the processor, and new pages for each pack would take a fifth of its
    // time.
    let is_rsync = matches!(args.command, Command::Rsync { .. });
    process::keep_freed_memory_for_ms(if is_rsync { 10 } else { process::REUSE_MS });
    let (is_quiet, is_strict, is_verbose) = match &args.command {
        Command::Send(SendArgs { transfer, .. }) | Command::Get(GetArgs { transfer, .. }) => {
            (transfer.quiet, transfer.strict, transfer.verbose > 0)
        }
        Command::Recv(recv) => (recv.quiet, false, false),
        Command::Rsync { .. } => (true, false, false),
        _ => (false, false, false),
    };
    let filter = match &args.command {
        _ if is_quiet => log::QUIET_FILTER,
        // The demo reports elections and dead nodes itself, as its steps.
        Command::Demo(_) => log::QUIET_FILTER,
        Command::Send(_) | Command::Get(_) | Command::Ls(_) | Command::Release(_) => {
            log::TRANSFER_FILTER
        }
        _ => log::DEFAULT_FILTER,
    };
    let is_transfer = matches!(
        args.command,
        Command::Send(_) | Command::Get(_) | Command::Ls(_) | Command::Recv(_)
    );
    log::init(filter, is_transfer);
    warn_of_misspelt_variable();
    let output = Output::new(args.json).quiet(is_quiet).strict(is_strict).verbose(is_verbose);
    let output = match &args.command {
        Command::Node(_) | Command::Up(_) | Command::Share(_) => output.of_service(),
        Command::Send(send) => output.with_progress_events(send.transfer.progress_events),
        Command::Get(get) => {
            output.aside(get.is_piped()).with_progress_events(get.transfer.progress_events)
        }
        Command::Recv(recv) => output.aside(recv.stdout),
        _ => output,
    };
    let outcome = prepared.and_then(|()| orphans::reap_during(|| run(output, args.command)));
    if outcome.is_ok() && is_transfer {
        confirm_success(output);
    }
    log::print_repeated();
    log::STDOUT.drain(log::LAST_WAIT);
    match &outcome {
        Err(failure) if failure.kind() == FailureKind::Usage => {
            args::exit_with_usage_error(failure)
        }
        Err(failure) if failure.kind() == FailureKind::Reported => {}
        Err(failure) => output.failure(failure),
        Ok(()) => {}
    }
    log::STDERR.drain(log::LAST_WAIT);
    outcome.map_or_else(|failure| failure.exit_code().into(), |()| ExitCode::SUCCESS)
}

/// A node checks the variables of its settings when it reads them.
fn warn_of_misspelt_variable() {
    let names = ["DATA_PORT", "IDENTITY", "JOIN", "NODES", "STATE_DIR", "TICKET", "TRANSPORT"];
    let known = names.map(|name| format!("OCTOPII_{name}"));
    if let Some(Misspelling { typed, meant }) = find_misspelt_variable(&known) {
        tracing::warn!(target: log::ADVICE, "{typed} has no effect: did you mean {meant}?");
    }
}

/// Prints a last object, if the caller asks for it. A program that ignores SIGCHLD, or reaps all
/// its children, cannot read the exit code.
fn confirm_success(output: Output) {
    if std::env::var_os("OCTOPII_CONFIRM").is_some() {
        output.quiet(false).object(&serde_json::json!({ "event": "succeeded" }));
    }
}

fn end_on_signals(is_rsync: bool) -> Result<(), Failure> {
    /// The exit code of rsync after a signal.
    const RSYNC_INTERRUPTED: u8 = 20;
    let code = if is_rsync { RSYNC_INTERRUPTED } else { FailureKind::Stopped.exit_code() };
    process::end_on_signals(code)
}

fn run(output: Output, command: Command) -> Result<(), Failure> {
    let asks_local_nodes = command.asks_local_nodes();
    let outcome = process::with_runtime(threads(&command), |runtime| {
        let mut cx = CommandContext::new(runtime.clone(), output);
        (cx.endpoint.tcp, cx.endpoint.transport) = command.network();
        cx.links = command.link_policy();
        runtime.block_on(async {
            prepare_signals()?;
            let outcome = dispatch(&mut cx, command).await;
            cx.close().await;
            outcome
        })
    });
    let outcome = outcome.map_err(|failure| match failure.kind() {
        FailureKind::Unreachable if asks_local_nodes => Failure::unreachable(format!(
            "{failure}; `octopii up` starts the local nodes, and --node selects other nodes"
        )),
        _ => failure,
    });
    outcome.and_then(|()| output::write_error().map_or(Ok(()), Err))
}

/// The futures are large, and only one of them runs. Behind a pointer, each is compiled on its own.
fn dispatch(cx: &mut CommandContext, command: Command) -> LocalBoxFuture<'_, Result<(), Failure>> {
    let output = cx.output;
    match command {
        Command::Demo(args) => Box::pin(demo::run(cx, args)),
        Command::Up(args) => Box::pin(up::run(cx, args)),
        Command::Node(args) => Box::pin(node::run(cx, args)),
        Command::Send(args) => match args.from.clone() {
            Some(host) => Box::pin(send::from::run(output, host, args)),
            None => Box::pin(async move {
                send::run(cx, SendPlan::new(args, output).map_err(with_suggestion)?).await
            }),
        },
        Command::Recv(args) => Box::pin(recv::run(cx, args)),
        Command::Get(args) => Box::pin(async move {
            get::run(cx, FetchPlan::new(&args, output).map_err(with_suggestion)?).await
        }),
        Command::Share(args) => Box::pin(share::run(cx, args)),
        Command::Ls(args) => Box::pin(ls::run(cx, args)),
        Command::Kv(args) => Box::pin(kv::run(cx, args)),
        Command::Release(args) => Box::pin(release::run(cx, args)),
        Command::Call(args) => Box::pin(call::run(cx, args)),
        Command::Cluster(args) => Box::pin(cluster::run(cx, args)),
        Command::Token(args) => Box::pin(token::run(cx, args)),
        Command::HttpToken(args) => Box::pin(http_token::run(cx, args)),
        Command::Rsync { words } => Box::pin(rsync::run(cx, words)),
        Command::Wal(args) => Box::pin(async move { wal::run(&output, &args) }),
        Command::Completions { shell } => Box::pin(async move {
            completion::print_script(&output, shell);
            Ok(())
        }),
        Command::TabCandidates { shell } => Box::pin(completion::print_candidates(output, shell)),
        Command::ManPages { dir } => Box::pin(async move { manual::write_man_pages(&dir) }),
    }
}
