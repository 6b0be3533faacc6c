//! Tests of a client that asks several nodes: which answers it accepts, and which errors it returns
//! if the outcome is unknown.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use octopii::identity::{
    ClusterAuthority, PeerRole, RevocationSubject, RevokeRequest, TokenRequest,
};
use octopii::internal::local_authority;
use octopii::kv::WatchError;
use octopii::raft::{KvCommand, MembershipChange};
use octopii::rpc::{Bincode, Codec, Context, Router, ServerOptions};
use octopii::vfs::RealVfs;
use octopii::{Client, Code, Config, IdentitySource, OctopiiRuntime, Status};
use octopii_rpc::{Server, StreamKind};
use octopii_testkit::{DEADLINE, eventually, loopback, simulated};
use octopii_transport::{Endpoint, EndpointOptions, Resolve};

use crate::fixture;

const SOON: Duration = Duration::from_secs(20);
const METHODS: [&str; 9] = [
    "octopii.status",
    "octopii.propose_numbered",
    "octopii.query",
    "octopii.member",
    "octopii.issued_rights",
    "octopii.token.create",
    "octopii.token.create_limited",
    "octopii.token.revoke",
    "octopii.revoke",
];

/// A certificate holder that returns the same answer to every request, or no answer.
struct FixedAnswerNode {
    endpoint: Endpoint,
    asked: Arc<AtomicUsize>,
    /// Whether the node confirms no quorum.
    is_frozen: Arc<AtomicBool>,
    _server: Server,
}

impl FixedAnswerNode {
    fn new(
        authority: &ClusterAuthority,
        (id, role): (u64, PeerRole),
        answer: impl Into<Option<Result<Bytes, Status>>>,
    ) -> Self {
        let answer = answer.into();
        let identity = authority.issue_as(id, role).unwrap();
        // A client can probe this port on the real loopback, where nothing else may have it.
        let options = EndpointOptions { bind: crate::free_address(), ..EndpointOptions::default() };
        let endpoint = loopback::endpoint(&identity, options);
        let (asked, mut router) = (Arc::new(AtomicUsize::new(0)), Router::new());
        for method in METHODS {
            let (counting, answer) = (Arc::clone(&asked), answer.clone());
            router.register_raw(method, move |_: Context, _: Bytes| {
                counting.fetch_add(1, Ordering::Relaxed);
                let answer = answer.clone();
                async move {
                    match answer {
                        Some(answer) => answer,
                        None => std::future::pending().await,
                    }
                }
            });
        }
        let is_frozen = Arc::new(AtomicBool::new(false));
        let frozen = Arc::clone(&is_frozen);
        router.register("octopii.position", |_: Context, _: bool| async { Ok(None::<u64>) });
        router.register_raw("octopii.quorum", move |_: Context, body: Bytes| {
            let is_frozen = frozen.load(Ordering::Relaxed);
            async move { if is_frozen { std::future::pending().await } else { Ok(body) } }
        });
        let server =
            Server::spawn(&endpoint, StreamKind::Rpc, router, ServerOptions::default()).unwrap();
        Self { endpoint, asked, is_frozen, _server: server }
    }

    fn asked(&self) -> usize {
        self.asked.load(Ordering::Relaxed)
    }
}

fn client(authority: &ClusterAuthority, nodes: &[&FixedAnswerNode]) -> Client {
    let identity = authority.issue_as(1 << 61, PeerRole::Operator).unwrap();
    let nodes = nodes.iter().map(|node| node.endpoint.local_addr());
    fixture::client(&identity, nodes, SOON)
}

fn token_request() -> TokenRequest {
    TokenRequest {
        role: "member".to_owned(),
        lifetime_secs: 60,
        node_id: None,
        addresses: Vec::new(),
    }
}

