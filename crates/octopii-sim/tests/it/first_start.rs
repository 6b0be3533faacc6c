//! A power cut at any moment of a node's first start: the log and `node.toml` name each other, and
//! are written one after the other.

use octopii::identity::ClusterAuthority;
use octopii::{Config, IdentitySource, OctopiiNode, OctopiiRuntime, StartError};
use octopii_testkit::SimDisk;

#[test]
fn power_cut_during_the_first_start_is_recovered() {
    let runtime = OctopiiRuntime::new(1);
    let identity = ClusterAuthority::generate().unwrap().issue(1).unwrap();
    let start = |disk: &SimDisk| -> Result<OctopiiNode, StartError> {
        let config =
            Config { identity: IdentitySource::Identity(identity.clone()), ..Config::new("/node") };
        runtime.block_on(OctopiiNode::builder(config).vfs(disk.vfs()).start(&runtime))
    };
    let mut cuts = 0;
    loop {
        let disk = SimDisk::new(cuts);
        disk.crash_after(cuts);
        let interrupted = start(&disk);
        disk.cancel_scheduled_end();
        disk.crash();
        if let Err(error) = start(&disk) {
            panic!("after a power cut at call {cuts}: {error}");
        }
        if interrupted.is_ok() {
            break;
        }
        cuts += 1;
    }
    assert!(cuts > 10, "the start ended before anything was written");
}
