//! Certificates with limited rights. `table` has every operation beside every kind of credential.

mod raw;
mod table;

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use octopii::identity::{
    ClusterAuthority, Identity, NameRules, PeerRole, Right, Rights, TokenRequest,
};
use octopii::internal::local_authority;
use octopii::kv::{KeyRange, WatchError};
use octopii::raft::{
    DiskStateMachine, KvCommand, KvQuery, KvResponse, KvStore, MachineError, StateView, StateWriter,
};
use octopii::rpc::{Context, Router};
use octopii::transfer::{
    Destination, Offer, ReceivePolicy, ReceivedChunk, ReceivedTree, Refusal, TreeDestination,
    TreeInbox, TreeOffer, TreePolicy,
};
use octopii::vfs::RealVfs;
use octopii::{Client, Code, Config, IdentitySource, NodeBuilder, OctopiiNode, Replicated, Status};
use octopii_testkit::DEADLINE;
use tempfile::TempDir;
use tokio::time::timeout;

use crate::support::Cluster;

/// An issuing node with the share `shared`, and the methods `app` and `open`.
struct Fixture {
    cluster: Cluster,
    authority: ClusterAuthority,
    dir: TempDir,
}

impl Fixture {
    async fn start() -> Self {
        Self::with(|builder| builder).await
    }

    async fn with(configure: impl Fn(NodeBuilder) -> NodeBuilder) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (shared, authority) =
            (dir.path().join("shared"), local_authority(&RealVfs, dir.path()).unwrap());
        std::fs::create_dir(&shared).unwrap();
        std::fs::write(shared.join("file"), "content").unwrap();
        let mut router = Router::new();
        router.register("app", async |_: Context, (): ()| Ok(()));
        router.register("open", async |context: Context, (): ()| Ok(context.rights.to_string()));
        router.register("octopii.undecided", async |_: Context, (): ()| Ok(()));
        router.require("open", Right::Connect);
        let adjust = |config: &mut Config| {
            config.identity = IdentitySource::LocalAuthority(dir.path().to_owned());
            config.authority = Some(dir.path().join("local-authority.pem"));
        };
        let build = |builder: NodeBuilder| configure(builder.router(router.clone()).share(&shared));
        Self { cluster: Cluster::configured(1, adjust, build).await, authority, dir }
    }

    fn node(&self) -> &OctopiiNode {
        &self.cluster.nodes[0]
    }

    fn limited(&self, id: u64, rights: &str) -> Identity {
        self.authority.issue_with(id, PeerRole::Client, &rights.parse().unwrap()).unwrap()
    }

    fn client(&self, identity: &Identity) -> Client {
        Client::new(&self.cluster.runtime, identity, [self.node().local_addr()], DEADLINE).unwrap()
    }

    /// Starts a node without consensus, which shares `shared` too.
    async fn peer(&self, name: &str, identity: IdentitySource) -> OctopiiNode {
        let mut config =
            Config { identity, consensus: false, ..Config::new(self.dir.path().join(name)) };
        config.transfer.min_free_space = 0;
        let builder = OctopiiNode::builder(config).share(self.dir.path().join("shared"));
        builder.start(&self.cluster.runtime).await.unwrap()
    }
}

pub(crate) fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}

#[track_caller]
fn denied<T>(result: Result<T, Status>) {
    assert_eq!(result.map(drop).map_err(|status| status.code), Err(Code::PermissionDenied));
}

