//! Default limits never shrink, and errors name the limit that was reached.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use octopii::identity::{ClusterAuthority, PeerRole};
use octopii::internal::ECHO;
use octopii::rpc::{ClientOptions, Context, Router};
use octopii::transfer::TreeLimits;
use octopii::{Config, IdentitySource, OctopiiRuntime, RuntimeOptions, testing, wal};
use octopii_testkit::simulated;
use octopii_transport::EndpointOptions;
use tempfile::tempdir;

use crate::{SOON, fixture, plain_node};

/// Asserts that each limit is at least the value after its arrow.
macro_rules! at_least {
    ($($now:expr => $released:expr,)*) => {
        $(assert!($now >= $released, "{} has shrunk to {:?}", stringify!($now), $now);)*
    };
}

/// The values are those of commit 6830065. Never lower one.
#[test]
fn no_default_limit_is_below_that_of_the_first_release() {
    let (config, secs) = (Config::default(), Duration::from_secs);
    let Config { limits, rpc, messages, transfer, raft, .. } = &config;
    let (client, endpoint) = (ClientOptions::default(), EndpointOptions::default());
    let (tree, log) = (TreeLimits::default(), wal::Options::default());
    at_least! {
        config.call_timeout => secs(10),
        config.chunk_queue => 1024,
        RuntimeOptions::default().blocking_threads => 64,
        endpoint.connect_timeout => secs(5),
        endpoint.idle_timeout => secs(10),
        limits.handshakes => 256,
        limits.handshake_timeout => secs(5),
        limits.incoming_buffer => 16 << 10,
        limits.incoming_buffer_total => 4 << 20,
        limits.joins => 16,
        limits.connections => 4096,
        limits.connections_per_peer => 64,
        // Calls with streams get five eighths of this limit and of four limits of `rpc`. They had
        // all of them.
        limits.streams_per_connection * 5 / 8 => 1024,
        limits.stream_header_timeout => secs(5),
        limits.accept_queue => 1024,
        limits.stream_window => 16 << 20,
        limits.connection_window => 256 << 20,
        // The part of the window that commit ed3d945 guarantees to each bulk stream.
        limits.connection_window / 4 / (2 * limits.streams_per_connection) => 32 << 10,
        limits.send_window => 64 << 20,
        rpc.concurrent_calls * 5 / 8 => 4096,
        rpc.concurrent_calls_per_peer * 5 / 8 => 1024,
        rpc.request_memory * 5 / 8 => 256 << 20,
        rpc.request_memory_per_peer * 5 / 8 => 64 << 20,
        rpc.max_request => 16 << 20,
        rpc.request_timeout => secs(10),
        rpc.stream_idle => secs(300),
        rpc.max_deadline => secs(600),
        rpc.max_stream_deadline => secs(24 * 3600),
        rpc.drain_timeout => secs(2),
        client.max_response => 16 << 20,
        client.retry.max_attempts => 4,
        client.retry.budget => 50,
        messages.queue => 1024,
        messages.max_message => 1 << 20,
        messages.receive_timeout => secs(10),
        transfer.max_incoming => 32,
        transfer.max_memory => 256 << 20,
        transfer.max_sparse_size => 16 << 40,
        transfer.idle_timeout => secs(30),
        transfer.offer_timeout => secs(5),
        transfer.max_finished => 1024,
        transfer.partial_file_ttl => secs(24 * 3600),
        transfer.max_partial_files => 16,
        transfer.max_partial_bytes => 64 << 30,
        tree.entries => 10_000_000,
        tree.depth => 64,
        raft.request_timeout => secs(5),
        raft.bootstrap_timeout => secs(30),
        raft.snapshot_timeout => secs(3600),
        raft.snapshot_rate => 64 << 20,
        raft.keep_bytes => 64 << 20,
        raft.catch_up_bytes => 4 << 30,
        raft.cache_bytes => 64 << 20,
        raft.history_bytes => 64 << 20,
        raft.max_command => 1 << 20,
        raft.max_in_flight => 4096,
        log.max_pending_bytes => 64 << 20,
        log.max_entry => 64 << 20,
    }
    assert_eq!(tree.bytes, u64::MAX);
    assert!(
        transfer.min_free_space <= 512 << 20,
        "a larger reserve refuses files that were accepted"
    );
}

#[tokio::test]
async fn a_server_holds_1024_streams_of_each_of_four_peers() {
    let (home, runtime, mut router) = (tempdir().unwrap(), OctopiiRuntime::new(2), Router::new());
    router.register_server_stream("subscribe", |_: Context, (): ()| async {
        Ok(stream::iter([Ok(())]).chain(stream::pending()))
    });
    let server = plain_node(home.path(), "server").router(router).start(&runtime).await.unwrap();
    let (to, mut open) = (server.local_addr(), Vec::new());
    for name in ["a", "b", "c", "d"] {
        let node = plain_node(home.path(), name).start(&runtime).await.unwrap();
        let mut streams = Vec::new();
        for _ in 0..1024 {
            streams.push(
                node.rpc().server_stream::<_, ()>(to, "subscribe", &(), SOON * 10).await.unwrap(),
            );
        }
        for events in &mut streams {
            events.next().await.unwrap().unwrap();
        }
        node.peer(to).call::<_, ()>(ECHO, &(), SOON).await.unwrap();
        open.push((node, streams));
    }
}

#[simulated]
async fn a_refused_client_learns_the_name_of_the_limit() {
    let authority = ClusterAuthority::generate().unwrap();
    let identity = authority.issue_as(9, PeerRole::Client).unwrap();
    for name in ["limits.connections_per_peer ", "limits.connections "] {
        let configs = testing::configs(1);
        let own = IdentitySource::Identity(authority.issue_as(1, PeerRole::Member).unwrap());
        let mut config = Config { identity: own, consensus: false, ..configs[0].clone() };
        match name.contains("per_peer") {
            true => config.limits.connections_per_peer = 1,
            false => config.limits.connections = 1,
        }
        let node = fixture::start(config).await.unwrap();
        let client = || fixture::client(&identity, [node.local_addr()], SOON);
        let first = client();
        first.status_of(node.local_addr()).await.unwrap();
        let status = client().kv().put("key", "value").await.unwrap_err();
        assert!(status.message.contains(name), "{status}");
    }
}
