//! Generates `docs/reference/metrics.md`.

use std::collections::{BTreeMap, BTreeSet};

use octopii::{OctopiiRuntime, testing};
use octopii_http::internal::prometheus_text;
use octopii_testkit::eventually_blocking;

use super::generated::{check, table};
use crate::monitoring::Port;

const INTRODUCTION: &str = "\
# Metrics

A node serves these metrics at `/metrics`, in the text format of Prometheus. [Monitoring](../operations/monitoring.md)
shows how to collect them.

The tables omit the `octopii_` prefix of each metric name. Counters start at 0 when the node starts. Histograms have
buckets from 25 µs to 10 s. A gauge whose meaning begins with *whether* is 1 for yes, and 0 for no.

";

/// Details that would be too long for the help text, which every scrape repeats.
const DETAILS: &[(&str, &str)] = &[
    (
        "bulk_tcp_bytes_total",
        "Large transfers [switch to TCP](../operations/fast-networks.md) on fast networks. \
         `network_bytes_total` includes these bytes, but labels them `quic`.",
    ),
    ("calls_total", "Raft's own calls are not counted."),
    (
        "call_duration_seconds",
        "A unary call is an RPC call without streams. The long polls of watches and followers do \
         not count. Above 1,000 calls per second, the histogram is an estimate from one call in 31.",
    ),
    (
        "disk_answers",
        "If the value is 0, the scrape omits `disk_free_bytes` and the metrics of the write-ahead log.",
    ),
    (
        "disk_free_bytes",
        "The label `directory` is `data` or `inbox`. If the node receives files into several \
         directories, `inbox` shows the existing directory with the least free space.",
    ),
    ("limit_hits_total", "[Limits](#limits) explains the label."),
    ("member_lag_entries", "A member is listed only after it has answered the current leader."),
    (
        "member_revoked",
        "After `cluster revoke ID`, every node reports 1. After `cluster revoke --certificate`, \
         only the leader does.",
    ),
    ("member_round_trip_seconds", "The label `member` contains the member's id."),
    (
        "network_bytes_total",
        "This includes Raft's traffic and the overhead of encryption, but not the headers of IP, \
         UDP and TCP.",
    ),
    (
        "release_followers",
        "A follower is a running `octopii release follow`. It is `behind` until it has switched to \
         the new version, and its `--exec` command has succeeded. It is `failing` while it reports \
         an error.",
    ),
    ("release_versions_missing", "The value is above 0 while a new version is being replicated."),
    (
        "release_versions_without_majority",
        "A copy on a member that is down still counts as stored.",
    ),
    ("revision", "It rises with each write."),
    (
        "spare_voters",
        "A voter already counts as failed if it does not respond, is revoked, has a full disk or lags behind. Only the leader reports this metric. Unlike `cluster status`, the metric does not detect damaged data, or network partitions between followers.",
    ),
    ("store_bytes", "Recent writes are not included until the store next saves them to its files."),
    ("store_refuses_writes", "Only the leader reports this metric."),
    (
        "transfer_bytes_total",
        "Unchanged files are not counted. Neither is data that a resumed transfer did not have to send again.",
    ),
    (
        "transfers_total",
        "A whole directory counts as one transfer. A cancelled transfer counts as failed.",
    ),
    ("watches", "If one client watches the same keys several times, that counts as one watch."),
];

const LIMITS: &[(&str, &str)] = &[
    ("accept_queue", "`limits.accept_queue`"),
    ("calls", "`rpc.concurrent_calls`, `rpc.concurrent_calls_per_peer`"),
    ("command_size", "`raft.max_command`"),
    ("connections", "`limits.connections`"),
    ("connections_per_peer", "`limits.connections_per_peer`"),
    ("fetches", "the node's own fetches: 8 from one peer, and `transfer.max_incoming` in all"),
    ("handshakes", "`limits.handshakes`"),
    ("http_busy", "the [limits of HTTP](http.md) that cause the status 429"),
    ("http_connections", "`http.connections`"),
    ("http_request", "the [limits of HTTP](http.md) that cause the status 408 or 413"),
    ("joins", "`limits.joins`"),
    (
        "long_reads",
        "a fixed limit on long reads, such as file fetches, key listings and backups: a node \
         serves at most 32 of one kind at a time, and 8 to one peer",
    ),
    ("request_memory", "`rpc.request_memory`, `rpc.request_memory_per_peer`"),
    ("request_size", "`rpc.max_request`"),
    ("requests_in_flight", "`raft.max_in_flight`"),
    (
        "store_space",
        "the free space on a voter's disk. The counter rises on the leader, even if the full disk \
         is on another voter.",
    ),
    (
        "stream_calls",
        "the [share](settings.md#reserves) of `rpc.concurrent_calls` or `rpc.concurrent_calls_per_peer` that streaming calls can use",
    ),
    ("transfer_size", "the receiving program's own limit on the size or number of files"),
    ("transfer_space", "the free disk space, minus `transfer.min_free_space`"),
    (
        "transfers",
        "`transfer.max_incoming`, `transfer.max_memory`. The counter also rises if a transfer \
         finds its destination directory locked by another transfer.",
    ),
    (
        "unfinished_transfers",
        "`transfer.max_unfinished_memory`, or the process's limit of open files",
    ),
    (
        "watch_queue",
        "the size of a watch's event queue, which fills up if the client reads too slowly. The \
         client gets the remaining events later, from the key-value store's history.",
    ),
    ("watches", "`watches.max`"),
];