#[simulated]
async fn clients_accept_answers_only_from_members() {
    let authority = ClusterAuthority::generate().unwrap();
    let answer = || Ok(Bytes::from_static(b"done"));
    let others = [
        FixedAnswerNode::new(&authority, (50, PeerRole::Client), answer()),
        FixedAnswerNode::new(&authority, (51, PeerRole::Operator), answer()),
    ];
    let member = FixedAnswerNode::new(&authority, (1, PeerRole::Member), Ok("true".into()));
    // The client skips the first two nodes, which are not members.
    let client_of_all = client(&authority, &[&others[0], &others[1], &member]);
    assert_eq!(client_of_all.propose("x".into()).await.unwrap(), "true");
    assert_eq!(client_of_all.query("x".into()).await.unwrap(), "true");
    for other in &others {
        let alone = client(&authority, &[other]);
        let outcomes = [
            alone.propose("x".into()).await.map(drop),
            alone.query("x".into()).await.map(drop),
            alone.query_at(other.endpoint.local_addr(), "x".into()).await.map(drop),
            alone.status_of(other.endpoint.local_addr()).await.map(drop),
            alone.create_token(&token_request()).await.map(drop),
            alone.change_membership(&MembershipChange::Remove { id: 1 }).await,
            alone.revoke(&RevokeRequest::Node(1)).await,
        ];
        for outcome in outcomes {
            let status = outcome.unwrap_err();
            assert_eq!(
                status.code,
                Code::Unavailable,
                "the change must not have been made: {}",
                status.message
            );
            assert!(status.message.contains("instead of a member"), "{}", status.message);
        }
        assert_eq!(other.asked(), 0);
    }
    assert_eq!(member.asked(), 2);
}

/// The issuing node revokes, and its answer is lost. The next node returns only that it does not
/// issue.
#[simulated]
async fn uncertain_revocation_is_reported_as_unknown() {
    let authority = ClusterAuthority::generate().unwrap();
    let node = |id, answer| FixedAnswerNode::new(&authority, (id, PeerRole::Member), answer);
    let refusing = |code| Err(Status::new(code, "refused by the test"));
    let (lost, late) =
        (node(1, refusing(Code::Unknown)), node(2, refusing(Code::DeadlineExceeded)));
    let not_issuing = node(3, refusing(Code::Unavailable));
    let refused = node(4, refusing(Code::FailedPrecondition));
    let done = node(5, Ok(Bincode::encode(&()).unwrap().into()));
    let revoke = async |nodes: &[&FixedAnswerNode]| {
        let client = client(&authority, nodes);
        client.revoke(&RevokeRequest::Node(9)).await.map_err(|status| status.code)
    };
    assert_eq!(revoke(&[&lost, &not_issuing]).await, Err(Code::Unknown));
    assert_eq!(
        revoke(&[&not_issuing, &late, &lost, &not_issuing]).await,
        Err(Code::DeadlineExceeded)
    );
    assert_eq!(revoke(&[&late, &refused]).await, Err(Code::DeadlineExceeded));
    assert_eq!(revoke(&[&not_issuing]).await, Err(Code::Unavailable));
    // The repetition on another node succeeds, so the outcome is known.
    assert_eq!(revoke(&[&lost, &not_issuing, &done]).await, Ok(()));
    let client = client(&authority, &[&lost, &not_issuing]);
    assert_eq!(client.revoke_token("0").await.unwrap_err().code, Code::Unknown);
    // A query goes to the next node. Without any answer, it has changed nothing.
    assert_eq!(client.query("x".into()).await.unwrap_err().code, Code::Unavailable);
    assert_eq!(client.propose("x".into()).await.unwrap_err().code, Code::Unknown);
}

#[simulated]
async fn an_answer_over_the_limit_is_not_requested_again() {
    let authority = ClusterAuthority::generate().unwrap();
    let limit = octopii_rpc::ClientOptions::default().max_response;
    let answer = Bytes::from(vec![0; limit + (1 << 20)]);
    let nodes = [1, 2]
        .map(|id| FixedAnswerNode::new(&authority, (id, PeerRole::Member), Ok(answer.clone())));
    let client = client(&authority, &[&nodes[0], &nodes[1]]);
    let status = client.query("x".into()).await.unwrap_err();
    assert_eq!(status.code, Code::Internal, "{status}");
    assert!(status.message.contains(&format!("over the limit of {limit} bytes")), "{status}");
    assert!(nodes.iter().all(|node| node.asked() <= 1));
}

