//! Runs a replicated type under consensus, in the version that the members have agreed on.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use octopii_raft::internal::TypedMachine;
use octopii_raft::{Rejected, SnapshotSource, StateMachine};
use octopii_rpc::SelfDescribing;
use octopii_transport::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::definition::Replicated;
use super::error::SchemaError;
use super::schema::{self, Schema};
use super::state::{StateOfVersion, ValueEncoding, VersionedState};
use super::state_lock::{StateLock, StateWriteGuard};

pub(super) struct ReplicatedMachine<T> {
    /// Codec of each version, oldest first.
    versions: Vec<Box<dyn VersionedState<T>>>,
    /// Initial state of each version, as the data directory has recorded it.
    initial: Mutex<Vec<Box<dyn VersionedState<T>>>>,
    supported: Vec<u8>,
    newest_types: Vec<u8>,
    has_hidden_commands: bool,
    pub(super) state: StateLock<Box<dyn VersionedState<T>>>,
    /// Changes only under the lock of `state`. Proposals read it without that lock.
    agreed: Mutex<Arc<AgreedTypes>>,
    /// Revision of the latest command or snapshot. Changes only under the lock of `state`.
    /// Consensus publishes its revision later, after a whole entry.
    revision: AtomicU64,
    announced_revision: AtomicU64,
    /// Number of changes of the state.
    changes: watch::Sender<u64>,
    pub(super) rejects_undecodable: bool,
}

/// The types of the cluster. The default stands for a cluster without an agreement.
#[derive(Default)]
pub(super) struct AgreedTypes {
    types: Vec<u8>,
    /// Position of their version in this program.
    at: usize,
    /// Present if this program has added to them.
    older: Option<Schema>,
    /// Whether this program reads the bincode of a client as the client means it.
    pub(super) takes_bincode: bool,
}

impl AgreedTypes {
    pub(super) fn is_typed(&self) -> bool {
        !self.types.is_empty()
    }

    pub(super) fn form(&self) -> ValueEncoding<'_> {
        if self.is_typed() {
            ValueEncoding::Typed(self.older.as_ref())
        } else {
            ValueEncoding::Bincode
        }
    }
}

/// A typed command: the version of its type (4 bytes), whether its reply is typed (1), and its
/// value.
pub(super) struct CommandEnvelope<'a> {
    pub(super) version: u32,
    pub(super) has_typed_reply: bool,
    pub(super) value: &'a [u8],
}

impl<'a> CommandEnvelope<'a> {
    pub(super) fn encode(&self) -> Bytes {
        [&self.version.to_le_bytes()[..], &[self.has_typed_reply.into()], self.value]
            .concat()
            .into()
    }

    fn decode(bytes: &'a [u8]) -> Result<Self, String> {
        let ([version @ .., reply], value) =
            bytes.split_first_chunk::<5>().ok_or("a command is too short")?;
        Ok(Self { version: u32::from_le_bytes(*version), has_typed_reply: *reply != 0, value })
    }

    fn check_version(&self, state: &Schema) -> Result<(), String> {
        if self.version == state.version {
            return Ok(());
        }
        Err(format!(
            "a command was encoded for version {} of the replicated type instead of {}",
            self.version, state.version
        ))
    }
}

impl<T: Replicated> ReplicatedMachine<T> {
    pub(super) fn new(initial: T, previous: Option<Box<dyn VersionedState<T>>>) -> Self {
        let newest = StateOfVersion::newest_version(initial);
        let versions: Vec<_> = previous.into_iter().chain([newest.share()]).collect();
        let schemas: Vec<_> = versions.iter().map(|version| version.schema()).collect();
        Self {
            supported: schema::encode(&schemas),
            newest_types: schema::encode(newest.schema()),
            has_hidden_commands: schemas.iter().any(|schema| schema.command.has_hidden_parts()),
            state: StateLock::new(versions[0].share()),
            initial: Mutex::new(versions.iter().map(|version| version.share()).collect()),
            agreed: Mutex::default(),
            revision: AtomicU64::new(0),
            announced_revision: AtomicU64::new(0),
            changes: watch::Sender::new(0),
            rejects_undecodable: false,
            versions,
        }
    }

