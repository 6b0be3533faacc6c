//! Conformance tests for state machines of your own. They need no cluster.
//!
//! ```
//! use octopii_raft::testing::{InMemory, check};
//! use octopii_raft::{KvCommand, KvQuery, KvStore};
//!
//! let commands = [KvCommand::Put { key: "a".into(), value: "1".into() }.encode()];
//! let queries = [KvQuery::Get { key: "a".into() }.encode()];
//! check(|| InMemory::new(KvStore), &commands, &queries)?;
//! # Ok::<(), octopii_raft::testing::Violation>(())
//! ```

pub(crate) mod conformance;

use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::Bytes;

use self::conformance::ConformanceCheck;
pub use self::conformance::Violation;
use crate::protocol::version;
use crate::protocol::wire::read_array;
use crate::snapshot::header::FIRST_REVISION;
use crate::snapshot::stream::{encode_entries, read_entry};
use crate::state_machine::{Rejected, SnapshotSource, StateMachine};
use crate::store::disk_machine::{DiskStateMachine, MachineError};
use crate::store::state::StateView;
use crate::store::{StoreChanges, StoreKey};

/// Checks the rules of [`StateMachine`] with your commands. `new` returns the initial state. The
/// answers to `queries` should show the whole state.
///
/// Wrap a [`DiskStateMachine`] in [`InMemory`]. The time grows with the square of the number of
/// commands.
pub fn check<M: StateMachine>(
    new: impl Fn() -> M,
    commands: &[impl AsRef<[u8]>],
    queries: &[impl AsRef<[u8]>],
) -> Result<(), Violation> {
    let commands = commands.iter().map(AsRef::as_ref).collect();
    let queries = queries.iter().map(AsRef::as_ref).collect();
    ConformanceCheck::new(&new, commands, queries, <[u8]>::eq).run()
}

/// Runs a [`DiskStateMachine`] on a map in memory, for tests. Panics if the machine returns an I/O
/// error.
pub struct InMemory<M> {
    machine: M,
    state: StateView,
}

impl<M: DiskStateMachine> InMemory<M> {
    /// Starts with an empty map.
    pub fn new(machine: M) -> Self {
        Self { machine, state: StateView::new(Arc::new(StoreChanges::new()), FIRST_REVISION) }
    }
}

fn rejection(error: MachineError) -> Rejected {
    match error {
        MachineError::Rejected(rejected) => rejected,
        MachineError::Io(error) => panic!("this error would stop a node: {error}"),
    }
}

impl<M: DiskStateMachine> StateMachine for InMemory<M> {
    fn apply(&mut self, command: &[u8]) -> Result<Bytes, Rejected> {
        self.state
            .apply(
                &self.machine,
                self.state.revision() + 1,
                version::LATEST,
                command,
                &mut Vec::new(),
            )
            .map_err(rejection)
    }

    fn query(&self, query: &[u8]) -> Result<Bytes, Rejected> {
        self.state.query(&self.machine, query).map_err(rejection)
    }

    fn capture(&self) -> Box<dyn SnapshotSource> {
        Box::new(CapturedMap(self.state.clone()))
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> io::Result<()> {
        let revision = u64::from_le_bytes(read_array(snapshot)?);
        let mut content = StoreChanges::new();
        while let Some((key, value)) = read_entry(snapshot)? {
            content.insert(StoreKey::new(&key), Some(value));
        }
        self.state = StateView::new(Arc::new(content), revision);
        Ok(())
    }
}

struct CapturedMap(StateView);

impl SnapshotSource for CapturedMap {
    fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let mut bytes = self.0.revision().to_le_bytes().to_vec();
        encode_entries(&mut self.0.content(), usize::MAX, &mut bytes)?;
        out.write_all(&bytes)
    }
}