#[simulated]
async fn an_answer_that_arrives_slowly_is_not_requested_again() {
    let authority = ClusterAuthority::generate().unwrap();
    let answer = Bytes::from(vec![0; 300_000]);
    let nodes = [1, 2]
        .map(|id| FixedAnswerNode::new(&authority, (id, PeerRole::Member), Ok(answer.clone())));
    for node in &nodes {
        let one_mbit = loopback::Link { rate: 125_000, ..loopback::Link::default() };
        loopback::set_link(node.endpoint.local_addr(), one_mbit);
    }
    let client = client(&authority, &[&nodes[0], &nodes[1]]);
    assert!(client.query("x".into()).await.unwrap() == answer);
    assert_eq!(nodes[0].asked() + nodes[1].asked(), 1);
}

#[simulated]
async fn other_requests_of_a_busy_client_do_not_delay_its_failover() {
    let authority = ClusterAuthority::generate().unwrap();
    let node = |id, answer| FixedAnswerNode::new(&authority, (id, PeerRole::Member), answer);
    let nodes = [node(1, None), node(2, Some(Ok(Bytes::new())))];
    let client = client(&authority, &[&nodes[0], &nodes[1]]);

    let read = async |n: u64| {
        tokio::time::sleep(Duration::from_millis(3 * n)).await;
        let begun = tokio::time::Instant::now();
        client.query("x".into()).await.unwrap();
        begun.elapsed()
    };
    let times = futures_util::future::join_all((0..1000).map(read)).await;
    assert!(times[0] < Duration::from_secs(1), "{:?}", times[0]);
}

/// The first node holds the request and does not answer. The next one returns that it has not made
/// the change.
#[simulated]
async fn refusal_is_not_final_while_another_node_may_execute() {
    let authority = ClusterAuthority::generate().unwrap();
    let node = |id, answer| FixedAnswerNode::new(&authority, (id, PeerRole::Member), answer);
    let refusing = |id, code| node(id, Some(Err(Status::new(code, "refused by the test"))));
    let busy = node(1, None);
    let (refused, older) =
        (refusing(2, Code::FailedPrecondition), refusing(3, Code::Unimplemented));
    let identity = authority.issue_as(1 << 61, PeerRole::Operator).unwrap();
    let client = |next: &FixedAnswerNode| {
        let nodes = [&busy, next].map(|node| node.endpoint.local_addr());
        fixture::client(&identity, nodes, Duration::from_secs(3))
    };
    let error = client(&refused).revoke(&RevokeRequest::Node(9)).await.unwrap_err();
    assert!(error.code.is_outcome_unknown(), "{error}");
    assert_eq!((busy.asked(), refused.asked()), (1, 1));

    // The next node is of an earlier release, which lacks numbered commands. The command must
    // not be sent without its number, because the first node may continue: the cluster would
    // apply it twice.
    busy.is_frozen.store(true, Ordering::Relaxed);
    let error = client(&older).propose("x".into()).await.unwrap_err();
    assert!(error.code.is_outcome_unknown(), "{error}");
    assert_eq!((busy.asked(), older.asked()), (2, 1));

    // The next node has a lower limit for commands, or another check.
    let error = client(&refused).propose("x".into()).await.unwrap_err();
    assert!(error.code.is_outcome_unknown(), "{error}");
    assert_eq!((busy.asked(), refused.asked()), (3, 2));
}

#[simulated]
async fn earlier_release_does_not_hide_the_issuing_node() {
    let authority = ClusterAuthority::generate().unwrap();
    let node = |id, answer| FixedAnswerNode::new(&authority, (id, PeerRole::Member), answer);
    let refusing = |id, code| node(id, Err(Status::new(code, "refused by the test")));
    let (older, not_issuing) = (refusing(1, Code::Unimplemented), refusing(2, Code::Unavailable));
    let recorded = std::collections::BTreeMap::from([("hash", "read-only")]);
    let issuing = node(3, Ok(Bincode::encode(&recorded).unwrap().into()));
    let limited = client(&authority, &[&older, &issuing]).issued_rights().await.unwrap();
    let rights = &limited["hash"];
    assert_eq!((rights.to_string().as_str(), older.asked()), ("read-only", 1));
    // The older node may be the issuing one.
    let client = client(&authority, &[&older, &not_issuing]);
    let error = client.create_token_with(&token_request(), rights).await.unwrap_err();
    assert_eq!((error.code, not_issuing.asked()), (Code::Unimplemented, 1));
    assert!(error.message.contains("older version of Octopii"), "{error}");
}

