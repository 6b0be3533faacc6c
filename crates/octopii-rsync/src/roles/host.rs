//! The end on the host. It gets one job, gives one answer, and returns its events on one stream.
//! `octopii-ssh/formats/ssh.md` describes that.
//!
//! The queue of events and the stream have limits, so a slow reader of the output slows the
//! transfer down.
//!
//! A host keeps nothing between logins. After a loss, the next remote side gets the same job, and
//! finds the complete files unchanged.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::net::SocketAddr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{BoxFuture, ready};
use futures_util::{FutureExt, Stream, StreamExt, stream};
use octopii_files::internal::{FileNode, FileNodeBuilder};
use octopii_rpc::{Bincode, Code, Codec, Context, Router, ServerOptions, Status};
use octopii_ssh::internal::LOGIN_HOME;
use octopii_transport::Executor;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{Event, EventCallback, LONGEST_WAIT, ReceivingEnd, SendingEnd};
use crate::error::{Error, ExitCode};
use crate::layers::running_writes::WRITES;
use crate::options::Options;

/// Streams the events of the host, with a `None` after each [`HEARTBEAT`] without one. In a pull,
/// this call starts the transfer. A remote side serves it only once.
pub(crate) const EVENTS: &str = "rsync.events";

/// Tells a receiving host that the transfer has ended. It knows that of a copy without failures.
pub(crate) const END: &str = "rsync.end";

/// Longest pause in the stream of events.
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(500);

/// Maximum number of events that wait for the stream.
const MAX_EVENTS: usize = 8192;

/// What the command asks of the host.
#[derive(Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) words: Vec<OsString>,
    pub(crate) lists: BTreeMap<OsString, Vec<u8>>,
    /// The paths, without their hosts.
    pub(crate) sources: Vec<OsString>,
    pub(crate) destination: OsString,
    pub(crate) is_pull: bool,
    /// In a pull, the [`ReceivingEnd::file_name`] of the command.
    pub(crate) file_name: Option<OsString>,
}

/// The answer to a job, with the [`ReceivingEnd::file_name`] of the host.
pub(crate) type JobAnswer = Result<Option<OsString>, Error>;

/// The part of a host in a run.
enum HostRole {
    Sender(SendingEnd),
    Receiver(ReceivingEnd),
}

/// Gives the node of a host its job, and returns the encoded `JobAnswer`. `node` is set before the
/// first call.
pub fn serve(
    job: &[u8],
    mut builder: FileNodeBuilder,
    node: Arc<OnceLock<FileNode>>,
) -> io::Result<(FileNodeBuilder, Vec<u8>)> {
    let (queued, waiting) = mpsc::sync_channel(MAX_EVENTS);
    let events: EventCallback = Arc::new(move |event: Event| {
        if queued.send(event).is_err() {
            tracing::debug!(target: "octopii::rsync::host", "dropped an event, because the client \
                no longer reads events");
        }
    });

    let mut router = Router::new();
    let answer: JobAnswer = match open(job, &events) {
        Ok(HostRole::Sender(sender)) => {
            register_events(&mut router, node, waiting, Some(sender));
            Ok(None)
        }
        Ok(HostRole::Receiver(mut receiver)) => {
            receiver.ending = Some(Arc::clone(&events));
            builder = receiver.install(builder);
            register_events(&mut router, Arc::clone(&node), waiting, None);
            router.register(END, move |_: Context, (): ()| {
                end(node.wait().clone(), Arc::clone(&events), 0).map(Ok)
            });
            Ok(receiver.file_name)
        }
        Err(refusal) => Err(refusal),
    };

    // The command can wait for a pager.
    let options = ServerOptions { stream_idle: LONGEST_WAIT, ..ServerOptions::default() };
    let answer = Bincode::encode(&answer).map_err(io::Error::other)?;
    Ok((builder.router(router).server_options(options), answer))
}

fn register_events(
    router: &mut Router,
    node: Arc<OnceLock<FileNode>>,
    waiting: mpsc::Receiver<Event>,
    sender: Option<SendingEnd>,
) {
    // A second stream would lack the events that were lost with the first one.
    let unused = Mutex::new(Some((waiting, sender)));
    router.register_server_stream(EVENTS, move |context: Context, (): ()| {
        let Some((waiting, sender)) = unused.lock().take() else {
            return ready(Err(Status::new(Code::DataLoss, "the host's messages were interrupted")));
        };
        let node = node.wait();
        if let Some(sender) = sender {
            node.executor().handle().spawn(send(sender, node.clone(), context.remote_addr));
        }
        ready(Ok(stream_of(waiting, node.executor().clone())))
    });
    router.allow_any_deadline(EVENTS);
}

