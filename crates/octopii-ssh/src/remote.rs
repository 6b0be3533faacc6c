//! `octopii remote`: the side on the host. It does one task, and ends with its ssh connection.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use octopii::identity::Identity;
use octopii::internal::pipe::Pipe;
use octopii::internal::{
    BulkRoute, CopyLinks, check_creatable, create_dir_durable, direct, sweep_after_success,
};
use octopii::network::Tunnels;
use octopii::release::Installed;
use octopii::transfer::{
    Destination, Digest, Existing, INBOX, InboxPolicy, Offer, ReceivePolicy, ReceivedChunk,
    ReceivedTree, Refusal, SharedPath, TreeDestination, TreeInbox, TreeOffer, TreePolicy,
    TreeTerms, display_path, encode_name,
};
use octopii::{NodeBuilder, NodeId, OctopiiNode, OctopiiRuntime, TransferError};
use tempfile::TempDir;
use tokio::net::unix::pipe::{Receiver, Sender};
use tokio::time::Instant;

use super::address::names_file;
use super::binary::{measure, open_own_binary};
use super::channel::{Channel, enlarge, pad, queue, unexpected};
use super::error::Error;
use super::message::{
    LINKS_PROTOCOL, MARKER, Message, PROTOCOL, Pong, RSYNC_PROTOCOL, Request, SILENCE, Started,
    Task,
};
use super::node::{self, NOT_REQUESTED, Network, TemporaryNode};
use super::paths::advice;
use super::paths::shell::WILDCARDS;
use super::signals::Stop;
use super::throttle::Sending;

/// Time for an earlier remote side to free its port and its partial files, and interval of the
/// checks.
const HANDOVER: Duration = Duration::from_secs(5);
const HANDOVER_CHECK: Duration = Duration::from_millis(50);

/// Port in the address that stands for the command in its tunnel. No UDP client has this port.
const TUNNEL_PORT: u16 = 22;

/// Does the jobs of [`Task::Rsync`] and [`Task::Release`]. This crate carries them as bytes.
pub trait Jobs {
    /// Prepares a node for the job of [`Task::Rsync`], and returns the answer to it. `node` is set
    /// before the first call arrives.
    fn serve_rsync(
        &self,
        job: &[u8],
        builder: NodeBuilder,
        node: Arc<OnceLock<OctopiiNode>>,
    ) -> (NodeBuilder, String);

    /// Decodes the job of [`Task::Release`].
    fn after_switch(&self, job: &[u8]) -> io::Result<AfterSwitch>;

    /// Waits for work that must outlast the command. The node shuts down afterwards.
    fn finish(&self) -> BoxFuture<'_, ()>;
}

/// Runs the user's command for the version of a release that has become current.
pub type AfterSwitch =
    Box<dyn Fn(Installed) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Removes the temporary copy of this program, and its directory.
///
/// The program needs its file no longer. If that goes now, a killed process leaves nothing behind.
pub fn remove_upload(file: &Path) {
    let removed =
        std::fs::remove_file(file).and_then(|()| file.parent().map_or(Ok(()), std::fs::remove_dir));
    if let Err(e) = removed {
        tracing::warn!(target: "octopii::ssh::remote", "cannot remove {}: {e}", display_path(file));
    }
}

/// Confirms `protocol` to the script. With a digest, first checks and syncs the uploaded file.
pub fn probe(protocol: u32, sha256: Option<Digest>) -> Result<(), Error> {
    check_protocol(protocol)?;
    if let Some(expected) = sha256 {
        verify_upload(expected).map_err(Error::failed)?;
    }
    writeln!(io::stdout(), "{MARKER} {protocol}").map_err(Error::failed)
}

/// Serves a command that speaks `protocol` on standard input and output, until it closes them.
pub fn serve<'a>(
    runtime: &'a OctopiiRuntime,
    protocol: u32,
    jobs: &'a dyn Jobs,
) -> LocalBoxFuture<'a, Result<(), Error>> {
    Box::pin(async move {
        check_protocol(protocol)?;
        let stop = Stop::listen()?.or_hangup()?;
        let mut channel = open_channel().map_err(Error::failed)?;
        let Message::Start(request) = channel.receive(SILENCE).await.map_err(Error::failed)? else {
            return Err(Error::failed(unexpected()));
        };

        let tunnels = Tunnels::default();
        let (local, started) = match start(runtime, &request, &tunnels, jobs).await {
            Ok(started) => started,
            Err(error) => {
                let refusal = Message::Failed(error.to_string());
                return channel.send(&refusal).await.map_err(Error::failed);
            }
        };

        let ended = attend(local.node(), &request, started, channel, tunnels, stop).await;
        jobs.finish().await;
        local.close().await;
        ended.map_err(Error::failed)
    })
}

