//! A member of a consensus group on a simulated machine.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii_raft::{AnyStateMachine, Consensus, ConsensusOptions, RaftConfig};
use octopii_testkit::Machine;
use octopii_transfer::{Transfer, TransferOptions};
use octopii_transport::{Endpoint, EndpointOptions, Identity, NodeId};
use octopii_wal::{CommitDelay, Committer, WriteAheadLog};

pub(crate) const PORT: u16 = 7000;

/// The machines of a group. The first one has the id 1.
pub(crate) const NODES: [&str; 3] = ["node1", "node2", "node3"];

/// The milliseconds that a sync of a machine's log takes. Clones share the value.
#[derive(Clone, Default)]
pub(crate) struct SyncTime(Arc<Mutex<Option<Range<u64>>>>);

impl SyncTime {
    pub(crate) fn set(&self, milliseconds: Range<u64>) {
        *self.0.lock().unwrap() = Some(milliseconds);
    }

    pub(crate) fn reset(&self) {
        *self.0.lock().unwrap() = None;
    }

    /// Even a fast sync takes time, so that a power cut can happen between a write and its
    /// acknowledgement.
    fn get(&self) -> Range<u64> {
        self.0.lock().unwrap().clone().unwrap_or(0..16)
    }
}

/// Starts consensus from the state on the machine's disk.
pub(crate) async fn start(
    machine: &Machine,
    identity: &Identity,
    config: RaftConfig,
    state_machine: AnyStateMachine,
    sync_time: SyncTime,
) -> Result<Consensus, Box<dyn Error>> {
    let wal = octopii_wal::Options {
        vfs: machine.vfs(),
        committer: Committer::Caller,
        segment_size: 64 << 10,
        seed: Some(machine.rng("wal").next()),
        commit_delay: Some(commit_delay(machine, sync_time)),
        ..octopii_wal::Options::default()
    };
    let endpoint = EndpointOptions {
        socket: Some(machine.bind(PORT).await?),
        rng_seed: Some(machine.rng_seed("quic")),
        ..EndpointOptions::default()
    };
    let endpoint = Endpoint::bind(&machine.executor(), identity, endpoint)?;
    let options = ConsensusOptions {
        transfer: Transfer::start(&endpoint, machine.vfs(), TransferOptions::default())?,
        endpoint,
        wal: WriteAheadLog::open("/data/wal", wal)?,
        vfs: machine.vfs(),
        state_dir: "/data/state".into(),
        config,
        state_machine,
    };
    Ok(Consensus::start(options).await?)
}

/// All members with their addresses. Call from a machine's software.
pub(crate) fn members(machine: &Machine) -> BTreeMap<NodeId, SocketAddr> {
    NODES.into_iter().zip(1..).map(|(name, id)| (id, machine.lookup(name, PORT))).collect()
}

fn commit_delay(machine: &Machine, sync_time: SyncTime) -> CommitDelay {
    let rng = Mutex::new(machine.rng("disk latency"));
    CommitDelay::new(move || {
        let Range { start, end } = sync_time.get();
        let latency = Duration::from_millis(start + rng.lock().unwrap().below(end - start));
        async move { tokio::time::sleep(latency).await }
    })
}
