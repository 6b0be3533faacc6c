//! The figures of a node in the text format of Prometheus.
//!
//! `prometheus-client` writes OpenMetrics, which differs, and wants to own the counters. Ours are
//! a public snapshot, `Metrics`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::UNIX_EPOCH;

use octopii::internal::Verdict;
use octopii::metrics::{ConsensusMetrics, Histogram, Metrics, ReleaseMetrics};
use octopii::raft::Role;
use octopii::release::RolloutState;

/// Formats the metrics of a node like the route `/metrics`, for a program with its own HTTP server.
pub fn prometheus_text(metrics: &Metrics) -> String {
    let mut text = PrometheusWriter::default();
    text.node(metrics);
    text.traffic(metrics);
    text.transfers(metrics);
    text.disk(metrics);
    if let Some(consensus) = &metrics.consensus {
        text.consensus(consensus);
        text.members(metrics, consensus);
        text.verdict(metrics);
        text.store(consensus);
        if let Some(releases) = &consensus.releases {
            text.releases(releases);
        }
    }
    text.out
}

#[derive(Default)]
struct PrometheusWriter {
    out: String,
    /// Name of the metric to which the next samples belong.
    name: &'static str,
}

impl PrometheusWriter {
    fn node(&mut self, metrics: &Metrics) {
        let Metrics { node_id, cluster, calls, .. } = metrics;
        let identity: [(_, &dyn Display); 3] =
            [("node", node_id), ("cluster", cluster), ("version", &env!("CARGO_PKG_VERSION"))];
        self.gauge("node_info", "Identity and version of the node.").sample("", &identity, 1);
        let started = metrics.started.duration_since(UNIX_EPOCH).unwrap_or_default();
        self.gauge("start_time_seconds", "Start time of the node, as a Unix timestamp.")
            .value(started.as_secs());
        self.gauge("connections", "Open QUIC connections.").value(metrics.connections.len());
        self.gauge("connections_over_tcp", "Open connections that run over TCP.")
            .value(metrics.connections.iter().filter(|it| it.over_tcp).count());
        self.gauge("revocations", "Revocations of nodes and certificates that are in effect.")
            .value(metrics.revocations);
        self.counter(
            "limit_hits_total",
            "Requests that were refused or delayed because a limit was reached.",
        )
        .by("limit", &metrics.limit_hits);
        self.counter("calls_total", "RPC calls that the node has accepted.").value(calls.total);
        self.counter(
            "calls_failed_total",
            "RPC calls that the node accepted, and that then failed.",
        )
        .value(calls.failed);
        let active = [("unary", calls.active - calls.streams), ("stream", calls.streams)];
        self.gauge("calls_active", "RPC calls in progress.").by("shape", active);
        self.histogram("call_duration_seconds", "Time to serve a unary call.", &calls.latency);
    }

    fn traffic(&mut self, metrics: &Metrics) {
        let traffic = metrics.answers.1.traffic;
        self.counter("network_bytes_total", "All bytes sent and received on the node's ports.");
        for (protocol, counts) in [("quic", traffic.quic), ("http", traffic.http)] {
            for (direction, count) in ["sent", "received"].into_iter().zip(counts) {
                self.sample("", &[("protocol", &protocol), ("direction", &direction)], count);
            }
        }
        self.counter(
            "bulk_tcp_bytes_total",
            "Bytes that transfers and large calls have sent or received over TCP.",
        )
        .by(
            "direction",
            [("sent", metrics.bulk_tcp_sent), ("received", metrics.bulk_tcp_received)],
        );
        self.counter(
            "bulk_tcp_fallbacks_total",
            "Number of times that outgoing data has fallen back from TCP to QUIC.",
        )
        .value(metrics.bulk_tcp_fallbacks);
        self.counter("http_responses_total", "Responses of the HTTP port.").by(
            "result",
            ["ok", "client_error", "server_error"].into_iter().zip(traffic.http_responses),
        );
    }

