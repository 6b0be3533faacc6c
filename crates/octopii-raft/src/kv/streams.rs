//! Lists and watches of the key-value store, and the check that a cluster has one.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use octopii_macros::compile_once;
use octopii_transport::internal::WorkClass;

use crate::apply::state::SharedMachine;
use crate::consensus::Consensus;
use crate::error::ConsensusError;
use crate::kv::keys;
use crate::kv::message::{KeyRange, KvQuery, KvReply, KvResponse};
use crate::snapshot::stream::to_stream;
use crate::state_machine::Rejected;
use crate::state_machine::kind::STORE;

/// Pause of a watch after changes of other keys. It limits the cost of a watch in a busy store.
const PAUSE: Duration = Duration::from_millis(10);

impl Consensus {
    /// Fails with a rejection unless the state machine is the key-value store, or passes its
    /// requests on to the store.
    ///
    /// To find out, the first call asks a state machine of the application for the revision of the
    /// store, and for a key.
    #[doc(hidden)]
    pub async fn check_store(&self) -> Result<(), ConsensusError> {
        let machine = self.machine();
        let mut cause = String::new();
        if machine.kind != STORE && machine.serves_store.get().is_none() {
            let probes =
                [KvQuery::Revision.encode(), KvQuery::Get { key: "octopii".into() }.encode()];
            let asking =
                move |shared: &SharedMachine| shared.query(probes.iter().map(|probe| &probe[..]));
            let answering = machine.read_on_thread(WorkClass::Application, asking);
            let answers = answering.await.map_err(ConsensusError::stopped)?.answers;
            let answer = |n: usize| KvResponse::decode(answers[n].as_ref().ok()?).ok();
            let serves = matches!(
                (answer(0), answer(1)),
                (Some(KvResponse::Done), _) | (_, Some(KvResponse::Value(_)))
            );
            // An I/O error can pass, so the next call asks again.
            match answers.iter().find(|answer| matches!(answer, Err(ConsensusError::Unreadable(_))))
            {
                Some(Err(error)) if !serves => {
                    cause = format!(", but this query has failed: {error}");
                }
                _ => _ = machine.serves_store.set(serves),
            }
        }
        if machine.kind != STORE && machine.serves_store.get() != Some(&true) {
            let reason = format!(
                "this cluster replicates a {}, not the key-value store. If that state machine \
                 wraps `KvStore`, it must pass `KvQuery::Revision` on to the `KvStore`{cause}",
                machine.kind
            );
            return Err(Rejected::new(reason).into());
        }
        Ok(())
    }

    /// Lists keys of a [`KvStore`](crate::KvStore) at one revision, linearizably. Returns the
    /// revision and pages of about 1 MiB. Each is an encoded [`KvReply`] with
    /// [`KvResponse::Found`].
    #[doc(hidden)]
    pub async fn list_keys(
        &self,
        keys: KeyRange,
    ) -> Result<(u64, BoxStream<'static, io::Result<Bytes>>), ConsensusError> {
        self.list_first_keys(keys, usize::MAX).await
    }

    /// Like [`list_keys`](Self::list_keys), but reads at most `limit` keys.
    #[doc(hidden)]
    #[compile_once]
    pub async fn list_first_keys(
        &self,
        keys: KeyRange,
        limit: usize,
    ) -> Result<(u64, BoxStream<'static, io::Result<Bytes>>), ConsensusError> {
        self.check_store().await?;
        self.current_revision().await?;
        self.list_local_keys(keys, limit).await
    }

    /// Like [`list_first_keys`](Self::list_first_keys), from the state that this node has now. Call
    /// [`check_store`](Self::check_store) first.
    #[doc(hidden)]
    #[compile_once]
    pub async fn list_local_keys(
        &self,
        keys: KeyRange,
        limit: usize,
    ) -> Result<(u64, BoxStream<'static, io::Result<Bytes>>), ConsensusError> {
        let opening = self.machine().read(WorkClass::Application, move |state| {
            Ok((state.revision(), keys::range(state, &keys).take(limit)))
        });
        let (revision, mut entries) = opening.await?;
        let pages = std::iter::from_fn(move || match keys::page(&mut entries) {
            Ok(page) if page.is_empty() => None,
            page => Some(
                page.map(|page| KvReply { revision, response: KvResponse::Found(page) }.encode()),
            ),
        });
        let executor = self.machine().executor.for_class(WorkClass::Application);
        Ok((revision, to_stream(executor, Box::new(pages))))
    }

    /// Returns changes of a [`KvStore`](crate::KvStore) from the revision `from` on:
    /// [`KvResponse::Changes`] or [`KvResponse::Compacted`]. Waits up to `wait` for the first
    /// change.
    ///
    /// The node keeps nothing for a watcher between two calls, so a slow one costs the others
    /// nothing.
    #[doc(hidden)]
    #[compile_once]
    pub async fn watch_keys(
        &self,
        keys: &KeyRange,
        mut from: u64,
        wait: Duration,
    ) -> Result<KvReply, ConsensusError> {
        self.check_store().await?;
        let machine = self.machine();
        let mut applied = self.machine().applied();
        let executor = &machine.executor;
        let end = machine.executor.deadline(wait);
        loop {
            let reached =
                async { applied.wait_for(|applied| applied.revision >= from).await.is_ok() };
            if executor
                .timeout(end.saturating_duration_since(executor.now()), reached)
                .await
                .is_none()
            {
                // A node that is cut off must not look like a store without changes.
                let revision = self.current_revision().await?;
                return Ok(KvReply {
                    revision,
                    response: KvResponse::Changes { changes: Vec::new(), next: from },
                });
            }
            let keys = keys.clone();
            let reading = machine.read(WorkClass::Application, move |state| {
                Ok(KvReply {
                    revision: state.revision(),
                    response: keys::changes(state, &keys, from, keys::PAGE)?,
                })
            });
            let reply = reading.await?;
            match &reply.response {
                KvResponse::Changes { changes, next }
                    if changes.is_empty() && executor.now() < end =>
                {
                    from = *next;
                }
                _ => return Ok(reply),
            }
            if from > reply.revision {
                executor.sleep(PAUSE).await;
            }
        }
    }
}