#[tokio::test]
async fn every_part_of_a_request_stays_within_the_prefixes() {
    let fixture = Fixture::start().await;
    let client = fixture.client(&fixture.limited(10, "prefix=app/,prefix=locks/app/"));
    let (kv, own) = (client.kv(), fixture.node().kv());
    own.put("secret", "1").await.unwrap();
    client.kv().put(b"app/a", b"1").await.unwrap();
    assert!(kv.compare_and_set("app/a", Some(b"1"), Some(b"2")).await.unwrap());
    assert_eq!(kv.entry("app/a").await.unwrap().1.unwrap().value, b"2");
    assert_eq!(kv.delete("app/a").await.unwrap().unwrap(), b"2");
    client.query(KeyRange::prefix("app/").page_end_query()).await.unwrap();

    denied(client.kv().put(b"secret", b"2").await);
    denied(kv.delete("secret").await);
    denied(kv.compare_and_set("secret", Some(b"1"), None).await);
    denied(kv.entry("secret").await);
    denied(kv.delete_range("app").await);
    denied(kv.transaction().when_value("secret", "1").commit().await);
    denied(kv.transaction().when_absent("secret").commit().await);
    denied(kv.transaction().get("secret").commit().await);
    denied(kv.transaction().otherwise().put("secret", "2").commit().await);
    denied(kv.try_lock("other", DEADLINE, Duration::ZERO).await);
    denied(client.query(KeyRange::prefix("").page_end_query()).await);
    denied(
        client.query(KvQuery::Range { start: "app/".into(), end: None, limit: 9 }.encode()).await,
    );
    denied(client.propose(KvCommand::ExpireLease { lease: 1, renewed: 1 }.encode()).await);
    // The command of another certificate.
    let grant = KvCommand::GrantLease(DEADLINE).encode();
    denied(client.propose([&[132][..], &11_u64.to_le_bytes(), &grant].concat().into()).await);
    let waiter = |lock| format!("lock-queue/{lock}/{:020}", 1);
    assert_eq!(kv.get(waiter("app/a")).await.unwrap(), None);
    denied(kv.get(waiter("other")).await);
    denied(kv.put(waiter("app/a"), "").await);
    denied(kv.list(KeyRange { start: waiter("app/a").into(), end: None }).await);
    assert_eq!(own.get("secret").await.unwrap().unwrap(), b"1");

    // A denied watch does not end the others of its client.
    let (mut inside, mut outside) = (kv.watch("app/").await.unwrap(), kv.watch("").await.unwrap());
    let revision = own.put("app/b", "1").await.unwrap();
    let refusal = timeout(DEADLINE, outside.next()).await.unwrap().unwrap().unwrap_err();
    assert!(
        matches!(&refusal, WatchError::Refused(status) if status.code == Code::PermissionDenied),
        "{refusal}"
    );
    assert_eq!(
        timeout(DEADLINE, inside.next()).await.unwrap().unwrap().unwrap().revision,
        revision
    );
}

#[tokio::test]
async fn leases_and_locks_belong_to_their_certificate() {
    let fixture = Fixture::start().await;
    let [owner, other] =
        [10, 11].map(|id| fixture.client(&fixture.limited(id, "prefix=app/,prefix=locks/app/")));
    let (kv, rival) = (owner.kv(), other.kv());
    let (lease, unowned) =
        (kv.lease(DEADLINE).await.unwrap(), fixture.node().kv().lease(DEADLINE).await.unwrap());
    lease.put("app/held", "1").await.unwrap();
    let before = kv.revision().await.unwrap();
    kv.renew_lease(lease.id()).await.unwrap();
    assert_eq!(kv.revision().await.unwrap(), before, "the renewal has used the log");
    let lock = kv.lock_with_ttl("app/l", DEADLINE).await.unwrap();
    let of_lock = kv.entry("locks/app/l").await.unwrap().1.unwrap().lease.unwrap();
    kv.renew_lease(of_lock).await.unwrap();
    for id in [lease.id(), unowned.id(), of_lock] {
        denied(rival.renew_lease(id).await);
        denied(rival.revoke_lease(id).await);
        denied(rival.transaction().put_leased("app/new", "1", id).commit().await);
        denied(rival.lock_by_lease("app/new", id, Duration::ZERO).await);
    }
    denied(rival.put("app/held", "2").await);
    denied(other.kv().put(b"app/held", b"2").await);
    denied(rival.delete("app/held").await);
    denied(rival.compare_and_set("app/held", Some(b"1"), None).await);
    denied(rival.delete_range("app/").await);
    denied(rival.unlock("app/l", of_lock, lock.token()).await);

    let (mut queue, token) =
        (fixture.node().kv().watch("lock-queue/").await.unwrap(), lock.token());
    let release = async {
        queue.next().await.unwrap().unwrap();
        lock.release().await.unwrap();
    };
    let (next, ()) =
        timeout(DEADLINE, Box::pin(async { tokio::join!(rival.lock("app/l"), release) }))
            .await
            .unwrap();
    assert!(next.unwrap().token() > token);
    assert_eq!(kv.renew_lease(of_lock).await.unwrap_err().code, Code::FailedPrecondition);
    fixture.node().kv().delete("app/held").await.unwrap().unwrap();
}