    fn verdict(&mut self, Metrics { answers: (status, report), .. }: &Metrics) {
        let verdict =
            Verdict::new(&status.members, &[status], std::slice::from_ref(report), &|_| false);
        self.gauge(
            "member_lag_entries",
            "Number of log entries by which a member is behind. Only the leader reports this metric.",
        )
        .by("member", &verdict.lag);
        self.gauge("member_revoked", "Whether a member is revoked.").by(
            "member",
            status.members.iter().map(|it| (it.id, u8::from(verdict.revoked.contains(&it.id)))),
        );
        self.gauge(
            "member_refused",
            "Whether this node cannot connect to a member because a certificate was refused.",
        )
        .by(
            "member",
            status.members.iter().map(|it| (it.id, u8::from(verdict.refused.contains(&it.id)))),
        );
        let consistency = &verdict.consistency;
        self.gauge(
            "member_differs",
            "Whether a member has another revision than others at the same log entry, unless it is \
             on the side of the majority.",
        )
        .by(
            "member",
            status.members.iter().map(|it| (it.id, u8::from(consistency.differs(it.id)))),
        );
        self.gauge(
            "member_reverted",
            "Whether a member has lost acknowledged log entries while this node was the leader.",
        )
        .by(
            "member",
            status
                .members
                .iter()
                .map(|it| (it.id, u8::from(consistency.reverted.contains(&it.id)))),
        );
        self.gauge(
            "sync_stall_seconds",
            "How long the disk has gone without completing a sync while writes are waiting.",
        )
        .value(report.disk_stall().as_secs_f64());
        self.gauge("http_tokens_expiring", "HTTP tokens that expire within 7 days.")
            .value(verdict.expiring_tokens);
        self.gauge(
            "certificates_expiring",
            "Certificates of this node, its HTTP port and its connected clients that expire within \
             7 days. If the node knows that a certificate is valid for less than 28 days in total, \
             the threshold is a quarter of that time instead.",
        )
        .value(verdict.expiring_certificates);
        // Only the leader hears from all members.
        if status.role == "leader" {
            self.gauge("spare_voters", "How many more voters can fail before writes stop.")
                .value(verdict.may_fail.unwrap_or(0));
            self.gauge(
                "store_refuses_writes",
                "Whether the key-value store refuses to add data, because disk space is low.",
            )
            .value(u8::from(verdict.refusal.is_some()));
        }
    }

    fn transfers(&mut self, Metrics { transfers, .. }: &Metrics) {
        let directions = [("sent", transfers.sent), ("received", transfers.received)];
        self.counter(
            "transfers_total",
            "Finished transfers of files, directories and in-memory data.",
        );
        for (direction, totals) in directions {
            for (result, count) in [("completed", totals.completed), ("failed", totals.failed)] {
                self.sample("", &[("direction", &direction), ("result", &result)], count);
            }
        }
        self.counter("transfer_bytes_total", "Bytes of content transferred, before compression.")
            .by("direction", directions.map(|(direction, totals)| (direction, totals.bytes)));
        let incoming = transfers.running.iter().filter(|transfer| transfer.is_incoming).count();
        self.gauge("transfers_running", "Transfers in progress.").by(
            "direction",
            [("sent", transfers.running.len() - incoming), ("received", incoming)],
        );
    }

    fn disk(&mut self, Metrics { disk, .. }: &Metrics) {
        self.gauge("disk_answers", "Whether the disk responded within 500 ms during this scrape.")
            .value(u8::from(disk.is_some()));
        let Some(disk) = disk else { return };
        let free = [("data", disk.data_free), ("inbox", disk.inbox_free)];
        self.gauge("disk_free_bytes", "Free space for the data directory and for received files.")
            .by(
                "directory",
                free.into_iter().filter_map(|(directory, bytes)| Some((directory, bytes?))),
            );
        let Some(log) = disk.log else { return };
        self.counter("wal_syncs_total", "Syncs of the write-ahead log.").value(log.syncs);
        self.counter("wal_written_bytes_total", "Bytes written to the write-ahead log.")
            .value(log.bytes_written);
        self.gauge(
            "wal_pending_bytes",
            "Bytes that are waiting to be written to the write-ahead log.",
        )
        .value(log.pending_bytes);
        self.gauge("wal_segments", "Segment files of the write-ahead log.").value(log.segments);
    }

    fn consensus(&mut self, ConsensusMetrics { status, stats, .. }: &ConsensusMetrics) {
        self.gauge(
            "has_quorum",
            "On the leader, whether it hears from a majority of the voters. On a follower, whether it hears from a leader.",
        )
        .value(u8::from(stats.has_quorum));
        self.gauge("is_leader", "Whether this node is the leader.")
            .value(u8::from(status.role == Role::Leader));
        self.gauge("term", "Current Raft term.").value(status.term);
        self.gauge("cluster_version", "Data format version that all members use.")
            .value(status.cluster_version);
        self.counter(
            "leader_changes_total",
            "Leader changes that this node has seen, including the first election.",
        )
        .value(stats.leader_changes);
        let lag = status.committed.unwrap_or(0).saturating_sub(status.applied.unwrap_or(0));
        self.gauge(
            "apply_lag_entries",
            "Committed log entries that this node has not applied yet.",
        )
        .value(lag);
        self.histogram(
            "sync_duration_seconds",
            "Time from appending log entries until they are synced to disk on this node.",
            &stats.syncs,
        );
        self.histogram(
            "proposal_duration_seconds",
            "Latency of writes that are made through this node.",
            &stats.proposals.latency,
        );
        self.counter("proposals_failed_total", "Writes that failed, e.g. with no quorum.")
            .value(stats.proposals.failed);
        self.histogram(
            "query_duration_seconds",
            "Latency of linearizable reads on this node.",
            &stats.queries.latency,
        );
        self.counter("queries_failed_total", "Reads that failed, e.g. with no quorum.")
            .value(stats.queries.failed);
    }