fn check_protocol(protocol: u32) -> Result<(), Error> {
    if ![PROTOCOL, RSYNC_PROTOCOL, LINKS_PROTOCOL].contains(&protocol) {
        return Err(Error::failed(format!(
            "this Octopii has only protocol {PROTOCOL}, {RSYNC_PROTOCOL} and {LINKS_PROTOCOL} for ssh"
        )));
    }
    Ok(())
}

/// Tells the command that the node runs. Then carries the tunnel and answers pings, until the
/// connection ends or a signal arrives.
async fn attend(
    node: &OctopiiNode,
    request: &Request,
    started: Started,
    mut channel: Channel<Receiver, Sender>,
    tunnels: Tunnels,
    stop: Stop,
) -> io::Result<()> {
    let pipe = Arc::new(Pipe::default());
    let client: IpAddr = if started.addr.is_ipv4() {
        Ipv4Addr::LOCALHOST.into()
    } else {
        Ipv6Addr::LOCALHOST.into()
    };
    tunnels.open(SocketAddr::new(client, TUNNEL_PORT), Arc::<Pipe>::clone(&pipe));
    channel.send(&Message::Started(started)).await?;

    let command = request.client;
    let silence = request.silence();
    let measured = node.clone();
    let serving = node.executor().run(async move {
        let answer = |message| match message {
            Message::Ping(number) => {
                let sending = Some(Sending::measure(&measured, command));
                queue(
                    &pipe,
                    &Message::Pong(Pong {
                        number,
                        has_received_udp: tunnels.has_received_udp(),
                        sending,
                    }),
                )
            }
            Message::Pad(len) => pad(&pipe, len),
            _ => Err(unexpected()),
        };
        channel.carry(&pipe, silence, answer).await
    });
    let ended = tokio::select! {
        // The command of a release outlives its sender. It has a time limit.
        ended = serving.then(|ended| direct::finish_switch(node).map(|()| ended)) => ended.unwrap_or(Ok(())),
        () = stop.0 => Ok(()),
    };
    node.abort_transfers();

    // `octopii rsync` cleans up in each directory that it has finished.
    if ended.is_ok() && !matches!(request.task, Task::Rsync) {
        // An older command does not say how much it sends.
        sweep_after_success(node, request.items.max(1)).await;
    }
    ended
}

fn verify_upload(expected: Digest) -> io::Result<()> {
    if measure(open_own_binary()?)?.digest != expected {
        return Err(io::Error::other("the uploaded file is damaged"));
    }
    open_own_binary()?.sync_all()
}

/// Announces the frames, and takes standard input and output for them. They are pipes or sockets.
fn open_channel() -> io::Result<Channel<Receiver, Sender>> {
    writeln!(io::stdout(), "{MARKER}: ready")?;
    let take = |stream: &dyn AsFd| -> io::Result<OwnedFd> {
        let stream = stream.as_fd().try_clone_to_owned()?;
        rustix::io::ioctl_fionbio(&stream, true)?;
        enlarge(&stream);
        Ok(stream)
    };
    let reader = Receiver::from_owned_fd_unchecked(take(&io::stdin())?)?;
    Ok(Channel::new(reader, Sender::from_owned_fd_unchecked(take(&io::stdout())?)?))
}