#[tokio::test]
async fn one_node_id_shares_leases_only_with_the_same_prefixes() {
    let fixture = Fixture::start().await;
    let [owner, other, reissued] =
        ["prefix=a,prefix=b", "prefix=ab", "prefix=b,prefix=a,expires=4000000000"]
            .map(|rights| fixture.client(&fixture.limited(10, rights)));
    let lease = owner.kv().lease(DEADLINE).await.unwrap();
    lease.put("b", "1").await.unwrap();
    denied(other.kv().renew_lease(lease.id()).await);
    denied(other.kv().revoke_lease(lease.id()).await);
    assert!(owner.kv().get("b").await.unwrap().is_some());
    reissued.kv().revoke_lease(lease.id()).await.unwrap();
    assert_eq!(owner.kv().get("b").await.unwrap(), None);
}

struct Wrapper;

impl DiskStateMachine for Wrapper {
    fn apply(&self, state: &mut StateWriter<'_>, command: &[u8]) -> Result<Bytes, MachineError> {
        KvStore.apply(state, command)
    }

    fn query(&self, state: &StateView, query: &[u8]) -> Result<Bytes, MachineError> {
        KvStore.query(state, query)
    }
}

#[tokio::test]
async fn wrapper_of_the_store_renews_without_the_log() {
    let fixture = Fixture::with(|builder| builder.disk_state_machine(Wrapper)).await;
    fixture.node().upgrade().await.unwrap();
    let kv = fixture.client(&fixture.limited(10, "expires=4000000000")).kv();
    let lease = kv.lease(DEADLINE).await.unwrap();
    let before = kv.revision().await.unwrap();
    kv.renew_lease(lease.id()).await.unwrap();
    assert_eq!(kv.revision().await.unwrap(), before);
}

#[tokio::test]
async fn sessions_belong_to_their_certificate() {
    let fixture = Fixture::start().await;
    let propose = async |id, rights, key: &str| {
        let put = KvCommand::Put { key: key.into(), value: "new".into() }.encode();
        let numbered = Bytes::from([&[7; 16][..], &[0; 16], &put].concat());
        let (client, addr) =
            (fixture.client(&fixture.limited(id, rights)), fixture.node().local_addr());
        let reply = client
            .rpc()
            .call_raw(addr, "octopii.propose_numbered", numbered, DEADLINE)
            .await
            .unwrap();
        KvResponse::decode(&reply).unwrap()
    };
    // All use one session and one number. Each gets its own reply, and a copy gets it again.
    let holders =
        [(10, "", "a"), (11, "prefix=b", "b1"), (12, "prefix=b", "b2"), (12, "prefix=c", "c")];
    for (id, rights, key) in holders {
        fixture.node().kv().put(key, key).await.unwrap();
        for _ in 0..2 {
            assert_eq!(propose(id, rights, key).await, KvResponse::Previous(Some(key.into())));
        }
    }
}