/// Regression: each node that was down delayed the client by the dial timeout of 5 s.
#[simulated]
async fn stopped_nodes_do_not_delay_the_client() {
    let authority = ClusterAuthority::generate().unwrap();
    let member = FixedAnswerNode::new(&authority, (1, PeerRole::Member), Ok("here".into()));
    let down: Vec<_> = (0..10).map(|_| fixture::silent_socket()).collect();
    let mut nodes: Vec<_> = down.iter().map(|socket| socket.local_addr().unwrap()).collect();
    nodes.push(member.endpoint.local_addr());
    let identity = authority.issue_as(1 << 61, PeerRole::Operator).unwrap();
    let client = fixture::client(&identity, nodes, 10 * SOON);
    for asked in 1..=2 {
        let answer = tokio::time::timeout(SOON, client.propose("x".into())).await;
        assert_eq!(answer.expect("no answer from the running node").unwrap(), "here");
        assert_eq!(member.asked(), asked);
    }
}

#[simulated]
async fn silent_node_is_skipped_except_for_writes() {
    let authority = ClusterAuthority::generate().unwrap();
    let busy = FixedAnswerNode::new(&authority, (1, PeerRole::Member), None);
    let member = FixedAnswerNode::new(&authority, (2, PeerRole::Member), Ok("here".into()));
    let identity = authority.issue_as(1 << 61, PeerRole::Operator).unwrap();
    let nodes = [&busy, &member].map(|node| node.endpoint.local_addr());
    let client = |limit| fixture::client(&identity, nodes, limit);

    let answer = tokio::time::timeout(SOON, client(10 * SOON).query("x".into())).await;
    assert_eq!(answer.expect("no answer from the next node").unwrap(), "here");
    assert_eq!((busy.asked(), member.asked()), (1, 1));

    // The first node is alive, so it may still carry out the command. A copy would only add to
    // its work.
    let error = client(Duration::from_secs(3)).propose("x".into()).await.unwrap_err();
    assert!(error.code.is_outcome_unknown(), "{error}");
    assert_eq!((busy.asked(), member.asked()), (2, 1));

    // The first node is killed while it holds the command. Its connection looks alive for 10 s.
    let client = client(10 * SOON);
    let proposing = {
        let client = client.clone();
        tokio::spawn(async move { client.propose("x".into()).await })
    };
    eventually("the first node holds the command", async || busy.asked() == 3).await;
    let killed = busy.endpoint.local_addr();
    loopback::drop_where(move |from, to, _| from == killed || to == killed);
    assert_eq!(proposing.await.unwrap().unwrap(), "here");
    assert_eq!(member.asked(), 2);
}

/// The first node runs and answers, but has lost its only peer. It would hold each request for
/// minutes.
#[simulated]
async fn member_without_a_quorum_is_skipped() {
    let (configs, mut nodes) = (octopii::testing::configs(2), Vec::new());
    for mut config in configs.iter().cloned() {
        config.raft.request_timeout = 10 * SOON;
        nodes.push(fixture::start(config).await.unwrap());
    }
    nodes[0].kv().put("a", "1").await.unwrap();
    nodes[1].shutdown().await;

    let IdentitySource::LocalAuthority(dir) = &configs[0].identity else { panic!() };
    let authority = local_authority(&RealVfs, dir).unwrap();
    let healthy = loopback::endpoint(&authority.issue(3).unwrap(), EndpointOptions::default());
    let mut router = Router::new();
    for method in ["octopii.quorum", "octopii.propose_numbered", "octopii.member"] {
        router.register_raw(method, |_: Context, _: Bytes| async { Ok(Bytes::new()) });
    }
    router.register("octopii.position", |_: Context, _: bool| async { Ok(None::<u64>) });
    let _server =
        Server::spawn(&healthy, StreamKind::Rpc, router, ServerOptions::default()).unwrap();
    let identity = authority.issue_as(1 << 61, PeerRole::Operator).unwrap();
    let addresses = [nodes[0].local_addr(), healthy.local_addr()];
    let client = || fixture::client(&identity, addresses, 10 * SOON);
    let asking = async {
        client().propose(KvCommand::Delete { key: "a".into() }.encode()).await.unwrap();
        client().change_membership(&MembershipChange::Remove { id: 2 }).await.unwrap();
    };
    tokio::time::timeout(SOON, asking).await.expect("the client has waited for the first node");
    nodes[0].shutdown().await;
}

