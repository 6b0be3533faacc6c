//! Causes that make a member look silent or behind, and that only the reports can tell apart from
//! a fault of the network.

use std::collections::{BTreeMap, BTreeSet};

use octopii_raft::internal::{BrokenLink, DISK_HANGS, DialFault, MemberHealth};
use octopii_transport::NodeId;

use crate::service::health::Report;

/// Hung disks, certificates that are refused or have expired, and other errors of dials.
#[derive(Debug, Clone, Default)]
pub(super) struct OutageCauses {
    /// Seconds for which the disk of each of these members has completed no sync.
    pub(super) hung_disks: BTreeMap<NodeId, u64>,
    /// For each member that cannot be dialled, a member that has tried, and the reason.
    refused: BTreeMap<NodeId, (NodeId, String)>,
    /// The same for other errors, such as a name that does not resolve.
    pub(super) dial_errors: BTreeMap<NodeId, (NodeId, String)>,
    /// Members that accept connections, but serve no calls yet.
    pub(super) starting: BTreeSet<NodeId>,
    /// Nodes that report that their own certificate has expired.
    expired: BTreeSet<NodeId>,
}

impl OutageCauses {
    /// Leaves out the members that are `revoked`, because they have a warning of their own.
    pub(super) fn new(
        reports: &[Report],
        revoked: &BTreeSet<NodeId>,
        standing: &MemberHealth,
    ) -> Self {
        let mut causes = Self::default();
        for report in reports.iter().filter(|report| !revoked.contains(&report.node_id)) {
            let id = report.node_id;
            if report.disk_stall() >= DISK_HANGS {
                causes.hung_disks.insert(id, report.disk_stall().as_secs());
            }
            if report.expiring_certificates.get(&id) == Some(&0) {
                causes.expired.insert(id);
                // All members refuse this node, which says nothing about them.
                continue;
            }
            for (&to, reason) in &report.faults.refusals {
                if !revoked.contains(&to) {
                    causes.refused.insert(to, (id, reason.clone()));
                }
            }
            for (&to, fault) in &report.member_faults.dial_errors {
                // While a name does not resolve, its earlier address can still work.
                let is_reached = standing.running.contains(&to)
                    && !standing.cuts.contains(&BrokenLink { from: id, to });
                if is_reached || revoked.contains(&to) {
                    continue;
                }
                match fault {
                    DialFault::Starting => {
                        causes.starting.insert(to);
                    }
                    DialFault::Failed(error) => {
                        causes.dial_errors.insert(to, (id, error.clone()));
                    }
                }
            }
        }
        causes
    }

    pub(super) fn refused_members(&self) -> BTreeSet<NodeId> {
        self.refused.keys().copied().collect()
    }

    /// Returns the causes in a few words, the most urgent one first.
    pub(super) fn ailments(&self) -> Vec<String> {
        let mut ailments = Vec::new();
        for id in &self.expired {
            ailments.push(format!("the certificate of node {id} has expired"));
        }
        for (to, (from, _)) in &self.refused {
            ailments.push(format!(
                "node {from} cannot connect to node {to} because of a refused \
                certificate"
            ));
        }
        for (to, (from, _)) in &self.dial_errors {
            ailments.push(format!("node {from} cannot dial the address of node {to}"));
        }
        for id in &self.starting {
            ailments.push(format!("node {id} is starting or stopping"));
        }
        let nodes: Vec<_> = self.hung_disks.keys().map(|id| format!("node {id}")).collect();
        match &nodes[..] {
            [] => {}
            [node] => ailments.push(format!("the disk of {node} hangs")),
            nodes => ailments.push(format!("the disks of {} hang", nodes.join(" and "))),
        }
        ailments
    }

    /// Returns the causes with their next step. An expired certificate has its warning elsewhere.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (to, (from, reason)) in &self.refused {
            warnings.push(format!(
                "node {from} cannot connect to node {to}, because one of them refuses the other's certificate ({reason}): \
                 compare their expiry dates, clocks and trusted authorities"
            ));
        }
        for (to, (from, error)) in &self.dial_errors {
            warnings.push(format!("node {from} cannot connect to node {to}: {error}"));
        }
        for id in &self.starting {
            warnings.push(format!(
                "node {id} is starting or stopping. A start takes a while if the node repairs its \
                 state or replays a long log: wait, or read its log messages"
            ));
        }
        for (id, seconds) in &self.hung_disks {
            warnings.push(format!(
                "the disk of node {id} has completed no fsync for {seconds} s, so the node cannot \
                 store writes: check that disk"
            ));
        }
        warnings
    }
}
