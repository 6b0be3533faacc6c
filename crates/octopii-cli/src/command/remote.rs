//! `octopii remote`, which another command starts on an ssh host.

use std::io;
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use octopii::{NodeBuilder, OctopiiNode};
use octopii_rsync::internal as rsync;
use octopii_ssh::internal::REMOTE_OUTPUT;
use octopii_ssh::internal::remote::{self, AfterSwitch, Jobs};

use crate::args::Remote;
use crate::context::Context;
use crate::exit::Failure;
use crate::process::hook::Hook;

pub(crate) async fn run(cx: &Context, args: Remote) -> Result<(), Failure> {
    if let Some(file) = &args.unlink {
        remote::remove_upload(file);
    }

    if args.probe {
        remote::probe(args.protocol, args.sha256)?;
    } else {
        remote::serve(&cx.runtime, args.protocol, &HostJobs).await?;
    }
    Ok(())
}

struct HostJobs;

impl Jobs for HostJobs {
    fn serve_rsync(
        &self,
        job: &[u8],
        builder: NodeBuilder,
        node: Arc<OnceLock<OctopiiNode>>,
    ) -> (NodeBuilder, String) {
        rsync::serve(job, builder, node)
    }

    fn after_switch(&self, job: &[u8]) -> io::Result<AfterSwitch> {
        let hook: Hook = serde_json::from_slice(job)?;
        Ok(Box::new(move |version| Box::pin(hook.clone().run(version, REMOTE_OUTPUT))))
    }

    fn finish(&self) -> BoxFuture<'_, ()> {
        rsync::finish_writes()
    }
}