#[test]
fn reference_page_is_current() {
    let runtime = OctopiiRuntime::new(1);
    let cluster = runtime.block_on(testing::cluster(1, &runtime)).unwrap();
    // The port adds its own limits.
    let _port = Port::open(&runtime, &cluster[0]);
    let scrape = || {
        let mut metrics = runtime.block_on(cluster[0].metrics());
        let member = prometheus_text(&metrics);
        metrics.consensus = None;
        metrics.disk.iter_mut().for_each(|disk| disk.log = None);
        (prometheus_text(&metrics), member)
    };
    let late = [
        "disk_free_bytes{",
        "release_followers{",
        "member_lag_entries{",
        "spare_voters ",
        "store_bytes ",
        "wal_segments ",
    ];
    let (plain, member) = eventually_blocking("all metrics", || {
        let (plain, member) = scrape();
        match late.iter().find(|name| !member.contains(&format!("\noctopii_{name}"))) {
            Some(missing) => Err(missing),
            None => Ok((plain, member)),
        }
    });

    let limits = member.split("{limit=\"").skip(1).map(|rest| rest.split('"').next().unwrap());
    assert_eq!(
        limits.collect::<BTreeSet<_>>(),
        LIMITS.iter().map(|(name, _)| *name).collect::<BTreeSet<_>>()
    );
    for (name, _) in DETAILS {
        assert!(member.contains(&format!("# TYPE octopii_{name} ")), "{name} is no metric");
    }

    let (plain, mut member) = (rows(&plain), rows(&member));
    member.retain(|row| plain.iter().all(|other| other[0] != row[0]));
    let titles = ["metric", "type", "labels", "meaning"];
    let limits: Vec<_> =
        LIMITS.iter().map(|(name, cause)| [format!("`{name}`"), (*cause).to_owned()]).collect();
    let page = format!(
        "{INTRODUCTION}## Every node\n\n{}## Nodes with consensus\n\n{}## Limits\n\n\
         If `limit_hits_total` rises, its `limit` label tells you which [setting](settings.md) is too low, or which resource ran out.\n\n{}",
        table(titles, &plain),
        table(titles, &member),
        table(["`limit`", "what was reached"], &limits),
    );
    check("metrics.md", "the metrics of a running node", &page);
}

fn rows(scrape: &str) -> Vec<[String; 4]> {
    let mut rows: Vec<_> = scrape.split("# HELP octopii_").skip(1).map(row).collect();
    rows.sort();
    rows
}

/// Reads the help, the type and the samples of one metric.
fn row(metric: &str) -> [String; 4] {
    let mut lines = metric.lines();
    let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
    let kind = lines.next().unwrap().rsplit(' ').next().unwrap();
    let mut labels = BTreeMap::<_, BTreeSet<_>>::new();
    for pair in
        lines.filter_map(|line| line.split(['{', '}']).nth(1)).flat_map(|pairs| pairs.split(','))
    {
        let (label, value) = pair.split_once('=').unwrap();
        labels.entry(label).or_default().insert(value.replace('"', "`"));
    }
    labels.remove("le");
    let labels = labels.into_iter().map(|(label, values)| match label {
        "cluster" | "directory" | "limit" | "member" | "node" | "version" => format!("`{label}`"),
        _ => format!("`{label}` ({})", Vec::from_iter(values).join(", ")),
    });
    let details = DETAILS.iter().filter(|(known, _)| *known == name).map(|(_, text)| *text);
    let meaning = Vec::from_iter([help].into_iter().chain(details)).join(" ");
    [format!("`{name}`"), kind.to_owned(), Vec::from_iter(labels).join(", "), meaning]
}
