use octopii_raft::internal::{DialFault, RevisionDifference};

use super::*;

/// Voters 1 to 5, and the learner 6. The leader has never heard from node 6.
fn leader(node_id: NodeId, term: u64) -> NodeStatus {
    let addr: std::net::SocketAddr = ([127, 0, 0, 1], 1).into();
    let member = |id| Member {
        id,
        addr: addr.into(),
        voter: id < 6,
        matched: (id != 6).then_some(294 + id),
    };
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
fn lagging_voter_is_not_spare_without_a_survey_either() {
    let mut status = leader(1, 2);
    status.members[1].matched = Some(150);
    status.members[2].matched = None;
    let verdict = Verdict::new(&status.members, &[&status], &[], &|id| id == 6);
    assert_eq!(verdict.may_fail, Some(0));
    assert!(verdict.warnings[0].starts_with("node 2 is behind by 150 entries"), "{verdict:?}");
}

#[test]
fn survey_decides_although_the_caller_reaches_no_leader() {
    let members = leader(1, 2).members;
    let standing = MemberHealth {
        voters: vec![(1..=5).collect()],
        running: (1..=5).collect(),
        ..MemberHealth::default()
    };
    let mut survey = Survey { standing, ..Survey::default() };
    let verdict = Verdict::surveyed(&survey, &members, &[], &[]);
    assert_eq!((verdict.may_fail, verdict.silent), (Some(2), [6].into()));
    survey.standing.cuts = [BrokenLink { from: 2, to: 3 }, BrokenLink { from: 3, to: 2 }].into();
    survey.standing.damaged = [4].into();
    let verdict = Verdict::surveyed(&survey, &members, &[], &[]);
    assert_eq!((verdict.may_fail, verdict.warnings.len()), (Some(0), 2));
    assert!(verdict.warnings[0].starts_with("node 4 has found damage"), "{verdict:?}");
    assert!(
        verdict.warnings[1].starts_with("node 2 and node 3 cannot reach each other"),
        "{verdict:?}"
    );
}

#[test]
fn leader_of_an_earlier_release_supplies_the_lag() {
    let status = leader(1, 2);
    assert_eq!(Verdict::surveyed(&Survey::default(), &status.members, &[&status], &[]).lag[&2], 4);
}

#[test]
fn refusal_promises_no_reads() {
    let status = leader(1, 2);
    let mut report = Report { node_id: 1, ..Report::default() };
    report.troubles.refusal =
        Some("the disk is full. Reads, deletions and backups still work".to_owned());
    let verdict = Verdict::new(&status.members, &[&status], &[report], &|id| id == 6);
    assert_eq!(verdict.warnings, ["the store refuses writes: the disk is full"]);
}

#[test]
fn only_a_needed_voter_ends_the_quorum() {
    let verdict = judge(&[4, 5], |_| {});
    assert_eq!(
        [3, 4, 6, 7].map(|id| verdict.lacks_quorum_without(id)),
        [Some((2, 5)), None, None, None]
    );
}

#[test]
fn unknown_lag_is_no_figure() {
    assert_eq!(judge(&[], |_| {}).lag, [(1, 5), (2, 4), (3, 3), (4, 2), (5, 1)].into());
}

#[test]
fn hung_disks_and_refused_certificates_are_named() {
    let status = leader(1, 2);
    let mut reports = [1, 2, 3].map(|node_id| Report { node_id, ..Report::default() });
    reports[0].faults.disk_stall = 7000;
    reports[1].faults.disk_stall = 2500;
    reports[2].faults.disk_stall = 900;
    let judge =
        |reports: &[Report]| Verdict::new(&status.members, &[&status], reports, &|id| id == 6);
    let verdict = judge(&reports);
    assert_eq!(verdict.ailments(), ["the disks of node 1 and node 2 hang"]);
    assert_eq!((verdict.may_fail, verdict.warnings.len()), (Some(0), 2));

    reports[2].faults.refusals =
        [(4, "UnknownIssuer".to_owned()), (5, "revoked".to_owned())].into();
    reports[2].revoked = [5].into();
    reports[2].faults.https_certificate = Some(0);
    let verdict = judge(&reports[2..]);
    assert_eq!((&verdict.refused, verdict.expiring_certificates), (&[4].into(), 1));
    assert!(verdict.warnings[1].contains("node 4, because one of them refuses"), "{verdict:?}");
    assert!(verdict.warnings[2].contains("HTTPS certificate of node 3 has expired"), "{verdict:?}");
}

#[test]
fn only_a_diverged_member_counts_as_failed() {
    let difference = RevisionDifference { index: 7, own_revision: 5, other_revision: 4 };
    let undecided = judge(&[6], |it| it.member_faults.differences.extend([(3, difference)]));
    assert_eq!(undecided.may_fail, Some(2));
    assert_eq!(undecided.ailments(), ["node 1 and node 3 differ"]);
    assert!(undecided.warnings[0].contains("node 1 has revision 5, and node 3 has 4"));
    assert!(undecided.standing.disputed.contains(&1) && undecided.consistency.differs(1));

    let refusing = judge(&[6], |it| {
        it.member_faults.differences.extend([(3, difference)]);
        it.member_faults.behind = Some([3].into());
    });
    assert!(refusing.warnings[0].contains("node 3 takes no snapshot"), "{refusing:?}");

    let decided = judge(&[6], |it| {
        it.member_faults.differences.extend([(3, difference)]);
        it.member_faults.diverged.extend([3]);
    });
    assert_eq!(decided.may_fail, Some(1));
    assert_eq!(decided.ailments(), ["node 3 has diverged"]);
    assert_eq!(decided.warnings.len(), 1);
    assert!(decided.standing.disputed.is_empty() && !decided.consistency.is_equal());
    assert_eq!([1, 3].map(|id| decided.consistency.differs(id)), [false, true]);
}

#[test]
fn repair_is_advised_only_if_it_can_work_and_has_not_begun() {
    let advice = |down: &[NodeId], id, change: fn(&mut Report)| {
        let mut verdict = judge(down, |it| {
            it.member_faults.diverged.insert(id);
            change(it);
        });
        verdict.warnings.remove(0)
    };
    assert!(advice(&[6], 3, |_| {}).contains("state/repair"));
    assert!(advice(&[1, 2, 4, 5, 6], 3, |_| {}).contains("start the other voters"));
    let behind = |it: &mut Report| it.member_faults.behind = Some([1].into());
    assert!(advice(&[2, 4, 5, 6], 3, behind).contains("start the other voters"));

    let starting =
        |it: &mut Report| it.member_faults.dial_errors = [(3, DialFault::Starting)].into();
    assert!(advice(&[3, 6], 3, starting).ends_with("so wait"));
    // The report of node 2 no longer has the mark.
    assert!(advice(&[6], 2, |_| {}).ends_with("so wait"));

    let difference = RevisionDifference { index: 7, own_revision: 5, other_revision: 4 };
    let mut reports = [1, 2].map(|node_id| Report { node_id, ..Report::default() });
    reports[0].member_faults.diverged.insert(2);
    reports[1].member_faults.differences.insert(1, difference);
    let status = leader(1, 2);
    let unaware = Verdict::new(&status.members, &[&status], &reports, &|id| id == 6);
    for part in ["still answers reads", "state/repair"] {
        assert!(unaware.warnings[0].contains(part), "{unaware:?}");
    }
}

#[test]
fn leader_decides_who_has_caught_up() {
    let verdict = judge(&[6], |it| it.member_faults.behind = Some([5].into()));
    assert_eq!((verdict.may_fail, verdict.standing.behind), (Some(1), [5].into()));
}

#[test]
fn dial_error_is_named_only_for_a_member_that_is_not_reached() {
    let errors = [3, 4].map(|id| (id, DialFault::Failed("pod cannot be found".to_owned())));
    let verdict = judge(&[4, 6], |it| it.member_faults.dial_errors.extend(errors.clone()));
    assert_eq!(verdict.warnings, ["node 1 cannot connect to node 4: pod cannot be found"]);
    assert_eq!([3, 4].map(|id| verdict.explains_silence(id)), [false, true]);
}

#[test]
fn node_that_tells_its_status_is_not_starting() {
    let leading = leader(1, 2);
    let without_consensus = NodeStatus { role: "none".to_owned(), ..leader(3, 0) };
    let mut report = Report { node_id: 1, ..Report::default() };
    report.member_faults.dial_errors.extend([3, 4].map(|id| (id, DialFault::Starting)));

    let statuses = [&leading, &without_consensus];
    let verdict = Verdict::new(&leading.members, &statuses, &[report], &|id| id >= 3);
    assert_eq!([3, 4].map(|id| verdict.is_starting(id)), [false, true]);
    assert_eq!(verdict.ailments(), ["node 4 is starting or stopping"]);
}

#[test]
fn most_urgent_certificates_are_named() {
    let verdict = judge(&[6], |it| {
        it.expiring_certificates.extend((1..=9).map(|id| (id, (10 - id) * 3600)));
    });
    assert!(verdict.warnings[0].contains("node 9 expires within 1 h"), "{verdict:?}");
    assert!(verdict.warnings[4].contains("node 5 expires within 5 h"), "{verdict:?}");
    assert_eq!(earliest([(1, 9), (2, 5), (1, 3), (2, 7)].into_iter()), [(1, 3), (2, 5)]);
}

#[test]
fn many_tokens_are_counted_and_only_operators_learn_their_names() {
    let tokens = |it: &mut Report| {
        it.expiring = (1..=9).map(|n| (n, Some((n, "app".to_owned())))).collect();
    };
    let named = judge(&[6], tokens);
    assert_eq!((named.expiring_tokens, named.warnings.len()), (9, 6));
    assert!(named.warnings[0].contains("0000000000000001 \"app\" expires within 1 h"), "{named:?}");
    let hidden = judge(&[], |it| {
        tokens(it);
        *it = it.clone().for_reader(false);
    });
    assert!(hidden.expiring_tokens == 9 && !hidden.warnings.concat().contains("app"), "{hidden:?}");
}
