//! Tests of a replicated service while one member has lost the others, and clients still reach it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use octopii::identity::{PeerRole, Rights};
use octopii::internal::local_authority;
use octopii::rpc::{Context, ResponseStream, Router, Servers};
use octopii::testing::{self, Configs};
use octopii::vfs::RealVfs;
use octopii::{Client, Code, IdentitySource, Replica, Status};
use octopii_testkit::simulated;
use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep};

use crate::SOON;
use crate::fixture::{self, Numbers};

octopii::service! {
    mod numbers = "numbers" {
        idempotent fn count() -> usize;
        idempotent fn push(number: u32) -> ();
        idempotent fn is_readable() -> bool;
        fn count_once() -> usize;
        idempotent fn counts(zeroes: usize) -> stream usize;
        fn remove_topic(name: String) -> ();
    }
}

struct Handlers(Arc<SetOnce<Replica<Numbers>>>);

impl numbers::Service for Handlers {
    async fn count(&self, _: Context) -> Result<usize, Status> {
        Ok(self.0.wait().await.read(|numbers| numbers.0.len()).await?)
    }

    /// No retry hides this failure of a read.
    async fn is_readable(&self, context: Context) -> Result<bool, Status> {
        Ok(self.count(context).await.is_ok())
    }

    async fn count_once(&self, context: Context) -> Result<usize, Status> {
        self.count(context).await
    }

    /// Sends this number of zeroes before it reads.
    async fn counts(
        &self,
        context: Context,
        zeroes: usize,
    ) -> Result<ResponseStream<usize>, Status> {
        let handlers = Self(Arc::clone(&self.0));
        let count = stream::once(async move { handlers.count(context).await });
        Ok(stream::repeat(Ok(0)).take(zeroes).chain(count).boxed())
    }

    /// A failover of the read would repeat the write.
    async fn push(&self, _: Context, number: u32) -> Result<(), Status> {
        let replica = self.0.wait().await;
        tokio::try_join!(replica.read(|_| ()), replica.propose(number))?;
        Ok(())
    }

    async fn remove_topic(&self, _: Context, name: String) -> Result<(), Status> {
        Ok(self.0.wait().await.wal().unwrap().remove_topic(&name)?.durable().await?)
    }
}

/// Three members, of which the first one leads.
struct Members {
    nodes: Vec<Replica<Numbers>>,
    client: Client,
    configs: Configs,
}

impl Members {
    async fn start() -> Self {
        Self::with_request_timeout(octopii::Config::default().raft.request_timeout).await
    }

    async fn with_request_timeout(timeout: Duration) -> Self {
        let configs = testing::configs(3);
        let mut nodes = Vec::new();
        for config in configs.iter() {
            let started = Arc::new(SetOnce::new());
            let mut router = Router::new();
            numbers::register(&mut router, Handlers(Arc::clone(&started)));
            let mut config = config.clone();
            config.raft.request_timeout = timeout;
            let builder = fixture::builder(config).router(router);
            let node =
                builder.replicate(Numbers::default()).start(&fixture::runtime()).await.unwrap();
            started.set(node.clone()).unwrap();
            nodes.push(node);
        }
        fixture::lead(&nodes[0]).await;
        nodes[0].propose(0).await.unwrap();

        let IdentitySource::LocalAuthority(dir) = &configs[0].identity else { unreachable!() };
        let authority = local_authority(&RealVfs, dir).unwrap();
        let identity = authority.issue_with(9, PeerRole::Client, &Rights::default()).unwrap();
        let client = fixture::client(&identity, [configs[0].bind], SOON);
        Self { nodes, client, configs }
    }

    fn client_of(&self, members: &[usize], deadline: Duration) -> numbers::Client {
        let servers = Servers::new(members.iter().map(|at| self.configs[*at].bind));
        numbers::Client::new(self.client.rpc(), servers, deadline)
    }

