//! The receipt of a large file has its own stream, so the end of its directory can overtake it.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii_testkit::{Machine, Options, Outcome, PacketFaults, Scenario};
use octopii_transfer::{Transfer, TransferOptions, TransferPlan, TreeInbox};
use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, Identity};
use octopii_vfs::OpenMode;
use octopii_vfs::internal::create_dir_all_durable;

const PORT: u16 = 7000;
const SIZE: usize = (1 << 20) + 1;
const DIRECTORIES: usize = 16;

#[test]
fn report_of_a_directory_counts_its_last_large_file() {
    let packet_faults = PacketFaults { loss: 0.1, ..PacketFaults::default() };
    let options = Options { packet_faults, ..Options::default() };
    let counted = Scenario::run(1, options, |scenario| {
        let authority = ClusterAuthority::generate().unwrap();
        let receiver = authority.issue(1).unwrap();
        let sender = authority.issue(2).unwrap();
        let counted = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&counted);
        scenario.host("receiver", move |machine| receive(machine, receiver.clone()));
        scenario.host("sender", move |machine| send(machine, sender.clone(), Arc::clone(&shared)));
        let is_over = || counted.lock().unwrap().len() == DIRECTORIES;
        scenario.run_until(Duration::from_secs(3600), is_over).unwrap();
        counted.lock().unwrap().clone()
    });
    assert_eq!(counted, [SIZE as u64; DIRECTORIES]);
}

async fn start(machine: &Machine, identity: &Identity) -> (Endpoint, Transfer) {
    let options = EndpointOptions {
        socket: Some(machine.bind(PORT).await.unwrap()),
        rng_seed: Some(machine.rng_seed("quic")),
        ..EndpointOptions::default()
    };
    let endpoint = Endpoint::bind(&machine.executor(), identity, options).unwrap();
    let options = TransferOptions {
        min_free_space: 0,
        state_dir: Some("/state".into()),
        ..TransferOptions::default()
    };
    let transfer = Transfer::start(&endpoint, machine.vfs(), options).unwrap();
    (endpoint, transfer)
}

async fn receive(machine: Machine, identity: Identity) -> Outcome {
    let (_endpoint, transfer) = start(&machine, &identity).await;
    transfer.receive_trees("tree", TreeInbox::new("/inbox"));
    std::future::pending().await
}

async fn send(machine: Machine, identity: Identity, counted: Arc<Mutex<Vec<u64>>>) -> Outcome {
    let (_endpoint, transfer) = start(&machine, &identity).await;
    let receiver = machine.lookup("receiver", PORT);
    let vfs = machine.vfs();
    for number in 0..DIRECTORIES {
        let source = Path::new("/").join(number.to_string());
        create_dir_all_durable(&*vfs, &source)?;
        vfs.open(&source.join("large"), OpenMode::CreateNew)?.write_all_at(&vec![7; SIZE], 0)?;
        let mut plan = TransferPlan::push();
        plan.set_purpose("tree".to_owned());
        let report = transfer.execute((&source).into(), vec![receiver], plan).await.remove(0)?;
        counted.lock().unwrap().push(report.sent_bytes);
    }
    std::future::pending().await
}
