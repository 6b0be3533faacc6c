//! Transfers between nodes in one process, with real files.
//!
//! Most tests run on virtual time. Those with `tokio::test` use real threads and sockets, because
//! they block a disk or a policy, look for a race, or depend on the age of files. Each kind of
//! transfer also has one such test.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]
#![expect(clippy::disallowed_methods, reason = "tests spawn as an application does")]

mod basic;
mod cancel;
mod compressed;
mod differences;
mod disk;
mod equal_at_once;
mod existing;
mod file_systems;
mod freed;
mod growing;
mod handlers;
mod hash_passes;
mod holes;
mod holes_by_hand;
mod hostile;
mod leftovers;
mod levels;
mod many;
mod names;
mod nodes;
mod older_peers;
mod older_versions;
mod pipes;
mod quorum_memory;
mod raw;
mod receivers_by_hand;
mod recording;
mod relay_links;
mod relays;
mod relays_by_hand;
mod relays_encoded;
mod repair;
mod resume;
mod search_memory;
mod sending;
mod shared;
mod slots;
mod slow_hosts;
mod sources;
mod status;
mod stopped;
mod takeover;
mod tree;
mod turns;