/// Returns the events of a queue, and the heartbeats between them.
fn stream_of(
    waiting: mpsc::Receiver<Event>,
    executor: Executor,
) -> impl Stream<Item = Result<Option<Event>, Status>> {
    let next_batch = |waiting: mpsc::Receiver<Event>| {
        let mut batch = match waiting.recv_timeout(HEARTBEAT) {
            Ok(first) => vec![Some(first)],
            Err(RecvTimeoutError::Timeout) => vec![None],
            Err(RecvTimeoutError::Disconnected) => return None,
        };
        batch.extend(waiting.try_iter().take(MAX_EVENTS).map(Some));
        Some((batch, waiting))
    };
    let batches = stream::unfold(waiting, move |waiting| {
        let executor = executor.clone();
        async move { executor.blocking(move || next_batch(waiting)).await }
    });
    batches.flat_map(stream::iter).map(Ok)
}

/// Lets the running writes of `--inplace` on a host finish, also if the command has gone.
pub fn finish_writes() -> BoxFuture<'static, ()> {
    Box::pin(WRITES.finish())
}

fn open(job: &[u8], events: &EventCallback) -> Result<HostRole, Error> {
    let unknown = |e| {
        Error::new(
            ExitCode::UNSUPPORTED,
            format!(
                "the host does not understand the request ({e}): run the same version of Octopii \
                 on both sides"
            ),
        )
    };
    let Job { words, lists, sources, destination, is_pull, file_name } =
        Bincode::decode(job).map_err(unknown)?;
    let paths = sources.iter().chain([&destination]).cloned().collect();
    let mut options = Options {
        paths,
        lists: Arc::new(Mutex::new(lists)),
        is_remote: true,
        ..Options::parse(&words)?
    };
    if is_pull {
        let sources = sources.iter().map(|path| expand(path)).collect::<Result<Vec<_>, _>>()?;
        return Ok(HostRole::Sender(SendingEnd {
            options: Arc::new(options),
            sources: sources.concat(),
            file_name,
            events: Arc::clone(events),
            local: None,
            // After a loss, the command logs in again, and the next remote side continues.
            retries: 0,
        }));
    }

    for dir in options.link_dest.iter_mut().chain(&mut options.backup_dir) {
        *dir = expand_home(dir)?;
    }
    let [path] = &expand(&destination)?[..] else {
        return Err(Error::new(
            ExitCode::SELECTION,
            format!("{} matches several destinations: name one", destination.display()),
        ));
    };
    ReceivingEnd::new(&options, &sources, path.as_ref(), events).map(HostRole::Receiver)
}

async fn send(sender: SendingEnd, node: FileNode, to: SocketAddr) {
    let events = Arc::clone(&sender.events);
    let sent = sender.run(&node, to).await;
    end(node, events, sent.bytes).await;
}

async fn end(node: FileNode, events: EventCallback, sent: u64) {
    node.executor().blocking(move || events(Event::End(sent))).await;
}

/// Expands a leading `~` or `~USER` in the value of an option.
fn expand_home(typed: &OsStr) -> Result<OsString, Error> {
    let mut names = Path::new(typed).iter();
    let Some(first) = names.next().filter(|first| first.as_bytes().starts_with(b"~")) else {
        return Ok(typed.to_owned());
    };
    let home = expand(first)?.pop().unwrap_or_else(|| first.to_owned());
    Ok(Path::new(&home).join(names).into())
}

/// Lets the shell expand wildcards and a leading `~`, as it does for rsync. All other characters
/// are quoted.
fn expand(typed: &OsStr) -> Result<Vec<OsString>, Error> {
    let is_wild = |byte: &u8| b"*?[]".contains(byte);
    if !typed.as_bytes().starts_with(b"~") && !typed.as_bytes().iter().any(is_wild) {
        return Ok(vec![typed.to_owned()]);
    }
    let mut line = b"printf '%s\\0' ".to_vec();
    let mut bytes = typed.as_bytes().iter().peekable();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\n' => line.extend(b"'\n'"),
            b'\\' => line.extend([b'\\', *bytes.next_if(|next| is_wild(next)).unwrap_or(byte)]),
            _ if is_wild(byte)
                || byte.is_ascii_alphanumeric()
                || b"~/._-!".contains(byte)
                || !byte.is_ascii() =>
            {
                line.push(*byte);
            }
            _ => line.extend([b'\\', *byte]),
        }
    }
    let mut shell = Command::new("/bin/sh");
    shell
        .arg("-c")
        .arg(OsString::from_vec(line))
        .envs(std::env::var_os(LOGIN_HOME).map(|home| ("HOME", home)));
    let failed = |why: String| {
        Error::new(ExitCode::SELECTION, format!("cannot expand {}: {why}", typed.display()))
    };
    let output = shell.stdin(Stdio::null()).output().map_err(|e| failed(e.to_string()))?;
    let paths = match output.stdout.strip_suffix(b"\0") {
        Some(paths) if output.status.success() => paths,
        _ => return Err(failed(String::from_utf8_lossy(&output.stderr).into())),
    };
    Ok(paths.split(|byte| *byte == 0).map(|path| OsStr::from_bytes(path).to_owned()).collect())
}
