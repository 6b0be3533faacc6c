//! A replicated type as a whole service.

use super::*;

#[simulated]
async fn a_client_query_of_a_replicated_type_is_not_an_empty_success() {
    let configs = testing::configs(1);
    let nodes = replicas::<Queue>(&configs).await;
    nodes[0].propose(QueueCommand::Push("job".into())).await.unwrap();
    let answer = client(&configs, 9, &Rights::default()).query("waiting".into()).await;
    assert_ne!(answer, Ok(Bytes::new()));
}

#[simulated]
async fn a_large_reply_reaches_a_follower_or_is_called_lost() {
    use octopii::ConsensusError::{ReplyLost, UnknownReply};
    let configs = testing::configs(2);
    let nodes = replicas::<Queue>(&configs).await;
    // Together, the jobs exceed the 16 MiB of a response.
    for _ in 0..21 {
        nodes[0].propose(QueueCommand::Push("x".repeat(800_000))).await.unwrap();
    }
    let follower = nodes.iter().find(|node| !node.is_leader()).unwrap();
    let drained = follower.propose(QueueCommand::Drain).await.map(|jobs| jobs.len());
    assert_eq!(follower.read(|queue| queue.taken).await, Ok(21));
    assert!(matches!(drained, Ok(21) | Err(ReplyLost | UnknownReply(_))), "{drained:?}");
}

#[simulated]
async fn a_leader_that_is_cut_off_says_so() {
    let configs = testing::configs(3);
    let nodes = replicas::<Queue>(&configs).await;
    nodes[0].propose(QueueCommand::Pop).await.unwrap();
    let old = nodes.iter().find(|node| node.is_leader()).unwrap();
    let mut leaders = old.leader_changes();
    testing::partition_replicas([old], &nodes);
    soon("the loss", async { while leaders.next().await.unwrap().is_some() {} }).await;
    assert!(!old.is_leader());
    testing::heal_replicas(&nodes);
    assert!(soon("the next leader", leaders.next()).await.unwrap().is_some());
    old.shutdown().await;
    assert_eq!(
        [leaders.next().await, leaders.next().await, leaders.next().await],
        [Some(None), None, None]
    );
}

#[simulated]
async fn a_consumer_misses_no_change_and_ends_with_its_node() {
    let configs = testing::configs(1);
    let queue = replicas::<Queue>(&configs).await.remove(0);
    let other = queue.clone();
    queue.propose(QueueCommand::Push("job".into())).await.unwrap();
    for consumer in [&queue, &other] {
        soon("a change before the wait", consumer.changed()).await.unwrap();
        consumer.read(|_| ()).await.unwrap();
        assert!(futures_util::FutureExt::now_or_never(consumer.changed()).is_none());
    }
    let waiting = tokio::spawn(async move { other.changed().await });
    queue.propose(QueueCommand::Pop).await.unwrap();
    soon("a later change", waiting).await.unwrap().unwrap();
    queue.shutdown().await;
    soon("the end", queue.changed()).await.unwrap_err();
}

/// Counts its commands of any type.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Counter<C>(u64, #[serde(skip)] std::marker::PhantomData<fn(C)>);

impl<C: Clone + Serialize + serde::de::DeserializeOwned + 'static> Replicated for Counter<C> {
    type Command = C;
    type Reply = u64;

    fn apply(&mut self, _: C) -> u64 {
        self.0 += 1;
        self.0
    }
}

#[simulated]
async fn a_typed_command_of_a_client_loses_no_field() {
    #[derive(Default, Clone, Serialize, Deserialize)]
    struct Old {
        id: u8,
    }
    #[derive(Clone, Serialize, Deserialize)]
    struct New {
        id: u8,
        #[serde(default)]
        priority: u8,
    }

    let configs = testing::configs(3);
    let _nodes = replicas::<Counter<Old>>(&configs).await;
    let client = client(&configs, 9, &Rights::default());
    assert_eq!(client.propose_command::<Counter<Old>>(Old { id: 1 }).await, Ok(1));
    let lossy =
        client.propose_command::<Counter<New>>(New { id: 2, priority: 7 }).await.unwrap_err();
    assert!(
        lossy.code == Code::FailedPrecondition && lossy.message.contains("`priority`"),
        "{lossy}"
    );
    assert_eq!(
        client.propose_command::<Queue>(QueueCommand::Pop).await.unwrap_err().code,
        Code::FailedPrecondition
    );
    assert_eq!(client.propose_command::<Counter<New>>(New { id: 3, priority: 0 }).await, Ok(2));
}
