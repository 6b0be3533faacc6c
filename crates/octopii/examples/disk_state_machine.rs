//! Replicates a registry of unique names with its state on disk.
//! `cargo run --example disk_state_machine`

use octopii::raft::testing::{InMemory, check};
use octopii::raft::{DiskStateMachine, MachineError, Rejected, StateView, StateWriter};
use octopii::{Bytes, OctopiiNode, OctopiiRuntime, testing};

struct Names;

impl DiskStateMachine for Names {
    fn apply(&self, state: &mut StateWriter<'_>, name: &[u8]) -> Result<Bytes, MachineError> {
        if state.get(name)?.is_some() {
            return Err(Rejected::new("the name is taken").into());
        }
        let id = Bytes::from(state.revision().to_string());
        state.put(name, id.clone())?;
        Ok(id)
    }

    // Each command adds a name. Without this method, they would fill the disk and stop the node.
    fn needs_space(&self, _name: &[u8]) -> bool {
        true
    }

    fn query(&self, state: &StateView, name: &[u8]) -> Result<Bytes, MachineError> {
        Ok(state.get(name)?.unwrap_or_default())
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    check(|| InMemory::new(Names), &["ann", "bob", "ann"], &["ann", "bob"])?;
    let (runtime, configs) = (OctopiiRuntime::new(2), testing::configs(1));
    runtime.block_on(async {
        let node = OctopiiNode::builder(configs[0].clone())
            .disk_state_machine(Names)
            .start(&runtime)
            .await?;
        node.propose("ann").await?;
        println!("ann has the id {:?}", node.query(b"ann").await?);
        Ok(())
    })
}