/// The first node takes the command and freezes. Its copy must name the same entry as that of the
/// next node, however late it arrives.
#[simulated]
async fn copies_name_one_position_and_a_rejection_in_the_log_is_final() {
    let authority = ClusterAuthority::generate().unwrap();
    let copies = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let nodes = [1, 2].map(|id: u64| {
        let identity = authority.issue(id).unwrap();
        let endpoint = loopback::endpoint(&identity, EndpointOptions::default());
        let (mut router, copies) = (Router::new(), Arc::clone(&copies));
        router.register(
            "octopii.position",
            move |_: Context, _: bool| async move { Ok(Some(70 + id)) },
        );
        router.register_raw("octopii.quorum", |_: Context, _: Bytes| std::future::pending());
        router.register_raw("octopii.propose_after", move |_: Context, copy: Bytes| {
            copies.lock().push(copy);
            let is_first = copies.lock().len() == 1;
            async move {
                if is_first { std::future::pending().await } else { Ok("no lease\x01".into()) }
            }
        });
        (
            Server::spawn(&endpoint, StreamKind::Rpc, router, ServerOptions::default()).unwrap(),
            endpoint,
        )
    });
    let identity = authority.issue_as(1 << 61, PeerRole::Operator).unwrap();
    let client = fixture::client(&identity, nodes.iter().map(|node| node.1.local_addr()), SOON);
    let error = client.propose("x".into()).await.unwrap_err();
    assert_eq!((error.code, error.message.as_str()), (Code::FailedPrecondition, "no lease"));
    let copies = copies.lock();
    assert!(
        copies.len() == 2 && copies[0] == copies[1] && matches!(copies[0][0], 71 | 72),
        "{copies:?}"
    );
}

#[simulated]
async fn replies_carry_the_position_for_the_next_command() {
    let authority = ClusterAuthority::generate().unwrap();
    let endpoint = loopback::endpoint(&authority.issue(1).unwrap(), EndpointOptions::default());
    let mut router = Router::new();
    router.register("octopii.position", |_: Context, _: bool| async { Ok(Some(70_u64)) });
    // The reply is the position of the command, and the command is the position of the node.
    router.register_raw("octopii.propose_after", |_: Context, copy: Bytes| async move {
        Ok([&copy[..1], &copy[copy.len() - 8..], &[0]].concat().into())
    });
    let _server =
        Server::spawn(&endpoint, StreamKind::Rpc, router, ServerOptions::default()).unwrap();
    let identity = authority.issue_as(1 << 61, PeerRole::Client).unwrap();
    let client = fixture::client(&identity, [endpoint.local_addr()], SOON);
    for (known, named) in [(80_u64, 70), (5, 80), (90, 80), (91, 90)] {
        assert_eq!(client.propose(known.to_le_bytes().to_vec().into()).await.unwrap()[..], [named]);
    }
}