#[tokio::test]
async fn renewal_keeps_the_rights_and_the_end() {
    let fixture = Fixture::start().await;
    let operator = fixture.client(&fixture.authority.issue_as(9, PeerRole::Operator).unwrap());
    let rights = Rights::default().with_prefix("app/").read_only().until(now() + 600);
    let mut request = TokenRequest {
        role: "operator".into(),
        lifetime_secs: 3600,
        node_id: None,
        addresses: Vec::new(),
    };
    assert_eq!(
        operator.create_token_with(&request, &rights).await.unwrap_err().code,
        Code::InvalidArgument
    );
    request.role = "client".into();
    let token = operator.create_token_with(&request, &rights).await.unwrap();
    assert!(token.expires() <= UNIX_EPOCH + Duration::from_secs(now() + 600));
    let peer = fixture.peer("peer", IdentitySource::Token(token)).await;
    let first = peer.identity();
    peer.rotate_identity(Some(fixture.node().local_addr().into())).await.unwrap();
    let (second, recorded) = (peer.identity(), operator.issued_rights().await.unwrap());
    assert_ne!(first.hash(), second.hash());
    for identity in [first, second] {
        assert_eq!(
            (identity.rights(), Some(*identity.validity().end())),
            (&rights, rights.expires())
        );
        assert_eq!(recorded[&identity.hash().to_string()], rights);
    }
    // The issuing node reads its files again.
    fixture.node().shutdown().await;
    let mut config = fixture.cluster.configs[0].clone();
    config.identity = IdentitySource::LocalAuthority(fixture.dir.path().to_owned());
    config.authority = Some(fixture.dir.path().join("local-authority.pem"));
    let _restarted = OctopiiNode::start(config, &fixture.cluster.runtime).await.unwrap();
    let operator = fixture.client(&fixture.authority.issue_as(8, PeerRole::Operator).unwrap());
    assert_eq!(operator.issued_rights().await.unwrap(), recorded);
}

#[tokio::test]
async fn certificate_is_announced_before_its_end() {
    let fixture = Fixture::start().await;
    let expiring = async |count| {
        let text = octopii_http::internal::prometheus_text(&fixture.node().metrics().await);
        assert!(text.contains(&format!("\noctopii_certificates_expiring {count}\n")), "{text}");
    };
    let [later, soon] = [8, 6].map(|days| {
        fixture.client(&fixture.limited(days, &format!("expires={}", now() + days * 86_400)))
    });
    later.kv().revision().await.unwrap();
    expiring(0).await;
    soon.kv().revision().await.unwrap();
    expiring(1).await;
    for (hours_left, count) in [(24, 1), (7, 1), (5, 2)] {
        let rights = format!("expires={},lifetime=86400", now() + hours_left * 3600);
        let client = fixture.client(&fixture.limited(100 + hours_left, &rights));
        client.kv().revision().await.unwrap();
        expiring(count).await;
    }
}

#[tokio::test]
async fn external_certificate_is_announced_in_its_last_quarter() {
    let (root_key, mut root) =
        (rcgen::KeyPair::generate().unwrap(), rcgen::CertificateParams::default());
    root.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let (roots, issuer) =
        (root.self_signed(&root_key).unwrap().pem(), rcgen::Issuer::new(root, root_key));
    let time = |seconds| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    for (hours_left, count) in [(7, 0), (5, 1)] {
        let (key, end) = (rcgen::KeyPair::generate().unwrap(), now() + hours_left * 3600);
        let mut params = rcgen::CertificateParams::new(["node-1.test".to_owned()]).unwrap();
        (params.not_before, params.not_after) = (time(end - 86_400), time(end));
        let rules = NameRules::new("test", [("node-{id}.test", PeerRole::Member)]).unwrap();
        let chain = params.signed_by(&key, &issuer).unwrap().pem();
        let identity = Identity::external(&chain, &key.serialize_pem(), &roots, rules).unwrap();
        let adjust =
            |config: &mut Config| config.identity = IdentitySource::Identity(identity.clone());
        let cluster = Cluster::configured(1, adjust, |builder| builder).await;
        let text = octopii_http::internal::prometheus_text(&cluster.nodes[0].metrics().await);
        assert!(text.contains(&format!("\noctopii_certificates_expiring {count}\n")), "{text}");
    }
}

