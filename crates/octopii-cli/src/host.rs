//! `octopii remote`, which another command starts on an ssh host. It is all that `octopii-host` does.

mod source;

use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use octopii::NodeId;
use octopii::network::Executor;
use octopii::rpc::Router;
use octopii_files::internal::{FileNode, FileNodeBuilder};
use octopii_rsync::internal as rsync;
use octopii_ssh::internal::paths::LinkPolicy;
use octopii_ssh::internal::remote::{self, AfterSwitch, JobHandler, RemoteRequest};
use octopii_ssh::internal::{Delegation, REMOTE_OUTPUT, prepare_signals};
use tokio::io::DuplexStream;

use crate::exit::{Failure, FailureKind};
use crate::output::{Output, log};
use crate::process::hook::Hook;
use crate::process::{self, huge_pages, orphans};

/// Lets a command recognize the file of this program without running it. The part before the
/// version must never change.
static BUILD_MARK: &str = concat!(
    "\0octopii-program-version=",
    env!("CARGO_PKG_VERSION"),
    " ",
    env!("HASH_OF_SOURCES"),
    "\0"
);

/// Does what the arguments of `octopii remote` ask for.
pub fn run_on_host() -> ExitCode {
    // The linker would drop a text that nothing uses.
    std::hint::black_box(BUILD_MARK);

    let outcome = answer_script();
    log::print_repeated();
    if let Err(failure) = &outcome {
        Output::new(false).failure(failure);
    }
    log::STDERR.drain(log::LAST_WAIT);
    outcome.map_or_else(|failure| failure.exit_code().into(), |()| ExitCode::SUCCESS)
}

fn answer_script() -> Result<(), Failure> {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    match RemoteRequest::parse(&arguments)? {
        RemoteRequest::Probe => {}
        RemoteRequest::Verify { file, sha256 } => remote::verify_upload(&file, sha256)?,
        RemoteRequest::Serve { unlink } => return serve(unlink.as_deref()),
    }
    remote::confirm_version()
}

fn serve(unlink: Option<&Path>) -> Result<(), Failure> {
    log::IS_ON_HOST.store(true, Ordering::Relaxed);
    log::init(log::TRANSFER_FILTER, false);
    if let Some(file) = unlink {
        remote::remove_upload(file);
    }

    huge_pages::disable();
    process::end_on_signals(FailureKind::Stopped.exit_code())?;
    process::raise_open_file_limit();
    process::keep_freed_memory_for_ms(process::REUSE_MS);

    orphans::reap_during(|| {
        process::with_runtime(process::transfer_threads(), |runtime| {
            runtime.block_on(async {
                prepare_signals()?;
                remote::serve(runtime.executor(), &HostJobs).await
            })
        })
    })
}

struct HostJobs;

impl JobHandler for HostJobs {
    fn serve_rsync(
        &self,
        job: &[u8],
        builder: FileNodeBuilder,
        node: Arc<OnceLock<FileNode>>,
    ) -> io::Result<(FileNodeBuilder, Vec<u8>)> {
        rsync::serve(job, builder, node)
    }

    fn serve_sources(&self, client: NodeId, links: LinkPolicy, executor: &Executor) -> Router {
        octopii_copy::internal::serve_sources(client, links, executor)
    }

    fn after_switch(&self, job: &[u8]) -> io::Result<AfterSwitch> {
        let hook: Hook = serde_json::from_slice(job)?;
        Ok(Box::new(move |version| Box::pin(hook.clone().run(version, REMOTE_OUTPUT))))
    }

    fn send(&self, delegation: Delegation, job: DuplexStream) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(source::serve(delegation, job))
    }

    fn finish(&self) -> BoxFuture<'_, ()> {
        rsync::finish_writes()
    }
}