#[simulated]
async fn client_continues_after_its_session_was_evicted() {
    let configs = octopii::testing::configs(1);
    let node = fixture::start(configs[0].clone()).await.unwrap();
    fixture::upgrade(&node).await;
    let IdentitySource::LocalAuthority(dir) = &configs[0].identity else { panic!() };
    let identity =
        local_authority(&RealVfs, dir).unwrap().issue_as(1 << 61, PeerRole::Client).unwrap();
    let client = fixture::client(&identity, [node.local_addr()], SOON);
    let first = client.kv().put("key", "first").await.unwrap();

    let command = KvCommand::Delete { key: "other".into() }.encode();
    for clients in Vec::from_iter(0..4100).chunks(100) {
        let proposing = clients.iter().map(|id| {
            let numbered =
                octopii_raft::internal::Proposer::new(*id).open().numbered(command.clone());
            client.rpc().call_raw(node.local_addr(), "octopii.propose_numbered", numbered, SOON)
        });
        futures_util::future::try_join_all(proposing).await.unwrap();
    }
    assert_eq!(client.kv().put("key", "second").await.unwrap(), first + 4101);
    node.shutdown().await;
}

/// The first address accepts connections, as that of a dead node seems to for a while. The client
/// must try the second one.
#[simulated]
async fn each_address_of_a_name_is_a_node() {
    #[derive(Debug)]
    struct Addresses(Vec<SocketAddr>);

    impl Resolve for Addresses {
        fn resolve(&self, _: &str, _: u16) -> std::io::Result<Vec<SocketAddr>> {
            Ok(self.0.clone())
        }
    }

    let authority = ClusterAuthority::generate().unwrap();
    let silent = FixedAnswerNode::new(&authority, (1, PeerRole::Member), None);
    let member = FixedAnswerNode::new(&authority, (2, PeerRole::Member), Ok("here".into()));
    let resolver = Addresses(vec![silent.endpoint.local_addr(), member.endpoint.local_addr()]);
    let options =
        EndpointOptions { resolver: Some(Arc::new(resolver)), ..EndpointOptions::default() };
    let identity = authority.issue_as(1 << 61, PeerRole::Client).unwrap();
    let endpoint = loopback::endpoint(&identity, options);
    let name = "store.test:4701".parse().unwrap();
    let client = Client::on_endpoint(endpoint, vec![name], SOON, &Config::default());
    assert_eq!(client.query("x".into()).await.unwrap(), "here");
}

/// A starting node accepts connections before it accepts calls.
#[simulated]
async fn client_waits_for_a_starting_node() {
    let authority = ClusterAuthority::generate().unwrap();
    let node = loopback::endpoint(&authority.issue(1).unwrap(), EndpointOptions::default());
    let identity = authority.issue_as(1 << 61, PeerRole::Client).unwrap();
    let client = fixture::client(&identity, [node.local_addr()], SOON);
    let starting = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let mut router = Router::new();
        router.register_raw("octopii.query", |_: Context, query: Bytes| async { Ok(query) });
        Server::spawn(&node, StreamKind::Rpc, router, ServerOptions::default()).unwrap()
    };
    let (of_any, of_one, _server) = tokio::join!(
        client.query("x".into()),
        client.query_at(node.local_addr(), "y".into()),
        starting
    );
    assert_eq!([of_any.unwrap(), of_one.unwrap()], ["x", "y"]);
}

/// A cluster that is restored with an earlier release has no id.
#[simulated]
async fn client_with_a_formation_id_accepts_a_node_without_one() {
    let cluster = fixture::cluster(1).await;
    fixture::upgrade(&cluster[0]).await;
    let IdentitySource::LocalAuthority(dir) = &cluster.configs()[0].identity else { panic!() };
    let authority = local_authority(&RealVfs, dir).unwrap();
    let older = FixedAnswerNode::new(&authority, (2, PeerRole::Member), Ok("older".into()));
    let identity = authority.issue_as(1 << 61, PeerRole::Client).unwrap();
    let nodes = [cluster[0].local_addr(), older.endpoint.local_addr()];
    let client = fixture::client(&identity, nodes, Duration::from_secs(3));
    assert_ne!(client.query(octopii::raft::KvQuery::Revision.encode()).await.unwrap(), "older");
    cluster.shutdown().await;
    assert_eq!(client.query("x".into()).await.unwrap(), "older");
}

#[test]
fn a_request_continues_over_tcp_when_udp_stops_after_the_handshake() {
    continue_over_tcp(false);
}

#[test]
fn a_request_continues_over_tcp_when_udp_stops_after_an_earlier_request() {
    continue_over_tcp(true);
}

