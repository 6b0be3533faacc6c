//! The end on the host. The command asks it for its events until the last one.
//! `octopii-ssh/formats/ssh.md` describes that.
//!
//! A slow reader of the output thus slows the transfer down, instead of filling a queue.
//!
//! A host keeps nothing between logins. After a loss, the next remote side gets the same job, and
//! finds the complete files unchanged.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use octopii_files::internal::{FileNode, FileNodeBuilder};
use octopii_rpc::{Bincode, Codec, Context, Router};
use octopii_ssh::internal::LOGIN_HOME;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{Event, EventCallback, ReceivingEnd, SendingEnd};
use crate::change::Change;
use crate::error::{Error, ExitCode};
use crate::layers::running_writes::WRITES;
use crate::options::Options;

/// Returns the next events for a growing number, and the same ones again for the same number.
pub(crate) const EVENTS: &str = "rsync.events";

/// Tells a receiving host that the transfer has ended. It knows that of a copy without failures.
pub(crate) const END: &str = "rsync.end";

/// Time for which a call waits for the first event.
pub(crate) const WAIT: Duration = Duration::from_millis(500);

/// Time for which the answer of a receiving host waits for the last event. That event usually
/// follows the others at once, and would otherwise need a further round trip.
const LINGER: Duration = Duration::from_millis(20);

/// Maximum number of events that wait for the command, and of the bytes of names in one answer.
const MAX_EVENTS: usize = 8192;
const MAX_NAMES: usize = 1 << 20;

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

/// The events on their way to the command.
struct EventQueue {
    waiting: mpsc::Receiver<Event>,
    /// The number of the latest call.
    latest: Option<u64>,
    /// The answer to that call.
    answer: Vec<Event>,
}

/// Gives the node of a host its job, and returns the `JobAnswer` in JSON. `node` is set before the
/// first call.
pub fn serve(
    job: &[u8],
    builder: FileNodeBuilder,
    node: Arc<OnceLock<FileNode>>,
) -> (FileNodeBuilder, String) {
    let (queued, waiting) = mpsc::sync_channel(MAX_EVENTS);
    let events: EventCallback = Arc::new(move |event: Event| {
        if queued.send(event).is_err() {
            tracing::debug!(target: "octopii::rsync::host", "dropped an event, because the client \
                no longer reads events");
        }
    });
    let (builder, sender, answer): (_, _, JobAnswer) = match open(job, &events) {
        Ok((sender, None)) => (builder, Some(sender), Ok(None)),
        Ok((_, Some(mut receiver))) => {
            receiver.ending = Some(Arc::clone(&events));
            (receiver.install(builder), None, Ok(receiver.file_name))
        }
        Err(refusal) => (builder, None, Err(refusal)),
    };

    // The events of a sender must arrive before the files that they describe.
    let linger = if sender.is_some() { Duration::ZERO } else { LINGER };
    let sender = Mutex::new(sender);
    let queue = Arc::new(Mutex::new(EventQueue { waiting, latest: None, answer: Vec::new() }));
    let mut router = Router::new();
    let own = Arc::clone(&node);
    let ending = Arc::clone(&events);
    router.register(END, move |_: Context, (): ()| end(own.wait().clone(), Arc::clone(&ending), 0));

    router.register(EVENTS, move |context: Context, number: u64| {
        let node = node.wait().clone();
        let queue = Arc::clone(&queue);
        let events = Arc::clone(&events);
        // The first call starts a pull.
        if let Some(sender) = sender.lock().take() {
            let own = node.clone();
            node.executor().handle().spawn(async move {
                let sent = sender.run(&own, context.remote_addr).await;
                end(own, events, sent.bytes).await
            });
        }
        async move { Ok(node.executor().blocking(move || take(&queue, number, linger)).await) }
    });
    (builder.router(router), serde_json::json!(answer).to_string())
}

/// Lets the running writes of `--inplace` on a host finish, also if the command has gone.
pub fn finish_writes() -> BoxFuture<'static, ()> {
    Box::pin(WRITES.finish())
}

fn open(job: &[u8], events: &EventCallback) -> Result<(SendingEnd, Option<ReceivingEnd>), Error> {
    let unknown = |e| {
        Error::new(
            ExitCode::UNSUPPORTED,
            format!(
                "the host does not understand the request ({e}): run the same version of Octopii \
                 on both sides"
            ),
        )
    };
    let Job { words, lists, mut sources, destination, is_pull, file_name } =
        Bincode::decode(job).map_err(unknown)?;
    let paths = sources.iter().chain([&destination]).cloned().collect();
    let mut options = Options {
        paths,
        lists: Arc::new(Mutex::new(lists)),
        is_remote: true,
        ..Options::parse(&words)?
    };
    if !is_pull {
        for dir in options.link_dest.iter_mut().chain(&mut options.backup_dir) {
            *dir = expand_home(dir)?;
        }
    }
    let options = Arc::new(options);
    let mut receiver = None;
    if is_pull {
        sources = sources.iter().map(|path| expand(path)).collect::<Result<Vec<_>, _>>()?.concat();
    } else {
        let [path] = &expand(&destination)?[..] else {
            return Err(Error::new(
                ExitCode::SELECTION,
                format!("{} matches several destinations: name one", destination.display()),
            ));
        };
        receiver = Some(ReceivingEnd::new(&options, &sources, path.as_ref(), events)?);
    }
    // After a loss, the command logs in again, and the next remote side continues.
    Ok((
        SendingEnd {
            options,
            sources,
            file_name,
            events: Arc::clone(events),
            local: None,
            retries: 0,
        },
        receiver,
    ))
}

async fn end(node: FileNode, events: EventCallback, sent: u64) -> Result<(), octopii_rpc::Status> {
    node.executor().blocking(move || events(Event::End(sent))).await;
    Ok(())
}

/// Blocks.
fn take(queue: &Mutex<EventQueue>, number: u64, linger: Duration) -> Vec<Event> {
    let EventQueue { waiting, latest, answer } = &mut *queue.lock();
    if latest.replace(number) != Some(number) {
        *answer = Vec::new();
        let mut names = 0;
        let mut end = Instant::now() + WAIT;
        while let Ok(event) = waiting.recv_timeout(end.saturating_duration_since(Instant::now())) {
            end = end.min(Instant::now() + linger);
            let is_last = matches!(event, Event::End(_));
            names += match &event {
                Event::Change(Change::Item(item)) => item.path.len() + item.link.len(),
                Event::Change(
                    Change::Notice(text) | Change::Warning(text) | Change::Error(text),
                )
                | Event::Failed(_, text) => text.len(),
                _ => 0,
            };
            answer.push(event);
            if is_last || names > MAX_NAMES || answer.len() == MAX_EVENTS {
                break;
            }
        }
    }
    answer.clone()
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
