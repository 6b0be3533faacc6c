//! `octopii remote`, which another command starts on an ssh host.

use std::io;
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use octopii::NodeId;
use octopii::network::Executor;
use octopii::rpc::Router;
use octopii_files::internal::{FileNode, FileNodeBuilder};
use octopii_rsync::internal as rsync;
use octopii_ssh::internal::paths::LinkPolicy;
use octopii_ssh::internal::remote::{self, AfterSwitch, JobHandler};
use octopii_ssh::internal::{Delegation, OTHER_VERSION_EXIT, REMOTE_OUTPUT};
use tokio::io::DuplexStream;

use crate::args::RemoteArgs;
use crate::context::CommandContext;
use crate::exit::Failure;
use crate::process::hook::Hook;

/// Does the part of the source host in `send --from`.
type SourceHostJob = fn(Delegation, DuplexStream) -> BoxFuture<'static, io::Result<()>>;

pub(crate) async fn run(
    cx: &CommandContext,
    args: RemoteArgs,
    send: SourceHostJob,
) -> Result<(), Failure> {
    if let Some(file) = &args.unlink {
        remote::remove_upload(file);
    }

    remote::check_version(&args.command_version)
        .map_err(|error| error.with_code(OTHER_VERSION_EXIT))?;

    if args.probe {
        remote::probe(args.sha256, args.file.as_deref())?;
    } else {
        remote::serve(cx.runtime.executor(), &HostJobs { send }).await?;
    }
    Ok(())
}

struct HostJobs {
    send: SourceHostJob,
}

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
        (self.send)(delegation, job)
    }

    fn finish(&self) -> BoxFuture<'_, ()> {
        rsync::finish_writes()
    }
}