async fn start(
    runtime: &OctopiiRuntime,
    request: &Request,
    tunnels: &Tunnels,
    jobs: &dyn Jobs,
) -> Result<(TemporaryNode, Started), Error> {
    let silence = request.silence();
    let Request { identity, client, port, path: typed, task, file, more, tcp, bulk, job, .. } =
        request.clone();
    let (file, task) = file.map_or((None, task), |(name, task)| (Some(name), task));
    let identity = Identity::from_pem(&identity).map_err(Error::failed)?;
    let (shares, mut shared) = match task {
        Task::Receive { .. } | Task::Rsync | Task::Release => Default::default(),
        Task::Share { .. } => shares([&typed].into_iter().chain(&more))?,
    };
    warn_of_links(task, [&typed].into_iter().chain(&more).take(shared.len().max(1)));
    let real: Arc<[_]> =
        shares.values().filter_map(|path| Some((path.canonicalize().ok()?, false))).collect();
    // Listens only where sshd has accepted the login.
    let connection = std::env::var("SSH_CONNECTION").unwrap_or_default();
    let known = connection.split(' ').nth(2).and_then(|ip| ip.parse::<IpAddr>().ok());
    let known = known.map(|ip| ip.to_canonical()).filter(|ip| UdpSocket::bind((*ip, 0)).is_ok());
    let bind = reclaim(SocketAddr::new(known.unwrap_or(Ipv4Addr::LOCALHOST.into()), port)).await;
    let place = match task {
        Task::Receive { dry_run, .. } => Place::prepare(&typed, file.as_deref(), dry_run)?,
        Task::Share { .. } | Task::Rsync | Task::Release => Place::default(),
    };
    let own = Arc::new(OnceLock::new());
    let answer = OnceLock::new();
    let permit = |builder: NodeBuilder| match task {
        Task::Rsync => {
            let (builder, text) = jobs.serve_rsync(&job, builder, Arc::clone(&own));
            answer.get_or_init(|| text);
            Ok(builder)
        }
        Task::Release => {
            let after_switch = jobs.after_switch(&job).map_err(Error::failed)?;
            Ok(builder.router(direct::serve(
                Arc::clone(&own),
                client,
                expand(&typed)?,
                after_switch,
            )))
        }
        Task::Receive { delete, force, archive, dry_run } => {
            let Place { path, name, missing, stand_in } = place.clone();
            let dir = stand_in.as_deref().map_or(path.as_path(), TempDir::path);
            // The login is the consent to replace files.
            let inbox = InboxPolicy::new(dir).existing(Existing::Replace).privileged(archive);
            let files = ClientFiles { client, inbox, name };
            let inbox = TreeInbox::new(dir)
                .existing(Existing::Replace)
                .links(true)
                .delete(delete)
                .privileged(archive);
            let trees = ClientTrees { client, force, dry_run, inbox, missing, _stand_in: stand_in };
            Ok(builder.any_order(true).receive(INBOX, files).receive_trees(INBOX, trees))
        }
        Task::Share { archive, copied } => {
            Ok(shares.iter().fold(builder, |builder, (name, path)| {
                let share =
                    SharedPath::new(path).name(name).permits(move |peer| peer.node_id == client);
                let share = share.among(Arc::clone(&real)).copy_links(copied.selected());
                builder.share_path(if archive { share.archive() } else { share })
            }))
        }
    };
    let network = Network { bind, listens: true, tunnels, is_tcp: tcp, silence };
    let mut node = node::start(runtime, identity.clone(), network, &permit).await;
    if node.is_err() && bind.port() != 0 {
        // A simultaneous command can have taken the port since the check, or another program has it
        // for TCP.
        let free = SocketAddr::new(bind.ip(), 0);
        node = node::start(runtime, identity, Network { bind: free, ..network }, &permit).await;
    }
    let local = node?;
    let node = local.node();
    if bulk {
        node.set_bulk_route(BulkRoute::Listen);
    }
    own.get_or_init(|| node.clone());
    shared.extend(answer.into_inner());
    let more = Some(shared.split_off(shared.len().min(1)));
    let shared = shared.pop().unwrap_or_default();
    let started = Started { addr: node.local_addr(), is_known: known.is_some(), shared, more };
    Ok((local, started))
}

/// Warns of surprising symbolic links in the `typed` paths of a task.
fn warn_of_links<'a>(task: Task, typed: impl Iterator<Item = &'a OsString>) {
    // `octopii rsync` has its paths in the job, and refuses the links of other users.
    if matches!(task, Task::Rsync) {
        return;
    }
    let paths: Vec<_> = typed.filter_map(|typed| expand(typed).ok()).collect();
    advice::warn_of_foreign_links(&paths);
    if matches!(task, Task::Share { archive: true, copied } if copied.selected() != CopyLinks::All)
    {
        advice::warn_of_followed_links(paths.iter());
    }
}