fn continue_over_tcp(has_asked: bool) {
    let (dir, runtime) = (tempfile::tempdir().unwrap(), OctopiiRuntime::new(1));
    runtime.block_on(Box::pin(async {
        let mut config = Config::new(dir.path().join("node"));
        let addr = crate::free_address();
        (config.bind, config.node_id, config.endpoint.tcp) = (addr, Some(1), true);
        (config.identity, config.members) =
            (IdentitySource::LocalAuthority(dir.path().into()), [(1, addr.into())].into());
        let node = fixture::builder(config).start(&runtime).await.unwrap();
        node.kv().put("key", "0").await.unwrap();
        let identity =
            local_authority(&RealVfs, dir.path()).unwrap().issue_as(9, PeerRole::Client).unwrap();

        let endpoint =
            Endpoint::bind(node.executor(), &identity, EndpointOptions::default()).unwrap();
        let client =
            Client::on_endpoint(endpoint.clone(), vec![addr.into()], DEADLINE, &Config::default());
        endpoint.connect(addr).await.unwrap();
        if has_asked {
            client.kv().put("key", "1").await.unwrap();
        }
        let before = node.kv().revision().await.unwrap();
        endpoint.block(addr);
        assert_eq!(client.kv().put("key", "2").await.unwrap(), before + 1);
        assert!(endpoint.connect(addr).await.unwrap().is_tcp());
        node.shutdown().await;
    }));
}

#[simulated]
async fn watches_and_waiters_end_when_most_nodes_call_the_client_revoked() {
    let scenario = async {
        let cluster = fixture::cluster(1).await;
        fixture::upgrade(&cluster[0]).await;
        let IdentitySource::LocalAuthority(dir) = &cluster.configs()[0].identity else { panic!() };
        let (authority, own) = (local_authority(&RealVfs, dir).unwrap(), cluster[0].kv());
        let revocation = authority.revoke(RevocationSubject::Node(9), 1).unwrap();
        let node = |id, role| FixedAnswerNode::new(&authority, (id, role), None);
        let (stray, no_member) = (node(2, PeerRole::Member), node(3, PeerRole::Client));
        stray.endpoint.revoke(&revocation).await.unwrap();
        let identity = authority.issue_as(9, PeerRole::Client).unwrap();
        let beside = |other| fixture::client(&identity, [stray.endpoint.local_addr(), other], SOON);

        // The stray peer decides nothing, even while no member answers.
        let mut in_outage =
            beside(no_member.endpoint.local_addr()).kv().watch("key").from(1).await.unwrap();
        assert!(matches!(in_outage.next().await, Some(Err(WatchError::Interrupted(_)))));
        drop(in_outage);
        let kv = beside(cluster[0].local_addr()).kv();
        let (mut watch, _held) = (kv.watch("key").await.unwrap(), own.lock("job").await.unwrap());
        let revision = kv.put("key", "1").await.unwrap();
        assert_eq!(watch.next().await.unwrap().unwrap().revision, revision);

        let mut queue = own.watch("lock-queue/").await.unwrap();
        let revoking = async {
            queue.next().await.unwrap().unwrap();
            cluster[0].revoke(&revocation).await.unwrap();
            loop {
                match watch.next().await.unwrap().unwrap_err() {
                    WatchError::Interrupted(_) => {}
                    error => return Status::from(error),
                }
            }
        };
        let (watched, waited) = tokio::join!(revoking, kv.try_lock("job", SOON, 10 * SOON));
        for status in
            [watched, waited.unwrap_err(), kv.try_lock("job", SOON, 10 * SOON).await.unwrap_err()]
        {
            assert_eq!(status.code, Code::PermissionDenied, "{status}");
            assert!(status.message.contains("is revoked: ask an operator"), "{status}");
        }
        assert_eq!(
            kv.try_lock("job", SOON, Duration::ZERO).await.unwrap_err().code,
            Code::Unavailable
        );
        assert_eq!(kv.get("key").await.unwrap_err().code, Code::Unavailable);
    };
    tokio::time::timeout(6 * SOON, Box::pin(scenario)).await.unwrap();
}
