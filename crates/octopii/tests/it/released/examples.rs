//! The examples of the releases, as unchanged copies. They only have to compile, except for
//! `broker`, which contains a test.
//!
//! An example that a release has not changed is here once, under the earlier release.
//! `tests/compat/run examples` checks that. `greeter` needs `octopii-http`, so the tests of the
//! command compile it.
//!
//! Three examples of 5af57d0 are missing: `distribute`, `file_transfer` and `transfers` call
//! `node.transfer()` without arguments, and 6830065 gave that name to another method.
#![allow(warnings, reason = "released code cannot change")]

#[rustfmt::skip]
#[path = "../../fixtures/examples-5af57d0/two_topics.rs"]
mod two_topics_5af57d0;
#[rustfmt::skip]
#[path = "../../fixtures/examples-5af57d0/custom_state_machine.rs"]
mod custom_state_machine_5af57d0;
#[rustfmt::skip]
#[path = "../../fixtures/examples-5af57d0/directory.rs"]
mod directory_5af57d0;
#[rustfmt::skip]
#[path = "../../fixtures/examples-5af57d0/join_and_revoke.rs"]
mod join_and_revoke_5af57d0;
#[rustfmt::skip]
#[path = "../../fixtures/examples-5af57d0/quick_start.rs"]
mod quick_start_5af57d0;
#[rustfmt::skip]
#[path = "../../fixtures/examples-5af57d0/rpc_beside_transfer.rs"]
mod rpc_beside_transfer_5af57d0;
#[rustfmt::skip]
#[path = "../../fixtures/examples-5af57d0/rpc_service.rs"]
mod rpc_service_5af57d0;
#[rustfmt::skip]
#[path = "../../fixtures/examples-5af57d0/wal_alone.rs"]
mod wal_alone_5af57d0;

#[rustfmt::skip]
#[path = "../../fixtures/examples-6830065/two_topics.rs"]
mod two_topics_6830065;
#[rustfmt::skip]
#[path = "../../fixtures/examples-6830065/copy_file.rs"]
mod copy_file_6830065;
#[rustfmt::skip]
#[path = "../../fixtures/examples-6830065/custom_state_machine.rs"]
mod custom_state_machine_6830065;
#[rustfmt::skip]
#[path = "../../fixtures/examples-6830065/disk_state_machine.rs"]
mod disk_state_machine_6830065;
#[rustfmt::skip]
#[path = "../../fixtures/examples-6830065/embedded.rs"]
mod embedded_6830065;
#[rustfmt::skip]
#[path = "../../fixtures/examples-6830065/file_transfer.rs"]
mod file_transfer_6830065;
#[rustfmt::skip]
#[path = "../../fixtures/examples-6830065/join_and_revoke.rs"]
mod join_and_revoke_6830065;
#[rustfmt::skip]
#[path = "../../fixtures/examples-6830065/rpc_beside_transfer.rs"]
mod rpc_beside_transfer_6830065;
#[rustfmt::skip]
#[path = "../../fixtures/examples-6830065/rpc_service.rs"]
mod rpc_service_6830065;
#[rustfmt::skip]
#[path = "../../fixtures/examples-6830065/share_configuration.rs"]
mod share_configuration_6830065;
#[rustfmt::skip]
#[path = "../../fixtures/examples-6830065/sync_directory.rs"]
mod sync_directory_6830065;
#[rustfmt::skip]
#[path = "../../fixtures/examples-6830065/wal_alone.rs"]
mod wal_alone_6830065;

#[rustfmt::skip]
#[path = "../../fixtures/examples-ed3d945/sync_directory.rs"]
mod sync_directory_ed3d945;

#[rustfmt::skip]
#[path = "../../fixtures/examples-5c5066d/embedded.rs"]
mod embedded_5c5066d;
#[rustfmt::skip]
#[path = "../../fixtures/examples-5c5066d/graceful_service.rs"]
mod graceful_service_5c5066d;
#[rustfmt::skip]
#[path = "../../fixtures/examples-5c5066d/partition_test.rs"]
mod partition_test_5c5066d;
#[rustfmt::skip]
#[path = "../../fixtures/examples-5c5066d/release.rs"]
mod release_5c5066d;

#[rustfmt::skip]
#[path = "../../fixtures/examples-3d68cae/authentication.rs"]
mod authentication_3d68cae;
#[rustfmt::skip]
#[path = "../../fixtures/examples-3d68cae/disk_state_machine.rs"]
mod disk_state_machine_3d68cae;
#[rustfmt::skip]
#[path = "../../fixtures/examples-3d68cae/graceful_service.rs"]
mod graceful_service_3d68cae;
#[rustfmt::skip]
#[path = "../../fixtures/examples-3d68cae/job_queue.rs"]
mod job_queue_3d68cae;

#[rustfmt::skip]
#[path = "../../fixtures/examples-2a6c048/authentication.rs"]
mod authentication_2a6c048;
#[rustfmt::skip]
#[path = "../../fixtures/examples-2a6c048/chunk_workers.rs"]
mod chunk_workers_2a6c048;
#[rustfmt::skip]
#[path = "../../fixtures/examples-2a6c048/custom_state_machine.rs"]
mod custom_state_machine_2a6c048;
#[rustfmt::skip]
#[path = "../../fixtures/examples-2a6c048/disk_state_machine.rs"]
mod disk_state_machine_2a6c048;
#[rustfmt::skip]
#[path = "../../fixtures/examples-2a6c048/file_transfer.rs"]
mod file_transfer_2a6c048;
#[rustfmt::skip]
#[path = "../../fixtures/examples-2a6c048/graceful_service.rs"]
mod graceful_service_2a6c048;
#[rustfmt::skip]
#[path = "../../fixtures/examples-2a6c048/job_queue.rs"]
mod job_queue_2a6c048;
#[rustfmt::skip]
#[path = "../../fixtures/examples-2a6c048/join_and_revoke.rs"]
mod join_and_revoke_2a6c048;
#[rustfmt::skip]
#[path = "../../fixtures/examples-2a6c048/partition_test.rs"]
mod partition_test_2a6c048;
#[rustfmt::skip]
#[path = "../../fixtures/examples-2a6c048/release.rs"]
mod release_2a6c048;
#[rustfmt::skip]
#[path = "../../fixtures/examples-2a6c048/rpc_beside_transfer.rs"]
mod rpc_beside_transfer_2a6c048;
#[rustfmt::skip]
#[path = "../../fixtures/examples-2a6c048/rpc_service.rs"]
mod rpc_service_2a6c048;
#[rustfmt::skip]
#[path = "../../fixtures/examples-2a6c048/sync_directory.rs"]
mod sync_directory_2a6c048;
#[rustfmt::skip]
#[path = "../../fixtures/examples-2a6c048/two_topics.rs"]
mod two_topics_2a6c048;
#[rustfmt::skip]
#[path = "../../fixtures/examples-2a6c048/wal_alone.rs"]
mod wal_alone_2a6c048;

#[rustfmt::skip]
#[path = "../../fixtures/examples-1835c72/broker.rs"]
mod broker_1835c72;
#[rustfmt::skip]
#[path = "../../fixtures/examples-1835c72/job_queue.rs"]
mod job_queue_1835c72;