/// The place for received files. It is prepared once, even if the node needs a second start.
#[derive(Clone, Default)]
struct Place {
    path: PathBuf,
    /// Name of the only file, if the user has typed its full path.
    name: Option<String>,
    /// The directories of `path` that did not exist before.
    missing: Vec<PathBuf>,
    /// An empty directory that a dry run uses in place of a missing `path`.
    stand_in: Option<Arc<TempDir>>,
}

impl Place {
    fn prepare(typed: &OsStr, file: Option<&OsStr>, dry_run: bool) -> Result<Self, Error> {
        let (path, name) = split_file(typed, file)?;
        let (missing, stand_in) = prepare_directory(&path, dry_run).map_err(Error::failed)?;
        Ok(Self { path, name, missing, stand_in: stand_in.map(Arc::new) })
    }
}

/// Replaces `~` by the home directory. No shell sees the path.
fn expand(typed: &OsStr) -> Result<PathBuf, Error> {
    let typed = Path::new(if typed.is_empty() { ".".as_ref() } else { typed });
    match (typed.strip_prefix("~"), std::env::home_dir()) {
        (Ok(below), Some(home)) => Ok(home.join(below)),
        (Ok(_), None) => {
            Err(Error::failed("the login has no home directory: write the whole path"))
        }
        (Err(_), _) => Ok(typed.to_owned()),
    }
}

/// Returns the directory to receive into. If `typed` is the full path for the only `file`, also
/// returns its name.
fn split_file(typed: &OsStr, file: Option<&OsStr>) -> Result<(PathBuf, Option<String>), Error> {
    let path = expand(typed)?;
    if !path.exists() && !path.parent().is_some_and(Path::is_dir) {
        advice::warn_of_literal_path(&path);
    }
    let name = path.file_name().filter(|name| file.is_some() && names_file(typed, name));
    Ok(match name.filter(|_| path.is_file() || name == file && !path.exists()) {
        Some(name) => (Path::new(".").join(path.with_file_name("")), Some(encode_name(name))),
        None => {
            if let Some(file) = file
                && name.is_some()
                && !path.exists()
            {
                advice::warn_of_new_directory(&path, file);
            }
            (path, None)
        }
    })
}

/// Returns the paths to share by their names, and how the command fetches each of the `typed` ones.
/// Ends before a further path that cannot be shared, which the command then asks for with another
/// login.
///
/// Of an absent path with wildcards, the part that exists is shared. The command matches the rest.
fn shares<'a>(
    typed: impl Iterator<Item = &'a OsString>,
) -> Result<(BTreeMap<String, PathBuf>, Vec<String>), Error> {
    let mut shares = BTreeMap::new();
    let mut fetched = Vec::new();
    for typed in typed {
        let path = expand(typed)?;
        let existing =
            path.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(Path::new(""));
        let slash = if typed.as_encoded_bytes().ends_with(b"/") { "/" } else { "" };
        let (path, rest) = match encode_name(path.strip_prefix(existing).unwrap_or(&path)) {
            rest if rest.contains(WILDCARDS) => {
                (Path::new(".").join(existing), format!("/{rest}{slash}"))
            }
            _ => (path.clone(), String::new()),
        };
        let name = shared_name(&path);
        let is_taken = shares.get(&name).is_some_and(|other| *other != path);
        if !fetched.is_empty() && (is_taken || !path.is_file() && path.read_dir().is_err()) {
            break;
        }
        path.metadata().map_err(|e| Error::failed(format!("{}: {e}", display_path(&path))))?;
        fetched.push(format!("{name}{rest}"));
        shares.insert(name, path);
    }
    Ok((shares, fetched))
}

/// Waits until `addr` is free. Returns it, or the address with any port if it stays in use.
async fn reclaim(addr: SocketAddr) -> SocketAddr {
    let end = Instant::now() + HANDOVER;
    while addr.port() != 0 && UdpSocket::bind(addr).is_err() {
        if Instant::now() >= end {
            return SocketAddr::new(addr.ip(), 0);
        }
        tokio::time::sleep(HANDOVER_CHECK).await;
    }
    addr
}

