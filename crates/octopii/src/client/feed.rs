//! Connects the watches of a client to a node that pushes their changes.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use octopii_files::internal::ECHO;
use octopii_raft::KeyRange;
use octopii_raft::internal::watch::{Feed, FeedSource, Request, Subscriber, Update};
use octopii_rpc::Status;
use octopii_transport::Address;

use super::failover::RetryRule;
use super::long_reads::LONG_READ_TIMEOUT;
use super::member_connections::deny_if_revoked;
use super::{Client, no_answer};
use crate::service::streams::FEED;

impl Client {
    /// Adds a watch to the feed of this client. Returns `None` if the watch has to poll.
    pub(crate) fn subscribe(&self, keys: &KeyRange, from: u64) -> Option<Subscriber> {
        // The task of the feed must not keep the feed alive.
        let source = || RemoteWatchSource(Self { feed: Arc::new(Feed::new(0)), ..self.clone() });
        self.feed.subscribe(self.executor(), source, keys, from)
    }
}

struct RemoteWatchSource(Client);

impl FeedSource for RemoteWatchSource {
    type Node = Address;

    async fn find(&self, needs_quorum: bool) -> Result<Address, Status> {
        let client = &self.0;
        if needs_quorum {
            client.find_quorum(client.executor().deadline(client.timeout)).await?;
        } else {
            client.ask(ECHO, Bytes::new(), RetryRule::ReadOnly).await.map_err(deny_if_revoked)?;
        }
        Ok(client.answered.lock().clone().expect("a node has answered, so there is one"))
    }

    fn open(
        &self,
        node: &Address,
        mut requests: BoxStream<'static, Request>,
    ) -> BoxStream<'static, Result<Update, Status>> {
        let client = self.0.clone();
        let node = node.clone();
        let opening = async move {
            let end = client.executor().deadline(client.timeout);
            let connecting =
                client.executor().timeout(client.timeout, client.connect(&node, end, false));
            let addr = connecting.await.ok_or_else(|| no_answer(&node))??.remote_addr();
            let (mut sender, updates) =
                client.rpc.bidirectional(addr, FEED, LONG_READ_TIMEOUT).await?;
            let sending = async move {
                while let Some(request) = requests.next().await
                    && sender.send(&request).await.is_ok()
                {}
                // The node then ends the updates, with the reason.
                drop(sender);
                std::future::pending::<()>().await;
            };
            let adopting = async move { client.adopt_id(&node).await };
            Ok::<_, Status>(updates.take_until(futures_util::future::join(sending, adopting)))
        };
        stream::once(opening).try_flatten().boxed()
    }
}
