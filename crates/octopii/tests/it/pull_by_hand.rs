//! Sharing nodes by hand, which lack the methods or ignore the options of a request.
//!
//! The messages follow `octopii-transfer/formats/transfer.md`.

use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use futures_util::stream::empty;
use octopii::OctopiiNode;
use octopii::identity::PeerRole;
use octopii::internal::local_authority;
use octopii::transfer::{Fetch, TransferId};
use octopii::vfs::RealVfs;
use octopii_rpc::{Code, Context, Router, Server, ServerOptions, Status, StreamKind};
use octopii_transfer::{Transfer, TransferError, TransferOptions, TransferPlan};
use octopii_transport::{Endpoint, EndpointOptions, Executor};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tempfile::tempdir;

use crate::config;
use crate::fetch::{code, put, start};
use crate::pull::files;

#[derive(Serialize, Deserialize)]
struct FetchRequest {
    transfer: [u8; 16],
    content: Requested,
    compress: Option<i32>,
    rate_limit: Option<u64>,
}

#[derive(Serialize, Deserialize)]
enum Requested {
    Path(String),
    Digest([u8; 32]),
}

#[derive(Serialize, Deserialize)]
struct PullRequest {
    fetch: FetchRequest,
    options: PullOptions,
}

#[derive(Serialize, Deserialize)]
struct PullOptions {
    no_resume: bool,
    checksum: bool,
    delete: bool,
    dry_run: bool,
    no_links: bool,
    strict: bool,
    archive: bool,
    exclude: String,
    selected: Option<Selected>,
    changed: Option<Changes>,
}

#[derive(Serialize, Deserialize)]
struct Selected(Vec<(ByteBuf, u8)>);

#[derive(Serialize, Deserialize)]
struct Changes(Vec<(ByteBuf, u8)>);

/// Sets the options of one transfer.
type Step = fn(&mut TransferPlan) -> &mut TransferPlan;

/// Answers each request with the transfers in `script`.
#[derive(Clone)]
struct Holder {
    transfer: Transfer,
    source: PathBuf,
    script: Arc<Mutex<Vec<Step>>>,
}

impl Holder {
    async fn send(self, to: SocketAddr, request: FetchRequest) -> Result<(), Status> {
        let script = self.script.lock().unwrap().clone();
        for set in script {
            let mut plan = TransferPlan::push();
            plan.set_purpose("octopii.fetch".to_owned())
                .set_id(Some(TransferId(u128::from_le_bytes(request.transfer))));
            set(&mut plan);
            let sent = self.transfer.execute((&self.source).into(), vec![to], plan).await.remove(0);
            let sent = sent.or_else(TransferError::into_receipt);
            sent.map_err(|e| Status::new(Code::Aborted, e.to_string()))?;
        }
        Ok(())
    }
}

/// A node, and a holder of the directory `site` in `home`.
struct Pair<'a> {
    home: &'a Path,
    node: OctopiiNode,
    holder: Holder,
    addr: SocketAddr,
}

impl Pair<'_> {
    /// Returns a fetch into `copies/`, which the holder answers with these transfers.
    fn fetch(&self, script: &[Step]) -> Fetch {
        *self.holder.script.lock().unwrap() = script.to_vec();
        self.node.fetch(self.addr, "site", self.home.join("copies/"))
    }

    fn copies(&self) -> String {
        files(&self.home.join("copies"))
    }
}

async fn with_holder(is_old: bool, test: impl AsyncFnOnce(Pair<'_>)) {
    let home = tempdir().unwrap();
    let home = home.path();
    put(home, "site/a", b"theirs");
    let node = start(config(home, "b"), |node| node).await;
    let authority = local_authority(&RealVfs, &home.join("authority")).unwrap();
    let identity = authority.issue_as(77, PeerRole::Member).unwrap();
    let executor = Executor::new(tokio::runtime::Handle::current());
    let endpoint = Endpoint::bind(&executor, &identity, EndpointOptions::default()).unwrap();
    let transfer =
        Transfer::start(&endpoint, RealVfs::shared(), TransferOptions::default()).unwrap();
    let holder = Holder { transfer, source: home.join("site"), script: Arc::default() };
    let (mut router, serving) = (Router::new(), holder.clone());
    let serve = move |context: Context, request| {
        let sending = serving.clone().send(context.remote_addr, request);
        async move { sending.await.map(|()| empty::<Result<(), Status>>()) }
    };
    if !is_old {
        router.register_server_stream("octopii.pull", move |context, request: PullRequest| {
            serve(context, request.fetch)
        });
    }
    let _server =
        Server::spawn(&endpoint, StreamKind::Rpc, router, ServerOptions::default()).unwrap();
    Box::pin(test(Pair { home, node, holder, addr: endpoint.local_addr() })).await;
}

const PLAIN: Step = |plan| plan;
const DELETE: Step = |plan| plan.set_delete(true);

#[tokio::test]
async fn older_node_is_named() {
    with_holder(true, async |pair| {
        let error = pair.fetch(&[PLAIN]).await.unwrap_err();
        assert_eq!(code(&error), Some(Code::Unimplemented));
        assert!(error.to_string().contains("to 0.1.6 first"), "{error}");
    })
    .await;
}

#[tokio::test]
async fn peer_removes_only_what_the_caller_allows() {
    with_holder(false, async |pair| {
        pair.fetch(&[PLAIN]).await.unwrap();
        for path in ["copies/site/x", "copies/site/y.key"] {
            put(pair.home, path, b"mine");
        }
        pair.fetch(&[DELETE]).await.unwrap_err();
        pair.fetch(&[DELETE]).delete().max_delete(1).await.unwrap_err();
        pair.fetch(&[DELETE]).delete().dry_run().await.unwrap_err();
        assert_eq!(pair.copies(), "site/a site/x site/y.key");
        pair.fetch(&[DELETE]).delete().exclude("*.key").await.unwrap();
        assert_eq!(pair.copies(), "site/a site/y.key");
    })
    .await;
}

#[tokio::test]
async fn peer_writes_only_what_the_caller_allows() {
    with_holder(false, async |pair| {
        // A dry run of the peer is no success.
        pair.fetch(&[|plan| plan.set_dry_run(true)]).await.unwrap_err();
        symlink("a", pair.home.join("site/link")).unwrap();
        let renamed: Step = |plan| plan.set_name(Some("other".into()));
        let second: Step = |plan| plan.set_source_id(Some("another source".into()));
        pair.fetch(&[renamed, second]).links(false).await.unwrap();
        assert_eq!(pair.copies(), "site/a");
        put(pair.home, "copies/site/a", b"mine");
        pair.fetch(&[PLAIN]).exclude("a").await.unwrap_err();
        assert_eq!(std::fs::read(pair.home.join("copies/site/a")).unwrap(), b"mine");
    })
    .await;
}

#[tokio::test]
async fn peer_sends_an_archive_only_on_request() {
    with_holder(false, async |pair| {
        let archive: Step = |plan| plan.set_archive(true);
        let (source, copy) = (pair.home.join("site"), pair.home.join("copies/site"));
        std::fs::hard_link(source.join("a"), source.join("b")).unwrap();
        symlink("/outside", source.join("link")).unwrap();
        pair.fetch(&[archive]).await.unwrap_err();
        pair.fetch(&[PLAIN]).await.unwrap_err().into_fetched().unwrap();
        assert_eq!(pair.copies(), "site/a site/b");
        pair.fetch(&[archive]).archive().await.unwrap();
        assert_eq!(copy.join("link").read_link().unwrap(), Path::new("/outside"));
    })
    .await;
}