    /// Returns the revision of the latest command or snapshot.
    pub(super) fn revision(&self) -> u64 {
        self.revision.load(Ordering::Relaxed)
    }

    /// Watches the number of changes of the state.
    pub(super) fn subscribe(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    pub(super) fn agreed(&self) -> Arc<AgreedTypes> {
        Arc::clone(&self.agreed.lock())
    }

    /// Returns whether the cluster uses all of this program's newest types.
    pub(super) fn is_newest(&self, agreed: &AgreedTypes) -> bool {
        agreed.is_typed() && agreed.older.is_none() && agreed.at + 1 == self.versions.len()
    }

    pub(super) fn codec(&self, agreed: &AgreedTypes) -> &dyn VersionedState<T> {
        &*self.versions[agreed.at]
    }

    /// Returns the typed command with this encoded value.
    pub(super) fn wrap(&self, agreed: &AgreedTypes, value: &[u8], has_typed_reply: bool) -> Bytes {
        CommandEnvelope { version: self.codec(agreed).schema().version, has_typed_reply, value }
            .encode()
    }

    fn resolve(&self, types: &[u8]) -> Result<Arc<AgreedTypes>, String> {
        let agreed = self.agreed();
        if agreed.types == types {
            return Ok(agreed);
        } else if types.is_empty() {
            return Ok(Arc::default());
        }
        let own: Vec<Schema> = schema::decode(&self.supported)?;
        let stored: Schema = schema::decode(types)?;
        let at = schema::find(&own, &stored)?;
        let takes_bincode = own[at].keeps_bincode_of(&stored);
        let older = own[at].is_newer_than(&stored).then_some(stored);
        Ok(Arc::new(AgreedTypes { types: types.to_vec(), at, older, takes_bincode }))
    }

    /// Takes the state for a change. The consumers that this wakes wait for the lock, and so see
    /// the change.
    fn write(&self) -> StateWriteGuard<'_, Box<dyn VersionedState<T>>> {
        let state = self.state.write();
        self.changes.send_modify(|changes| *changes += 1);
        state
    }

    fn apply_bincode(&self, command: &[u8]) -> Result<Bytes, String> {
        let mut state = self.write();
        let reply = state.apply(command, false, ValueEncoding::Bincode)?;
        self.take_revision();
        Ok(reply)
    }