    fn members(&mut self, metrics: &Metrics, ConsensusMetrics { status, .. }: &ConsensusMetrics) {
        let voters = status.members.iter().filter(|member| member.voter).count();
        self.gauge("members", "Members of the cluster.")
            .by("role", [("voter", voters), ("learner", status.members.len() - voters)]);
        // Clients get no series, because their number has no small limit. A member can have several
        // connections.
        let round_trips: BTreeMap<_, _> = (metrics.connections.iter())
            .filter(|connection| {
                status.members.iter().any(|member| member.id == connection.peer.node_id)
            })
            .map(|connection| (connection.peer.node_id, connection.rtt.as_secs_f64()))
            .collect();
        self.gauge("member_round_trip_seconds", "Round-trip time to a connected member.")
            .by("member", round_trips);
        let paths = metrics.answers.1.over_tcp.iter().map(|(id, is)| (id, u8::from(*is)));
        self.gauge("member_over_tcp", "Whether a member is connected over TCP, not UDP.")
            .by("member", paths);
    }

    fn store(&mut self, ConsensusMetrics { stats, watches, .. }: &ConsensusMetrics) {
        self.gauge("watches", "Watches of keys that this node serves.").value(watches.watches);
        self.gauge("revision", "Latest revision applied on this node.").value(stats.revision);
        let (Some(bytes), Some(room)) = (stats.store_bytes, stats.store_room) else { return };
        self.gauge(
            "store_bytes",
            "Disk space that the key-value store uses, not counting the write-ahead log.",
        )
        .value(bytes);
        self.gauge(
            "store_room_bytes",
            "Free disk space, minus the space that the key-value store reserves for compacting its \
             files. At 0, the store on this node cannot grow.",
        )
        .value(room);
    }

    /// Reports only sums, because a scrape needs no token and must not reveal names.
    fn releases(&mut self, all: &[ReleaseMetrics]) {
        let sum = |count: fn(&ReleaseMetrics) -> usize| all.iter().map(count).sum::<usize>();
        self.gauge(
            "release_versions_without_majority",
            "Release versions that are not stored on a majority of the voters.",
        )
        .value(sum(|it| it.without_majority));
        self.gauge("release_versions_missing", "Release versions that are missing on this member.")
            .value(sum(|it| it.missing));
        let followers = [
            ("ok", sum(|it| it.followers_ok)),
            ("behind", sum(|it| it.followers_behind)),
            ("failing", sum(|it| it.followers_failing)),
        ];
        self.gauge(
            "release_followers",
            "Release followers that have reported to the cluster within the last 30 s.",
        )
        .by("state", followers);
        let rollouts =
            |state| all.iter().flat_map(|it| &it.rollout).filter(|it| it.state() == state).count();
        let open = [
            ("running", rollouts(RolloutState::Running)),
            ("halted", rollouts(RolloutState::Halted)),
        ];
        self.gauge("release_rollouts", "Rollouts that are running or halted.").by("state", open);
    }

    fn gauge(&mut self, name: &'static str, help: &str) -> &mut Self {
        self.begin("gauge", name, help)
    }

    fn counter(&mut self, name: &'static str, help: &str) -> &mut Self {
        self.begin("counter", name, help)
    }

    fn histogram(&mut self, name: &'static str, help: &str, histogram: &Histogram) {
        self.begin("histogram", name, help);
        for (bound, count) in histogram.buckets() {
            self.sample("_bucket", &[("le", &bound.as_secs_f64())], count);
        }
        self.sample("_bucket", &[("le", &"+Inf")], histogram.count());
        self.sample("_sum", &[], histogram.sum().as_secs_f64());
        self.sample("_count", &[], histogram.count());
    }

    fn begin(&mut self, kind: &str, name: &'static str, help: &str) -> &mut Self {
        self.name = name;
        self.out += &format!("# HELP octopii_{name} {help}\n# TYPE octopii_{name} {kind}\n");
        self
    }

    fn value(&mut self, value: impl Display) {
        self.sample("", &[], value);
    }

    fn by(&mut self, label: &str, samples: impl IntoIterator<Item = (impl Display, impl Display)>) {
        for (key, value) in samples {
            self.sample("", &[(label, &key)], value);
        }
    }

    fn sample(&mut self, suffix: &str, labels: &[(&str, &dyn Display)], value: impl Display) {
        // An application can choose the names of its limits.
        let escape =
            |value: String| value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        let labels: Vec<_> = labels
            .iter()
            .map(|(name, value)| format!("{name}=\"{}\"", escape(value.to_string())))
            .collect();
        let labels =
            if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        self.out += &format!("octopii_{}{suffix}{labels} {value}\n", self.name);
    }
}
