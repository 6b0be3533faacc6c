//! Generates `docs/reference/metrics.md`.

use std::collections::{BTreeMap, BTreeSet};

use octopii::{OctopiiRuntime, testing};
use octopii_http::prometheus_text;

use super::generated::{check, table};
use crate::monitoring::{Port, until};

const INTRODUCTION: &str = "\
# Metrics

A node serves these metrics at `/metrics`, in the text format of Prometheus. [Monitoring](../operations/monitoring.md)
shows how to collect them.

Every name begins with `octopii_`, which the tables leave out. Counters start at 0 when the node starts. Histograms have
buckets from 25 µs to 10 s.

";

/// Details that would be too long for the help text, which every scrape repeats.
const DETAILS: &[(&str, &str)] = &[
    ("calls_total", "Raft's own calls are not counted."),
    (
        "call_duration_seconds",
        "After 1,000 calls in a second, the node measures one call in 31, and counts it 31 times.",
    ),
    (
        "disk_answers",
        "At 0, the scrape lacks `disk_free_bytes` and the metrics of the write-ahead log.",
    ),
    ("disk_free_bytes", "The directory is `data`, or `inbox` for the fullest inbox that exists."),
    ("limit_hits_total", "[Limits](#limits) explains the label."),
    ("member_lag_entries", "A member appears once it has answered this leader."),
    ("member_revoked", "If only its certificate is revoked, the leader alone reports it."),
    ("member_round_trip_seconds", "The label `member` has its id."),
    (
        "network_bytes_total",
        "This includes consensus and encryption, but not the headers of IP, UDP and TCP.",
    ),
    (
        "release_followers",
        "A follower is behind until its command has succeeded, and failing while it reports an error.",
    ),
    ("release_versions_missing", "It is above 0 while a new version spreads."),
    ("release_versions_without_majority", "A member that is down still counts as a holder."),
    ("revision", "It rises with each write."),
    (
        "spare_voters",
        "Silent, revoked, full and lagging voters count as failed. Only the leader reports it. Unlike `cluster status`, it does not detect damaged data, or network partitions between followers.",
    ),
    ("store_bytes", "Recent writes are only in the log until the next checkpoint."),
    ("store_refuses_writes", "Only the leader reports it."),
    ("transfer_bytes_total", "Unchanged files and resumed parts do not count."),
    ("transfers_total", "A directory is one transfer, and a cancelled transfer counts as failed."),
    ("watches", "The watches of one client for the same keys count once."),
];

const LIMITS: &[(&str, &str)] = &[
    ("accept_queue", "`limits.accept_queue`"),
    ("calls", "`rpc.concurrent_calls`, `rpc.concurrent_calls_per_peer`"),
    ("command_size", "`raft.max_command`"),
    ("connections", "`limits.connections`"),
    ("connections_per_peer", "`limits.connections_per_peer`"),
    ("handshakes", "`limits.handshakes`"),
    ("http_busy", "the [limits of HTTP](http.md) that cause the status 429"),
    ("http_connections", "`http.connections`"),
    ("http_request", "the [limits of HTTP](http.md) that cause the status 408 or 413"),
    ("joins", "`limits.joins`"),
    ("long_reads", "a fixed limit: 32 fetches, lists or backups at once, and 8 for one peer"),
    ("request_memory", "`rpc.request_memory`, `rpc.request_memory_per_peer`"),
    ("request_size", "`rpc.max_request`"),
    ("requests_in_flight", "`raft.max_in_flight`"),
    ("store_space", "the disk of a voter. The leader counts these refusals."),
    (
        "stream_calls",
        "the [share](settings.md#reserves) of calls with streams in the limits of `calls`",
    ),
    ("transfer_size", "the sizes and numbers that the receive policy permits"),
    ("transfer_space", "the disk, and `transfer.min_free_space`"),
    (
        "transfers",
        "`transfer.max_incoming`, `transfer.max_memory`. A directory that another transfer has locked also counts.",
    ),
    ("watch_queue", "the queue of a slow client, which then reads the history"),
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
    let (plain, member) = until(scrape, |(_, text)| {
        late.iter().all(|name| text.contains(&format!("\noctopii_{name}")))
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
         If `limit_hits_total` rises, its label tells you which [setting](settings.md) or resource is too small.\n\n{}",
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