    /// The caller must hold the lock of `state`.
    fn take_revision(&self) {
        self.revision.store(self.announced_revision.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    fn agree(&self, agreed: Arc<AgreedTypes>) {
        *self.agreed.lock() = agreed;
    }
}

impl<T: Replicated> TypedMachine for ReplicatedMachine<T> {
    fn supported(&self) -> &[u8] {
        &self.supported
    }

    fn newest(&self) -> &[u8] {
        &self.newest_types
    }

    fn reads(&self, supported: &[u8], types: &[u8]) -> Result<(), String> {
        schema::find(&schema::decode::<Vec<Schema>>(supported)?, &schema::decode(types)?)?;
        Ok(())
    }

    fn is_unchanged(&self, supported: &[u8]) -> Result<(), String> {
        let other: Vec<Schema> = schema::decode(supported)?;
        let oldest = other.first().ok_or(SchemaError::NoTypes)?;
        Ok(self.versions[0].schema().equals(oldest)?)
    }

    fn select(&self, types: &[u8], members: &[(NodeId, Vec<u8>)]) -> Result<Vec<u8>, String> {
        let decode = |(id, supported): &(NodeId, Vec<u8>)| {
            Ok((*id, schema::decode::<Vec<Schema>>(supported)?))
        };
        let members = members.iter().map(decode).collect::<Result<Vec<_>, SchemaError>>()?;
        let before = if types.is_empty() { None } else { Some(schema::decode::<Schema>(types)?) };
        let mut best = before.clone();
        let mut obstacle = String::new();
        for candidate in members.iter().flat_map(|(_, versions)| versions) {
            let lacks = |(id, versions): &(NodeId, Vec<Schema>)| {
                Some((*id, schema::find(versions, candidate).err()?))
            };
            if let Some((id, difference)) = members.iter().find_map(lacks) {
                obstacle = format!("the members have different types: on node {id}, {difference}");
            } else if best.as_ref().is_none_or(|best| candidate.is_newer_than(best)) {
                let takes_bincode = before
                    .as_ref()
                    .map_or(candidate.takes_bincode, |before| candidate.keeps_bincode_of(before));
                best = Some(Schema { takes_bincode, ..candidate.clone() });
            }
        }
        best.map(|best| schema::encode(&best)).ok_or(obstacle)
    }

    fn has_hidden_commands(&self) -> bool {
        self.has_hidden_commands
    }

    fn prepare(&self, types: &[u8], command: &Bytes, is_typed: bool) -> Result<Bytes, String> {
        let agreed = self.resolve(types)?;
        let codec = self.codec(&agreed);
        if is_typed {
            CommandEnvelope::decode(command)?.check_version(codec.schema())?;
            return self.check(command, true).map(|()| command.clone());
        } else if !agreed.takes_bincode {
            return Err(
                "the replicated type has changed, so a command in plain bincode is ambiguous: \
                 propose the command with `Replica::propose` or `Client::propose_command`"
                    .to_owned(),
            );
        }
        Ok(self.wrap(&agreed, &codec.convert(command, agreed.form())?, false))
    }

    fn admit(&self, command: &[u8]) -> Result<Bytes, String> {
        let agreed = self.agreed();
        if !agreed.is_typed() {
            return Err(
                "the members have not agreed on their types: call `upgrade()` on a member to see \
                 why"
                .to_owned(),
            );
        }
        let envelope = CommandEnvelope::decode(command)?;
        let codec = self.codec(&agreed);
        envelope.check_version(codec.schema())?;
        Ok(self.wrap(&agreed, &codec.admit(envelope.value, agreed.form())?, true))
    }

    fn check(&self, command: &[u8], is_typed: bool) -> Result<(), String> {
        if !is_typed {
            return Ok(self.codec(&self.agreed()).check(command, false)?);
        }
        let envelope = CommandEnvelope::decode(command)?;
        let version =
            self.versions.iter().find(|version| version.schema().version == envelope.version);
        let version = version.unwrap_or(&self.versions[0]);
        envelope.check_version(version.schema())?;
        Ok(version.check(envelope.value, true)?)
    }

    fn rejects_undecodable(&self) -> bool {
        self.rejects_undecodable
    }

    fn announce_revision(&self, revision: u64) {
        self.announced_revision.store(revision, Ordering::Relaxed);
    }

    fn apply(&self, command: &[u8]) -> Result<Bytes, String> {
        let envelope = CommandEnvelope::decode(command)?;
        let mut state = self.write();
        let agreed = self.agreed();
        envelope.check_version(state.schema())?;
        self.take_revision();
        let reply_form =
            if envelope.has_typed_reply { agreed.form() } else { ValueEncoding::Bincode };
        let applied = state.apply(envelope.value, true, reply_form);
        applied.map_err(|reason| {
            format!(
                "{reason}. Run a build of your program with the same Rust types as the other \
                members"
            )
        })
    }

    fn switch(&self, types: &[u8], is_blank: bool) -> Result<(), String> {
        let next = self.resolve(types)?;
        // New types are no news for a consumer of an untouched state.
        let mut state = if is_blank { self.state.write() } else { self.write() };
        let before = self.agreed();
        // Each member has filled its new fields since its own upgrade, so they differ.
        if let Some(Err(reason)) = before.older.as_ref().map(|older| state.reset_additions(older)) {
            tracing::error!(
                "an upgrade has added fields to the replicated state, and this node could not set \
                 them to their defaults, so its values may differ from those of other members: \
                 {reason}"
            );
        }
        if next.at != before.at {
            let version = self.codec(&next);
            let migrated = if is_blank {
                Some(self.initial.lock()[next.at].share())
            } else {
                version.with(state.newest())
            };
            *state = migrated
                .ok_or("the cluster has returned to an older version of the replicated type")?;
        }
        self.agree(next);
        Ok(())
    }

    fn version_numbers(&self) -> Vec<u32> {
        self.versions.iter().map(|version| version.schema().version).collect()
    }

    fn keep_initial(&self, recorded: &dyn Fn(u32) -> Option<Bytes>) -> Vec<(u32, Vec<u8>)> {
        let mut state = self.write();
        let mut initial = self.initial.lock();
        let mut missing = Vec::new();
        for given in initial.iter_mut() {
            let version = given.schema().version;
            let mut kept = given.share();
            let own = given.share().snapshot(ValueEncoding::Typed(None)).unwrap_or_default();
            let Some(record) = recorded(version) else {
                missing.push((version, own));
                continue;
            };
            // The record can be empty, or from a program with more fields. The given state then
            // applies.
            let Ok(first) = kept
                .restore(&record, true)
                .and_then(|()| kept.share().snapshot(ValueEncoding::Typed(None)))
            else {
                continue;
            };
            // An equal state stays, with the fields that serde skips. The order of a hash map is no
            // difference.
            let contains = |whole, part| matches!(SelfDescribing::find_loss(part, whole), Ok(None));
            if !contains(&own, &first) || !contains(&first, &own) {
                tracing::warn!(
                    "the value given to `replicate` has changed since this node first started, so \
                     the node ignores the new value and keeps its original initial state. Before \
                     you add a member, pass the original value to `replicate` again. To change \
                     the replicated state, propose a command instead"
                );
                *given = kept;
            }
        }
        *state = initial[0].share();
        missing
    }

    fn restore(&self, types: &[u8], snapshot: &mut dyn Read) -> io::Result<Result<(), String>> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        Ok(self.resolve(types).and_then(|agreed| {
            let mut restored = self.codec(&agreed).share();
            restored.restore(&bytes, agreed.is_typed()).map_err(|reason| {
                format!(
                    "{reason}. Run a build of your program whose Rust types match the stored \
                     state, or add a migration from the stored types"
                )
            })?;
            let mut state = self.write();
            *state = restored;
            self.take_revision();
            self.agree(agreed);
            Ok(())
        }))
    }
}

/// Adapts a [`ReplicatedMachine`] to the [`StateMachine`] trait, which works with bytes.
pub(super) struct StateMachineAdapter<T: Replicated> {
    pub(super) machine: Arc<ReplicatedMachine<T>>,
    /// Answers every query. Only the conformance test needs an answer.
    pub(super) show: Option<fn(&T) -> String>,
}

impl<T: Replicated> StateMachine for StateMachineAdapter<T> {
    fn apply(&mut self, command: &[u8]) -> Result<Bytes, Rejected> {
        let applied = match self.machine.agreed().is_typed() {
            true => self.machine.apply(command),
            false => self.machine.apply_bincode(command),
        };
        applied.map_err(Rejected::new)
    }

