//! Tests of the application's state machines on nodes: their errors, and members with different ones.

use std::io::{self, Read};

use octopii::raft::{ConsensusError, DiskStateMachine, MachineError, StateView, StateWriter};
use octopii::{Bytes, Config, OctopiiNode, OctopiiRuntime, StartError};

use crate::evolution::{assert_rejected, configs};

/// Stores the rest of a command under its first four bytes.
struct Records;

impl DiskStateMachine for Records {
    fn apply(&self, state: &mut StateWriter<'_>, mut command: &[u8]) -> Result<Bytes, MachineError> {
        state.put(b"last", command.to_vec())?;
        let mut id = [0; 4];
        command.read_exact(&mut id)?;
        if &id == b"file" {
            return Err(io::Error::from(io::ErrorKind::PermissionDenied).into());
        }
        state.put(&id, command.to_vec())?;
        Ok(Bytes::new())
    }

    fn query(&self, state: &StateView, mut query: &[u8]) -> Result<Bytes, MachineError> {
        let mut id = [0; 4];
        query.read_exact(&mut id)?;
        Ok(state.get(&id)?.unwrap_or_default())
    }
}

async fn records(config: &Config, runtime: &OctopiiRuntime) -> Result<OctopiiNode, StartError> {
    OctopiiNode::builder(config.clone()).disk_state_machine(Records).start(runtime).await
}

#[test]
fn malformed_request_is_rejected_and_other_errors_name_the_command() {
    let (runtime, (configs, _dirs)) = (OctopiiRuntime::new(2), configs(1, 100_000));
    runtime.block_on(async {
        let node = records(&configs[0], &runtime).await.unwrap();
        node.propose("0001 first").await.unwrap();
        assert_rejected(node.propose("00").await, &["malformed"]);
        assert_rejected(node.query(b"00").await, &["malformed"]);
        node.shutdown().await;
        let node = records(&configs[0], &runtime).await.unwrap();
        assert_eq!(node.query(b"last").await.unwrap(), "0001 first");

        let error = node.propose("file report").await.unwrap_err();
        assert!(matches!(error, ConsensusError::Stopped(_)), "{error}");
        let reason = node.consensus_stopped().await;
        assert!(reason.contains("\"file report\": permission denied. The store is intact"), "{reason}");
    });
}