/// Creates the destination durably, like `mkdir -p`. The receiver would close it to other users.
///
/// Returns the real paths of the directories that were missing, from the inside. A dry run gets an
/// empty directory in their place.
fn prepare_directory(dir: &Path, dry_run: bool) -> Result<(Vec<PathBuf>, Option<TempDir>), String> {
    let shown = display_path(dir);
    if dir.metadata().is_ok_and(|found| !found.is_dir()) {
        return Err(format!(
            "{shown} is not a directory: name its directory, and add --as NAME to replace it"
        ));
    }
    let dir = Path::new(".").join(dir);
    let real = dir
        .ancestors()
        .find_map(|it| Some(it.canonicalize().ok()?.join(dir.strip_prefix(it).ok()?)));
    let missing = real
        .iter()
        .flat_map(|real| real.ancestors())
        .take_while(|it| !it.exists())
        .map(Into::into)
        .collect();
    let prepared = match dry_run {
        true if dir.exists() => Ok(None),
        true => check_creatable(&dir).and_then(|()| node::private_dir()).map(Some),
        false => create_dir_durable(&dir).map(|()| None),
    };
    prepared
        .map(|stand_in| (missing, stand_in))
        .map_err(|e| format!("cannot create {shown}: {e}; choose another directory or user"))
}

/// Returns the name under which `path` is shared.
fn shared_name(path: &Path) -> String {
    let real = path.canonicalize().unwrap_or_default();
    path.file_name().or(real.file_name()).map_or("root".into(), encode_name)
}

/// An inbox for the files of the command alone. The other hosts have certificates too.
struct ClientFiles {
    client: NodeId,
    inbox: InboxPolicy,
    /// Replaces the name of the offer.
    name: Option<String>,
}

impl ReceivePolicy for ClientFiles {
    fn accept(&self, offer: &Offer) -> Result<Destination, Refusal> {
        if offer.peer.node_id == self.client {
            let mut offer = offer.clone();
            offer.name = self.name.clone().or(offer.name);
            self.inbox.accept(&offer)
        } else {
            Err(Refusal::rejected(NOT_REQUESTED))
        }
    }

    fn received(&self, _: ReceivedChunk) {}

    fn is_privileged(&self, offer: &Offer) -> bool {
        self.inbox.is_privileged(offer)
    }
}

/// The same for directories.
struct ClientTrees {
    client: NodeId,
    force: bool,
    dry_run: bool,
    inbox: TreeInbox,
    /// The destination and the directories above it, as far as they were missing.
    missing: Vec<PathBuf>,
    _stand_in: Option<Arc<TempDir>>,
}

impl TreePolicy for ClientTrees {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        if (offer.peer.node_id, offer.dry_run) == (self.client, self.dry_run) {
            self.inbox.accept(offer)
        } else {
            Err(Refusal::rejected(NOT_REQUESTED))
        }
    }

    fn received(&self, _: ReceivedTree) {}

    /// After the refusal of an overlap, the new directories would stay in the source.
    fn failed(&self, _: &TreeOffer, _: &TransferError) {
        if let Err(e) = self.missing.iter().try_for_each(std::fs::remove_dir) {
            tracing::debug!(target: "octopii::ssh::remote", "a new directory stays: {e}");
        }
    }

    fn is_privileged(&self, offer: &TreeOffer) -> bool {
        self.inbox.is_privileged(offer)
    }

    fn terms(&self, _: &TreeOffer) -> TreeTerms {
        let mut terms = TreeTerms::default();
        // An empty source is often a missing mount or a failed build.
        terms.refuses_empty_source = !self.force;
        terms.allows_any_link_dest = true;
        terms.stands_for = self.missing.first().filter(|_| self.dry_run).cloned();
        terms
    }

    fn directories(&self) -> Vec<PathBuf> {
        if self.dry_run { Vec::new() } else { self.inbox.directories() }
    }
}

#[cfg(test)]
mod tests {
    use octopii::identity::{ClusterAuthority, PeerRole};

    use super::*;

    /// The tests give no task with a job.
    struct NoJobs;

    impl Jobs for NoJobs {
        fn serve_rsync(
            &self,
            _: &[u8],
            _: NodeBuilder,
            _: Arc<OnceLock<OctopiiNode>>,
        ) -> (NodeBuilder, String) {
            unreachable!()
        }

        fn after_switch(&self, _: &[u8]) -> io::Result<AfterSwitch> {
            unreachable!()
        }