    /// A replica uses the query only to wait for the state, and then reads the state directly.
    fn query(&self, query: &[u8]) -> Result<Bytes, Rejected> {
        if !query.is_empty() {
            return Err(Rejected::new(
                "a `Replicated` type does not support queries: use `Replica::read`, for example \
                 in an RPC method that clients call",
            ));
        }
        Ok(self.show.map(|show| show(&self.machine.write().newest())).unwrap_or_default().into())
    }

    fn capture(&self) -> Box<dyn SnapshotSource> {
        let state = self.machine.state.read_blocking(|state| state.share());
        Box::new(CapturedState { state, agreed: self.machine.agreed() })
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> io::Result<()> {
        let restored = self.machine.restore(&self.machine.agreed().types, snapshot)?;
        restored.map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))
    }

    fn typed(&self) -> Option<Arc<dyn TypedMachine>> {
        Some(Arc::clone(&self.machine) as _)
    }
}

struct CapturedState<T: Replicated> {
    state: Box<dyn VersionedState<T>>,
    agreed: Arc<AgreedTypes>,
}

impl<T: Replicated> SnapshotSource for CapturedState<T> {
    fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let bytes = self.state.snapshot(self.agreed.form());
        out.write_all(&bytes.map_err(|reason| {
            io::Error::other(format!("the state cannot be read back: {reason}"))
        })?)
    }
}
