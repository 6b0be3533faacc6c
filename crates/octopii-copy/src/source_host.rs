//! The source host of `send --from`. It runs the plan of the command as any `send` does, and
//! returns the events.

pub(crate) mod message;

use std::io;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use octopii_sha256::internal::HashCache;
use octopii_ssh::internal::paths::{LinkPolicy, expand_home};
use octopii_ssh::internal::{self as ssh, Delegation, Error, HostPath, Session, StopSignal};
use octopii_transfer::TransferPlan;
use octopii_transport::Executor;
use tokio::io::DuplexStream;

use self::message::{
    HostEvent, PortableItem, SendRequest, SourceHostInstruction, SourceHostReport,
};
use crate::error::JobError;
use crate::event::Events;
use crate::job::CopyJob;
use crate::peer::Peers;
use crate::plan::{CopyPlan, Item, ItemKind, Mode};
use crate::sources::local::{find_all, local_entries};

/// The way to the command. It can block while the command is behind.
pub type ReportSink = Arc<dyn Fn(SourceHostReport) + Send + Sync>;

/// Tells the command what it needs for its plan, and returns that. Returns `None` if the command
/// has found a reason to send nothing. Blocks.
pub async fn answer_questions(
    job: &mut DuplexStream,
    links: LinkPolicy,
) -> io::Result<Option<SendRequest>> {
    loop {
        match message::read(job).await {
            Ok(SourceHostInstruction::Find(typed)) => {
                message::write(job, &find_all(&typed, links)).await?;
            }
            Ok(SourceHostInstruction::List(dir)) => {
                let entries = expand_home(&dir).map(|dir| local_entries(&dir)).unwrap_or_default();
                message::write(job, &entries).await?;
            }
            Ok(SourceHostInstruction::Send(request)) => return Ok(Some(*request)),
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            Err(e) => return Err(e),
        }
    }
}

/// Runs the transfers until they end, or until `stop` completes. `prepare` checks and completes the
/// plan, and `local` gets the events of the session too.
pub fn run_request<'a>(
    executor: &'a Executor,
    delegation: &'a Delegation,
    request: SendRequest,
    prepare: &'a dyn Fn(&mut CopyPlan) -> Result<(), Error>,
    sink: ReportSink,
    local: ssh::EventCallback,
    mut stop: StopSignal,
) -> LocalBoxFuture<'a, ()> {
    Box::pin(async move {
        let hosts = delegation.hosts().paths;
        let running = async {
            let SendRequest { options, items, is_watch, reporting, earlier } = request;
            let mut options = TransferPlan::from(options);
            options.set_temporary_node_id(true).set_hash_cache(HashCache::for_readers(hosts.len()));
            let items = items.into_iter().map(|item| locate(item, &options));
            let items = items.collect::<Result<_, _>>()?;
            let mode = if is_watch { Mode::Watch } else { Mode::Copy };
            let mut plan = CopyPlan { items, options, mode, reporting };
            prepare(&mut plan)?;

            let of_session = session_events(hosts, Arc::clone(&sink), local);
            let session = Session::start_delegated(executor, delegation, of_session).await?;
            let own_sink = Arc::clone(&sink);
            let events: Events = Arc::new(move |event| own_sink(SourceHostReport::Job(event)));
            let job = CopyJob { node: session.node(), plan: &plan, events: &events };
            let outcome = job.send_after(earlier, Peers::Hosts(&session), &mut stop).await;
            session.finish(outcome.map_err(JobError::into_error)).await
        };
        let result = running.await;
        sink(SourceHostReport::Done(result));
    })
}

fn locate(item: PortableItem, options: &TransferPlan) -> Result<Item, Error> {
    let kind = match item.is_directory {
        Ok(true) => ItemKind::Directory,
        Ok(false) => ItemKind::File,
        Err(error) => ItemKind::Unusable(error),
    };
    let mut located = Item::new(expand_home(&item.path)?, kind, item.size, options);
    located.options.set_exclude(item.exclude.into());
    Ok(located)
}

fn session_events(
    hosts: Vec<HostPath>,
    sink: ReportSink,
    local: ssh::EventCallback,
) -> ssh::EventCallback {
    Arc::new(move |event| {
        let (host, news) = match event {
            ssh::Event::Routed { host, route } => (host, HostEvent::Routed(route)),
            ssh::Event::Failed { host, error } => (host, HostEvent::Failed(error.clone())),
            ssh::Event::Lost { host, error } => (host, HostEvent::Lost(error.clone())),
            ssh::Event::Closing => return sink(SourceHostReport::Closing),
            other => return local(other),
        };
        if let Some(position) = hosts.iter().position(|known| known == host) {
            sink(SourceHostReport::Host(position, news));
        }
    })
}
