//! Judges the health of a cluster. The command, the metrics and the status page all show this verdict.
//!
//! A scrape sends no requests, so only the leader's metrics judge the whole cluster.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use octopii_rpc::{Bincode, Code, Codec, Status};
use octopii_transport::{Address, NodeId};

use crate::Client;
use crate::service::health::{HEALTH, Report, earliest};
use crate::service::{Member, NodeStatus};

/// Maximum number of tokens, and of certificates, that get a warning of their own.
const NAMED_TOKENS: usize = 5;

/// Health of a cluster, as far as the nodes that were asked know it.
#[derive(Debug, Clone)]
pub struct Verdict {
    /// Number of further voters that may fail before writes stop. `None` without a quorum.
    pub may_fail: Option<usize>,
    /// Reason why the store refuses writes that make it larger.
    pub refusal: Option<String>,
    /// Members that are revoked.
    pub revoked: BTreeSet<NodeId>,
    /// Members whose store has no room.
    pub full: BTreeSet<NodeId>,
    /// Entries that each member lacks. A leader does not know that for a member that has never answered it.
    pub lag: BTreeMap<NodeId, u64>,
    /// Number of HTTP tokens that expire within seven days.
    pub expiring_tokens: usize,
    /// Number of nodes and connected clients with a certificate that expires soon.
    pub expiring_certificates: usize,
    /// All findings as sentences with their next step, the most urgent first.
    pub warnings: Vec<String>,
    voters: BTreeSet<NodeId>,
    working: BTreeSet<NodeId>,
}

impl Verdict {
    /// Judges the answers of some nodes. `is_down` names the members that the caller has asked in vain. A node of an
    /// earlier release has a status, but no report.
    pub fn new(
        members: &[Member],
        statuses: &[&NodeStatus],
        reports: &[Report],
        is_down: &dyn Fn(NodeId) -> bool,
    ) -> Self {
        let leader = statuses.iter().filter(|node| node.role == "leader").max_by_key(|node| node.term);
        let lacks = |member: &Member| Some((member.id, leader?.last_log?.saturating_sub(member.matched?)));
        let lag = leader.iter().flat_map(|leader| &leader.members).filter_map(lacks).collect();
        // A deposed leader may not know it yet, so only the one with the latest term counts.
        let of_leader = reports.iter().find(|it| leader.is_some_and(|leader| leader.node_id == it.node_id));
        let refusal = of_leader.and_then(|it| it.troubles.refusal.clone());
        let is_silent = |id| is_down(id) || of_leader.is_some_and(|it| it.troubles.silent.contains(&id));
        let is_member = |id: &NodeId| members.iter().any(|member| member.id == *id);
        let revoked: BTreeSet<_> =
            reports.iter().flat_map(|it| it.revoked.clone()).filter(is_member).collect();
        let short: BTreeMap<_, _> =
            reports.iter().flat_map(|it| it.troubles.short.clone()).filter(|(id, _)| is_member(id)).collect();
        let full: BTreeSet<_> = short.iter().filter(|(_, room)| **room < 0).map(|(id, _)| *id).collect();
        let voters: BTreeSet<_> =
            members.iter().filter(|member| member.voter).map(|member| member.id).collect();
        let working: BTreeSet<_> =
            voters.difference(&revoked).copied().filter(|id| !is_silent(*id)).collect();
        // A full voter keeps the quorum, but the store cannot grow while commits depend on it.
        let needed = voters.len() / 2 + 1;
        let may_fail =
            (working.len() >= needed).then(|| working.difference(&full).count().saturating_sub(needed));

        let mut warnings =
            Vec::from_iter(refusal.iter().map(|why| format!("the store refuses writes: {why}")));
        warnings.extend(revoked.iter().map(|id| {
            format!("node {id} is revoked, so it cannot take part: `octopii cluster replace {id}`, or `octopii cluster remove {id}`")
        }));
        warnings.extend(short.iter().map(|(id, room)| match room {
            ..0 => format!("the disk of node {id} is full: free some space there, or delete keys"),
            _ => format!(
                "the disk of node {id} has room for only {} MiB more: free some space there",
                room >> 20
            ),
        }));
        let certificates = earliest(reports.iter().flat_map(|it| it.expiring_certificates.clone()));
        warnings.extend(certificates.iter().take(NAMED_TOKENS).map(|(id, left)| match left.div_ceil(3600) {
            0 => format!("the certificate of node {id} has expired: issue a new one"),
            hours => format!("the certificate of node {id} expires within {hours} h: issue a new one"),
        }));
        if certificates.len() > NAMED_TOKENS {
            warnings.push(format!("{} certificates expire within 7 days", certificates.len()));
        }
        let has_names = |it: &&Report| it.expiring.first().is_some_and(|(_, name)| name.is_some());
        let expiring = reports
            .iter()
            .find(has_names)
            .or(of_leader)
            .or(reports.first())
            .map_or(&[][..], |it| &it.expiring);
        warnings.extend(expiring.iter().take(NAMED_TOKENS).map(|(left, name)| {
            let token = name.as_ref().map_or("an HTTP token".to_owned(), |(id, name)| {
                format!("the HTTP token {id:016x} {name:?}")
            });
            format!(
                "{token} expires within {} h: replace it with `octopii http-token create`",
                left.div_ceil(3600)
            )
        }));
        if expiring.len() > NAMED_TOKENS {
            warnings.push(format!(
                "{} HTTP tokens expire within 7 days: see `octopii http-token list`",
                expiring.len()
            ));
        }
        Self {
            may_fail,
            refusal,
            revoked,
            full,
            lag,
            expiring_tokens: expiring.len(),
            expiring_certificates: certificates.len(),
            warnings,
            voters,
            working,
        }
    }