    fn cut_off(&self, at: usize) {
        testing::partition_replicas([&self.nodes[at]], &self.nodes);
    }
}

#[simulated]
async fn reads_move_to_the_majority_and_stay_there() {
    for cut_off in [0, 2] {
        let members = Members::start().await;
        members.cut_off(cut_off);
        sleep(Duration::from_secs(4)).await;
        for deadline in [1, 5, 30].map(Duration::from_secs) {
            let client = members.client_of(&[0, 1, 2], deadline);
            let begun = Instant::now();
            for _ in 0..12 {
                assert_eq!(client.count().await, Ok(1));
            }
            assert!(begun.elapsed() < deadline, "more than one call has waited");
        }
    }
}

#[simulated]
async fn stream_moves_before_its_first_response() {
    let members = Members::start().await;
    members.cut_off(2);
    sleep(Duration::from_secs(4)).await;
    let client = members.client_of(&[0, 1, 2], Duration::from_secs(5));
    for _ in 0..6 {
        assert_eq!(client.counts(0).await.unwrap().next().await, Some(Ok(1)));
    }
}

/// No member has a quorum for more than half of the deadline. There are more calls than the retry
/// budget has tokens.
#[simulated]
async fn every_read_outlasts_a_lost_quorum() {
    let deadline = Duration::from_secs(30);
    let members = Members::with_request_timeout(deadline).await;
    members.cut_off(1);
    members.cut_off(2);
    sleep(Duration::from_secs(4)).await;
    let one = members.client_of(&[2], deadline);
    let all = members.client_of(&[0, 1, 2], deadline);
    let healing = async {
        sleep(Duration::from_secs(16)).await;
        testing::heal_replicas(&members.nodes);
    };
    let second_response = async { all.counts(1).await.unwrap().skip(1).next().await.unwrap() };
    let many = join_all((0..200).map(|_| all.count()));
    let ((), alone, once, second, many) =
        tokio::join!(healing, one.count(), all.count_once(), second_response, many);
    assert_eq!([alone, once, second], [Ok(1), Ok(1), Ok(1)]);
    assert_eq!(many, vec![Ok(1); 200]);
}

#[simulated]
async fn write_with_an_unknown_outcome_does_not_move() {
    let members = Members::start().await;
    let client = members.client_of(&[0, 1, 2], SOON);
    client.count().await.unwrap();
    members.cut_off(0);
    let results = join_all((0..3).map(|number| client.push(number))).await;
    let failures = Vec::from_iter(results.into_iter().filter_map(|it| Some(it.err()?.code)));
    assert_eq!(failures, [Code::DeadlineExceeded]);
    assert_eq!(members.nodes[1].read(|numbers| numbers.0.len()).await.unwrap(), 1 + 2);
}

#[simulated]
async fn read_waits_for_an_ordinary_election() {
    let members = Members::start().await;
    members.cut_off(0);
    // Each call ends at its deadline, until one outlasts the election.
    let client = members.client_of(&[1, 2], Duration::from_millis(200));
    for _ in 0..20 {
        match client.is_readable().await {
            Ok(is_readable) => return assert!(is_readable),
            Err(status) => assert_eq!(status.code, Code::DeadlineExceeded, "{status}"),
        }
    }
    panic!("no election");
}

#[simulated]
async fn failover_needs_no_retry_budget() {
    let members = Members::with_request_timeout(Duration::from_secs(4)).await;
    members.cut_off(2);
    sleep(Duration::from_secs(4)).await;
    let client = members.client_of(&[0, 1, 2], Duration::from_secs(30));
    assert_eq!(join_all((0..300).map(|_| client.count())).await, vec![Ok(1); 300]);
}

#[simulated]
async fn error_of_the_log_reaches_the_caller() {
    let members = Members::start().await;
    let refused = members.client_of(&[0], SOON).remove_topic("raft".into()).await.unwrap_err();
    assert_eq!(refused.code, Code::PermissionDenied);
}