        fn finish(&self) -> BoxFuture<'_, ()> {
            unreachable!()
        }
    }

    const CLIENT: NodeId = 1;
    const HOST: NodeId = 2;
    const OTHER_HOST: NodeId = 3;

    /// A command with its authority, and the directories `site` and `there`.
    struct Scene {
        runtime: OctopiiRuntime,
        authority: ClusterAuthority,
        dir: TempDir,
    }

    impl Scene {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            for name in ["site", "there"] {
                std::fs::create_dir(dir.path().join(name)).unwrap();
            }
            std::fs::write(dir.path().join("site/page"), "page").unwrap();
            Self {
                runtime: OctopiiRuntime::new(1),
                authority: ClusterAuthority::generate().unwrap(),
                dir,
            }
        }

        fn path(&self, name: &str) -> PathBuf {
            self.dir.path().join(name)
        }

        async fn remote(&self, task: Task) -> OctopiiNode {
            let identity = self.authority.issue_as(HOST, PeerRole::Client).unwrap().to_pem();
            let request = Request {
                tcp: false,
                bulk: false,
                silence: None,
                items: 1,
                identity,
                client: CLIENT,
                port: 0,
                path: self.path("there").into(),
                task,
                file: None,
                more: Vec::new(),
                job: Vec::new(),
            };
            start(&self.runtime, &request, &Tunnels::default(), &NoJobs)
                .await
                .unwrap()
                .0
                .node()
                .clone()
        }

        async fn node(&self, authority: &ClusterAuthority, id: NodeId) -> OctopiiNode {
            let (identity, bind) =
                (authority.issue_as(id, PeerRole::Client).unwrap(), ([127, 0, 0, 1], 0).into());
            let network = Network {
                bind,
                listens: false,
                tunnels: &Tunnels::default(),
                is_tcp: false,
                silence: SILENCE,
            };
            node::start(&self.runtime, identity, network, &Ok).await.unwrap().node().clone()
        }

        /// Sends a file and a directory, and checks that both fail with these words.
        async fn is_refused(&self, from: &OctopiiNode, to: SocketAddr, words: &str) {
            for source in ["site/page", "site"] {
                let error = from.transfer(self.path(source), to).await.unwrap_err().to_string();
                assert!(error.contains(words), "{source}: {error}");
            }
            assert!(!self.path("there/page").exists() && !self.path("there/site").exists());
        }
    }

    #[test]
    fn only_the_command_can_write_and_only_as_it_has_asked() {
        let scene = Scene::new();
        scene.runtime.block_on(Box::pin(async {
            let remote = scene
                .remote(Task::Receive {
                    delete: false,
                    force: false,
                    archive: false,
                    dry_run: false,
                })
                .await;
            let addr = remote.local_addr();
            let stranger = scene.node(&ClusterAuthority::generate().unwrap(), CLIENT).await;
            stranger.connect(addr).await.unwrap_err();
            scene
                .is_refused(&scene.node(&scene.authority, OTHER_HOST).await, addr, "has not asked")
                .await;
            let client = scene.node(&scene.authority, CLIENT).await;
            client.transfer(scene.path("site"), addr).delete().await.unwrap_err();
            client.transfer(scene.path("site"), addr).await.unwrap();
            client.fetch(addr, "there", scene.path("copy")).await.unwrap_err();
        }));
    }

    #[test]
    fn only_the_command_can_read_and_nobody_can_write() {
        let scene = Scene::new();
        scene.runtime.block_on(Box::pin(async {
            let remote = scene.remote(Task::plain_share()).await;
            let addr = remote.local_addr();
            let other = scene.node(&scene.authority, OTHER_HOST).await;
            other.fetch(addr, "there", scene.path("copy")).await.unwrap_err();
            let client = scene.node(&scene.authority, CLIENT).await;
            client.fetch(addr, "there/../site", scene.path("copy")).await.unwrap_err();
            client.fetch(addr, "there", scene.path("copy")).await.unwrap();
            scene.is_refused(&client, addr, "has not asked").await;
            // The host cannot use the connection of a pull to send something else.
            let connections = remote.connections();
            let back =
                connections.iter().find(|connection| connection.peer.node_id == CLIENT).unwrap();
            scene.is_refused(&remote, back.remote, "has not asked").await;
        }));
    }
}