    /// Returns the voters that work and the number of all voters, if the former are no majority without the voter `id`.
    pub fn lacks_quorum_without(&self, id: NodeId) -> Option<(usize, usize)> {
        let left = self.working.iter().filter(|voter| **voter != id).count();
        (self.voters.contains(&id) && left <= self.voters.len() / 2).then_some((left, self.voters.len()))
    }
}

impl Client {
    /// Returns the report of one node. A node of an earlier release answers with [`Code::Unimplemented`].
    #[doc(hidden)]
    pub async fn report_of(&self, node: &Address) -> Result<Report, Status> {
        let body = self.ask_one(node, HEALTH, Bytes::new()).await?;
        Bincode::decode(&body).map_err(|e| Status::new(Code::DataLoss, e.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Voters 1 to 5, and the learner 6. The leader has never heard from node 5.
    fn leader(node_id: NodeId, term: u64) -> NodeStatus {
        let addr: std::net::SocketAddr = ([127, 0, 0, 1], 1).into();
        let member =
            |id| Member { id, addr: addr.into(), voter: id < 6, matched: (id != 5).then_some(294 + id) };
        NodeStatus {
            node_id,
            addr,
            version: String::new(),
            role: "leader".to_owned(),
            term,
            leader: Some(node_id),
            last_log: Some(300),
            committed: None,
            applied: None,
            snapshot: None,
            purged: None,
            members: (1..=6).map(member).collect(),
        }
    }

    fn judge(down: &[NodeId], change: impl Fn(&mut Report)) -> Verdict {
        let (current, deposed) = (leader(1, 2), leader(2, 1));
        let mut reports = [2, 1].map(|node_id| Report { node_id, ..Report::default() });
        reports[0].troubles.silent = (3..=6).collect();
        reports[0].troubles.refusal = Some("outdated".to_owned());
        change(&mut reports[1]);
        Verdict::new(&current.members, &[&current, &deposed], &reports, &|id| down.contains(&id))
    }

    #[test]
    fn only_voters_that_can_store_a_write_are_spare() {
        let healthy = judge(&[6], |_| {});
        assert_eq!((healthy.may_fail, healthy.warnings), (Some(2), vec![]));
        assert_eq!(judge(&[3], |_| {}).may_fail, Some(1));
        assert_eq!(judge(&[3], |it| it.troubles.silent.extend([3, 4])).may_fail, Some(0));
        assert_eq!(judge(&[3, 4], |it| it.revoked.extend([5])).may_fail, None);
        assert_eq!(judge(&[], |it| it.troubles.short.extend([(3, -1), (4, 0)])).may_fail, Some(1));
        assert_eq!(judge(&[3, 4], |it| it.troubles.short.extend([(5, -1)])).may_fail, Some(0));
    }

    #[test]
    fn only_a_needed_voter_ends_the_quorum() {
        let verdict = judge(&[4, 5], |_| {});
        assert_eq!([3, 4, 6, 7].map(|id| verdict.lacks_quorum_without(id)), [Some((2, 5)), None, None, None]);
    }

    #[test]
    fn unknown_lag_is_no_figure() {
        assert_eq!(judge(&[], |_| {}).lag, [(1, 5), (2, 4), (3, 3), (4, 2), (6, 0)].into());
    }

    #[test]
    fn most_urgent_certificates_are_named() {
        let verdict =
            judge(&[], |it| it.expiring_certificates.extend((1..=9).map(|id| (id, (10 - id) * 3600))));
        assert!(verdict.warnings[0].contains("node 9 expires within 1 h"), "{verdict:?}");
        assert!(verdict.warnings[4].contains("node 5 expires within 5 h"), "{verdict:?}");
        assert_eq!(earliest([(1, 9), (2, 5), (1, 3), (2, 7)].into_iter()), [(1, 3), (2, 5)]);
    }

    #[test]
    fn many_tokens_are_counted_and_only_operators_learn_their_names() {
        let tokens =
            |it: &mut Report| it.expiring = (1..=9).map(|n| (n, Some((n, "app".to_owned())))).collect();
        let named = judge(&[], tokens);
        assert_eq!((named.expiring_tokens, named.warnings.len()), (9, 6));
        assert!(named.warnings[0].contains("0000000000000001 \"app\" expires within 1 h"), "{named:?}");
        let hidden = judge(&[], |it| {
            tokens(it);
            *it = it.clone().for_reader(false);
        });
        assert!(hidden.expiring_tokens == 9 && !hidden.warnings.concat().contains("app"), "{hidden:?}");
    }
}
