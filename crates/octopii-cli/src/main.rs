//! The `octopii` command. It parses the arguments and calls the library.

#![expect(
    clippy::disallowed_methods,
    reason = "the command reads only files that the user names, and stores nothing of its own"
)]

mod args;
mod command;
mod compat;
mod delivery;
mod exit;
mod http;
mod identity;
mod local_cluster;
mod members;
mod output;
mod process;
mod progress;
mod ssh;
mod ticket;

use std::process::ExitCode;

use octopii::OctopiiRuntime;

use crate::args::{Args, Command};
use crate::command::{
    call, cluster, demo, get, http_token, kv, ls, manual, node, recv, send, share, token, up, wal,
};
use crate::exit::Failure;
use crate::output::{Output, log};
use crate::process::huge_pages;

/// Returns the number of worker threads. An endpoint is a single task, so more threads would not make one node
/// faster. With one thread, the tasks of consensus pass their messages on without waking another one. With two cores,
/// a transfer needs the second one for hashing.
fn threads(command: &Command) -> usize {
    let has_few_cores = std::thread::available_parallelism().is_ok_and(|cores| cores.get() <= 2);
    if has_few_cores || matches!(command, Command::Node(_)) { 1 } else { 2 }
}

/// The allocator of glibc is slower, and keeps freed memory for each blocking thread separately.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    #[cfg(target_os = "linux")]
    if let Some(code) = kv::guard::run_if_requested() {
        return code;
    }
    let hidden = ticket::hide();
    huge_pages::disable();
    process::raise_open_file_limit();
    let args = args::parse_or_exit();
    // By default, freed memory stays for a second, and a receiver of files needs twice as much.
    let delay_ms = if matches!(args.command, Command::Node(_)) { 1 } else { 0 };
    mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, delay_ms);
    log::init();
    let output = match args.command {
        Command::Node(_) | Command::Up(_) | Command::Share(_) => Output::new(args.json).of_service(),
        _ => Output::new(args.json).quiet(args.command.is_quiet()),
    };
    let output = match &args.command {
        Command::Get(get) if get.is_piped() => output.aside(),
        Command::Recv(recv) if recv.stdout => output.aside(),
        _ => output,
    };
    let threads = threads(&args.command);
    let start = || OctopiiRuntime::try_new(threads);
    let outcome = hidden
        .and_then(|()| start().map_err(|e| Failure::failed(format!("cannot start threads: {e}"))))
        .and_then(|runtime| {
            let outcome = runtime
                .block_on(run(&runtime, &output, args))
                .and_then(|()| output::write_error().map_or(Ok(()), Err));
            runtime.shutdown(std::time::Duration::from_secs(2));
            outcome
        });
    log::STDOUT.drain(log::LAST_WAIT);
    let code = match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            output.failure(&failure);
            failure.exit_code()
        }
    };
    log::STDERR.drain(log::LAST_WAIT);
    code
}

async fn run(runtime: &OctopiiRuntime, output: &Output, args: Args) -> Result<(), Failure> {
    // Box the futures: each is large, and only one of them runs.
    match args.command {
        Command::Demo(demo) => Box::pin(demo::run(runtime, output, demo)).await,
        Command::Up(up) => Box::pin(up::run(runtime, output, up)).await,
        Command::Node(node) => Box::pin(node::run(runtime, output, node)).await,
        Command::Send(send) => Box::pin(send::run(runtime, output, send)).await,
        Command::Recv(recv) => Box::pin(recv::run(runtime, output, recv)).await,
        Command::Get(get) => Box::pin(get::run(runtime, output, get)).await,
        Command::Share(share) => Box::pin(share::run(runtime, output, share)).await,
        Command::Ls(ls) => Box::pin(ls::run(runtime, output, ls)).await,
        Command::Kv(kv) => Box::pin(kv::run(runtime, output, kv)).await,
        Command::Call(call) => Box::pin(call::run(runtime, output, call)).await,
        Command::Cluster(cluster) => Box::pin(cluster::run(runtime, output, cluster)).await,
        Command::Token(token) => Box::pin(token::run(runtime, output, token)).await,
        Command::HttpToken(token) => Box::pin(http_token::run(runtime, output, token)).await,
        Command::Remote(remote) => Box::pin(ssh::remote::run(runtime, remote)).await,
        Command::Wal(wal) => wal::run(output, &wal),
        Command::Completions { shell } => {
            manual::print_completions(output, shell);
            Ok(())
        }
        Command::ManPages { dir } => manual::write_man_pages(&dir),
    }
}