#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl Replicated for Counter {
    type Command = ();
    type Reply = u64;

    fn apply(&mut self, (): ()) -> u64 {
        self.0 += 1;
        self.0
    }
}

#[tokio::test]
async fn prefixes_give_nothing_of_another_state_machine() {
    let fixture = Fixture::start().await;
    let configs = octopii::testing::configs(1);
    let mut config = Config {
        identity: IdentitySource::LocalAuthority(fixture.dir.path().to_owned()),
        ..configs[0].clone()
    };
    config.raft.request_timeout = DEADLINE;
    let _counter = OctopiiNode::builder(config)
        .replicate(Counter(0))
        .start(&fixture.cluster.runtime)
        .await
        .unwrap();
    let client = |rights| {
        Client::new(
            &fixture.cluster.runtime,
            &fixture.limited(10, rights),
            [configs[0].bind],
            DEADLINE,
        )
        .unwrap()
    };
    let (prefixed, put) =
        (client("prefix=a"), KvCommand::Put { key: "a".into(), value: Vec::new() });
    denied(prefixed.propose(put.encode()).await);
    denied(prefixed.query(KvQuery::Get { key: "a".into() }.encode()).await);
    denied(client("read-only").propose(Bytes::new()).await);
    assert_eq!(client("expires=4000000000").propose(Bytes::new()).await.unwrap(), [1][..]);
}

/// Admits the holders of the prefix `app/`.
struct Open(TreeInbox);

impl ReceivePolicy for Open {
    fn accept(&self, _: &Offer) -> Result<Destination, Refusal> {
        Ok(Destination::Memory { limit: 100 })
    }

    fn received(&self, _: ReceivedChunk) {}

    fn admits_limited(&self, _: &Offer, rights: &Rights) -> bool {
        rights.prefixes() == [b"app/"]
    }
}

impl TreePolicy for Open {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        self.0.accept(offer)
    }

    fn received(&self, _: ReceivedTree) {}

    fn admits_limited(&self, _: &TreeOffer, rights: &Rights) -> bool {
        rights.prefixes() == [b"app/"]
    }
}

#[tokio::test]
async fn policies_and_fetches_can_admit_a_limited_sender() {
    let inbox = tempfile::tempdir().unwrap();
    let open = || Open(TreeInbox::new(inbox.path()));
    let fixture =
        Fixture::with(|builder| builder.receive("open", open()).receive_trees("open", open()))
            .await;
    let (addr, shared) = (fixture.node().local_addr(), fixture.dir.path().join("shared"));
    for (id, rights, is_admitted) in [(10, "prefix=app/", true), (11, "prefix=other/", false)] {
        let peer = fixture
            .peer(&id.to_string(), IdentitySource::Identity(fixture.limited(id, rights)))
            .await;
        // The other side has dialled this connection.
        fixture.node().connect(peer.local_addr()).await.unwrap();
        for (path, name) in [(shared.join("file"), "shared/file"), (shared.clone(), "shared")] {
            let sent = peer.transfer(path, addr).purpose("open").await;
            assert_eq!(sent.is_ok(), is_admitted, "{sent:?}");
            fixture
                .node()
                .fetch(peer.local_addr(), name, tempfile::tempdir().unwrap().path())
                .await
                .unwrap();
        }
        let seen: String = peer.peer(addr).call("open", &(), DEADLINE).await.unwrap();
        assert_eq!(seen, rights);
    }
    assert_eq!(std::fs::read(inbox.path().join("shared/file")).unwrap(), b"content");
}
