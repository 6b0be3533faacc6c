//! The two roles of a run: sender and receiver. Each can be in the command or on the host.

mod failures;
pub(super) mod host;
mod receiver;
mod sender;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use octopii_sha256::internal::HashCache;
use octopii_vfs::DirHandle;
use serde::{Deserialize, Serialize};

pub(super) use self::receiver::ReceivingEnd;
pub(super) use self::sender::SendingEnd;
use super::change::{Change, ChangeCallback, Progress};
use super::error::ExitCode;

/// Purpose of a transfer that gives its only file the name of the destination.
const ONE_FILE: &str = "file";
/// The same for an empty directory, which must not replace an existing file.
const ONE_DIRECTORY: &str = "directory";

/// Time without an answer of the receiver after which a run without `--timeout` fails. It can wait
/// for a pager.
pub(super) const LONGEST_WAIT: Duration = Duration::from_secs(24 * 3600);

/// Maximum number of consecutive attempts to continue after an interruption.
pub(super) const RETRIES: u32 = 5;

/// What an end tells the command.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Event {
    Change(Change),
    /// The only file has this name at the source, and another one at the destination.
    Renamed(Vec<u8>),
    Progress(Progress),
    /// Something has failed, with this exit code.
    Failed(ExitCode, String),
    /// The last event, with the numbers of content bytes that were sent.
    End(u64),
    /// A file was stored although it has changed while it was read.
    InUse(String),
}

/// Gets the events. It can block.
pub(super) type EventCallback = Arc<dyn Fn(Event) + Send + Sync>;

/// What both ends of a local copy share.
pub(super) struct LocalCopy {
    /// The sources, as soon as the sender has opened them. The receiver clones files from there.
    source: OnceLock<DirHandle>,
    hash_cache: HashCache,
}

impl LocalCopy {
    pub(super) fn new() -> Self {
        Self { source: OnceLock::new(), hash_cache: HashCache::for_readers(2) }
    }
}

fn changes(events: &EventCallback) -> ChangeCallback {
    let events = Arc::clone(events);
    Arc::new(move |change| events(Event::Change(change)))
}

#[cfg(test)]
mod tests {
    use octopii_ssh::internal::start_alone;
    use octopii_transport::Executor;

    use super::*;
    use crate::options::Options;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_host_cannot_send_a_link_and_then_a_directory_through_it() {
        let dir = tempfile::tempdir().unwrap();
        let executor = Executor::new(tokio::runtime::Handle::current());
        let path = |name: &str| dir.path().join(name).into_os_string();
        for name in ["site", "victim"] {
            std::fs::create_dir(path(name)).unwrap();
        }
        std::fs::write(path("site/page"), "").unwrap();
        std::os::unix::fs::symlink(path("victim"), path("link")).unwrap();
        let (options, events): (_, EventCallback) =
            (Arc::new(Options::parse(&["-a".into()]).unwrap()), Arc::new(drop));
        let receiver =
            ReceivingEnd::new(&options, &[path("site/")], path("out").as_ref(), &events).unwrap();
        let (local, own) =
            start_alone(&executor, LONGEST_WAIT, &|it| receiver.install(it)).await.unwrap();
        for (source, file_name) in [("link", receiver.file_name.clone()), ("site/", None)] {
            let (options, events, sources) =
                (Arc::clone(&options), Arc::clone(&events), vec![path(source)]);
            SendingEnd {
                options,
                sources,
                file_name,
                events,
                local: Some(Arc::new(LocalCopy::new())),
                retries: 0,
            }
            .run(local.node(), own)
            .await;
        }
        local.close().await;
        assert!(dir.path().join("out").is_symlink() && !dir.path().join("victim/page").exists());
        assert!(receiver.defect.lock().is_some());
    }
}
