//! The rules of cluster version 6. Reports without a detail are those of old logs.

use super::*;

impl Fleet {
    /// Six followers in batches of two. All have switched, and the command of the last one fails.
    fn after_late_failure(cluster_version: u32) -> Self {
        let mut fleet = Self::new(6);
        fleet.store.version = cluster_version;
        fleet.roll_out(Batch::Count(2), true);
        fleet.all_say(0..6, FollowerPhase::Ready);
        fleet.all_say(0..5, FollowerPhase::Switched);
        fleet.say(5, FollowerPhase::Failed);
        fleet
    }

    fn come_back(&mut self, id: u64) {
        self.send(self.report(id, FollowerPhase::Ready), FollowerPhase::Switched, None);
    }

    /// Reports with a detail.
    fn attend(&mut self, id: u64, phase: FollowerPhase, takes_turn: bool) {
        let progress =
            FollowerProgress { rollout: self.rollout().id, phase, ..FollowerProgress::default() };
        let detail = FollowerDetail { takes_turn, activity: None };
        let report = self.report(id, phase);
        self.store
            .change("site", Change::FollowerStatusV3 { report, progress, detail, replaces: None })
            .unwrap();
    }

    fn undo(&mut self, batch: Option<Batch>) -> Result<u64, String> {
        let ordered = self.store.record().ordered;
        let change =
            batch.map_or(Change::Cancel { ordered }, |batch| Change::RollBack { ordered, batch });
        self.store.change("site", change)
    }

    fn is_rolling_back(&self) -> bool {
        self.ledger().tracking.rollback.is_some()
    }
}

#[test]
fn failed_followers_go_back_at_once_and_healthy_ones_in_batches() {
    let mut fleet = Fleet::after_late_failure(version::SIXTH);
    for batch in [&[5][..], &[0, 1], &[2, 3], &[4]] {
        assert_eq!(fleet.turns(), batch);
        let RolloutRecord { version, state, reason, .. } = fleet.rollout();
        assert_eq!((version, state), (fleet.next, RolloutState::Undone));
        assert_eq!(reason.unwrap(), "web5: it is broken");
        batch.iter().for_each(|id| fleet.come_back(*id));
    }
    assert!(!fleet.is_rolling_back());
    assert_eq!(fleet.rollout().ended, fleet.store.record().ordered);
}

#[test]
fn failure_on_the_way_back_holds_nobody() {
    let mut fleet = Fleet::after_late_failure(version::SIXTH);
    fleet.say(5, FollowerPhase::Failed);
    assert_eq!(fleet.turns(), [0, 1, 5]);
    fleet.expire(0);
    fleet.say(1, FollowerPhase::Failed);
    assert_eq!(fleet.turns(), [1, 2, 3, 5]);
}

#[test]
fn followers_behind_a_broken_network_return_in_batches() {
    let mut fleet = Fleet::after_late_failure(version::SIXTH);
    fleet.come_back(5);
    // The last follower to leave, and the first to return, is the one that is back already.
    (0..6).for_each(|id| fleet.expire(id));
    fleet.come_back(5);
    for id in 0..5 {
        fleet.send(fleet.report(id, FollowerPhase::Switched), FollowerPhase::Ready, None);
    }
    assert_eq!(fleet.turns(), [0]);
}

#[test]
fn a_rollout_of_the_head_does_not_become_its_own_way_back() {
    let mut fleet = Fleet::new(3);
    fleet.store.order(fleet.next, false).unwrap();
    fleet.roll_out(Batch::Count(1), true);
    fleet.all_say(0..3, FollowerPhase::Ready);
    fleet.all_say(0..2, FollowerPhase::Switched);
    fleet.say(2, FollowerPhase::Failed);
    assert_eq!(fleet.store.record().head, Some(fleet.first));
}

#[test]
fn a_head_stays_unproven_if_another_rollout_replaces_its_own() {
    let mut fleet = Fleet::new(3);
    fleet.store.order(fleet.next, false).unwrap();
    fleet.roll_out(Batch::Count(1), false);
    fleet.all_say(0..3, FollowerPhase::Ready);
    fleet.all_say(0..2, FollowerPhase::Switched);
    fleet.say(2, FollowerPhase::Failed);

    fleet.next = fleet.store.begin(&[1, 2]);
    fleet.roll_out(Batch::Count(1), false);
    fleet.undo(None).unwrap();
    assert_eq!(fleet.store.record().head, Some(fleet.first));
}

#[test]
fn the_first_follower_to_return_is_no_majority() {
    let mut fleet = Fleet::new(3);
    let head = fleet.store.put();
    fleet.roll_out(Batch::Count(1), false);
    (0..3).for_each(|id| fleet.expire(id));
    let report = FollowerReport { current: Some(head), ..fleet.report(0, FollowerPhase::Ready) };
    fleet.send(report, FollowerPhase::Ready, None);
    assert_eq!(fleet.ledger().tracking.before, Some(fleet.first));
}

#[test]
fn a_rollback_does_not_wait_for_followers_that_were_stopped() {
    let mut fleet = Fleet::new(3);
    fleet.roll_out(Batch::Count(1), true);
    fleet.all_say(0..3, FollowerPhase::Ready);
    fleet.say(0, FollowerPhase::Failed);
    for id in [1, 2] {
        let report = FollowerReport { has_stopped: true, ..fleet.report(id, FollowerPhase::Ready) };
        fleet.send(report, FollowerPhase::Switched, None);
    }
    fleet.come_back(0);
    assert!(!fleet.is_rolling_back());
}

#[test]
fn a_restart_does_not_end_a_rollback_that_waits_for_most_followers() {
    let mut fleet = Fleet::after_late_failure(version::SIXTH);
    fleet.come_back(5);
    fleet.come_back(0);
    (1..5).for_each(|id| fleet.expire(id));
    for (old, new) in [(5, 15), (0, 10)] {
        let last = FollowerReport { has_stopped: true, ..fleet.report(old, FollowerPhase::Ready) };
        fleet.send(last, FollowerPhase::Switched, None);
        fleet.send(fleet.report(new, FollowerPhase::Ready), FollowerPhase::Switched, Some(old));
    }
    assert!(fleet.is_rolling_back());
}

#[test]
fn stopping_all_followers_does_not_change_the_way_back() {
    let mut fleet = Fleet::new(3);
    let head = fleet.store.put();
    fleet.roll_out(Batch::Count(1), false);
    let at_head = FollowerReport { current: Some(head), ..fleet.report(0, FollowerPhase::Ready) };
    fleet.send(at_head.clone(), FollowerPhase::Ready, None);
    for report in
        [fleet.report(1, FollowerPhase::Ready), fleet.report(2, FollowerPhase::Ready), at_head]
    {
        fleet.send(FollowerReport { has_stopped: true, ..report }, FollowerPhase::Busy, None);
    }
    assert_eq!(fleet.ledger().tracking.before, Some(fleet.first));
}

#[test]
fn a_head_that_succeeds_during_a_halt_becomes_the_way_back() {
    let mut fleet = Fleet::new(3);
    let head = fleet.store.put();
    fleet.roll_out(Batch::Count(1), false);
    fleet.say(0, FollowerPhase::Failed);
    assert_eq!(fleet.ledger().tracking.before, Some(fleet.first));

    for id in [1, 2] {
        let report =
            FollowerReport { current: Some(head), ..fleet.report(id, FollowerPhase::Ready) };
        fleet.send(report, FollowerPhase::Ready, None);
    }
    fleet.undo(None).unwrap();
    assert_eq!(fleet.store.record().head, Some(head));
}

#[test]
fn a_straggler_takes_nobody_back_to_its_version() {
    let mut fleet = Fleet::new(3);
    fleet.store.order(fleet.next, false).unwrap();
    fleet.all_say(0..2, FollowerPhase::Switched);
    fleet.roll_out(Batch::Count(1), true);
    fleet.say(2, FollowerPhase::Failed);
    assert_eq!(
        (fleet.rollout().state, fleet.store.record().head),
        (RolloutState::Undone, Some(fleet.next))
    );
}

#[test]
fn a_head_that_the_followers_reach_after_the_start_is_the_way_back() {
    let mut fleet = Fleet::new(2);
    let late = fleet.store.put();
    fleet.roll_out(Batch::Count(1), true);
    fleet.first = late;
    fleet.all_say(0..2, FollowerPhase::Ready);
    fleet.say(0, FollowerPhase::Failed);
    assert_eq!(fleet.store.record().head, Some(late));
}

#[test]
fn restart_of_a_healthy_follower_does_not_skip_the_queue() {
    let mut fleet = Fleet::after_late_failure(version::SIXTH);
    let report =
        FollowerReport { is_announced: false, ..fleet.report(77, FollowerPhase::Switched) };
    let progress = FollowerProgress { good: Some(fleet.next), ..FollowerProgress::default() };
    fleet
        .store
        .change("site", Change::FollowerStatusV2 { report, progress, replaces: Some(4) })
        .unwrap();
    assert_eq!(fleet.turns(), [5]);
}

#[test]
fn entries_of_version_5_replay_as_before() {
    let fleet = Fleet::after_late_failure(version::FIFTH);
    assert_eq!((fleet.rollout().state, fleet.turns()), (RolloutState::Undone, vec![]));
    let stored = fleet.store.state.get(&ledger_key("site")).unwrap().unwrap();
    assert_eq!(wire::decode::<ReleaseLedger>(&stored).unwrap(), fleet.ledger());
}

#[test]
fn typed_undo_is_immediate_unless_it_has_a_batch() {
    let mut fleet = Fleet::after_late_failure(version::SIXTH);
    fleet.undo(Some(Batch::Percent(50))).unwrap();
    fleet.come_back(5);
    assert_eq!(fleet.turns(), [0, 1, 2]);
    fleet.undo(None).unwrap();
    assert!(!fleet.is_rolling_back() && !fleet.ledger().tracking.absorbs_undo);

    let mut fleet = Fleet::new(3);
    fleet.roll_out(Batch::Count(2), false);
    fleet.all_say(0..3, FollowerPhase::Ready);
    fleet.all_say(0..2, FollowerPhase::Switched);
    fleet.undo(Some(Batch::Count(1))).unwrap();
    assert_eq!((fleet.rollout().state, fleet.turns()), (RolloutState::Cancelled, vec![0]));
}

#[test]
fn only_the_first_undo_after_an_automatic_rollback_is_absorbed() {
    let mut fleet = Fleet::after_late_failure(version::SIXTH);
    (0..6).for_each(|id| fleet.come_back(id));
    let before = fleet.store.record();
    fleet.undo(None).unwrap();
    let after = fleet.store.record();
    assert_eq!((after.head, after.ordered), (before.head, before.ordered));
    fleet.undo(None).unwrap_err();
}

#[test]
fn rollback_ends_at_the_version_that_has_run_and_not_at_the_head() {
    for undoes_on_failure in [true, false] {
        let mut fleet = Fleet::new(2);
        let refused = fleet.store.put();
        fleet.roll_out(Batch::Count(1), undoes_on_failure);
        fleet.all_say(0..2, FollowerPhase::Ready);
        fleet.say(0, FollowerPhase::Failed);
        if !undoes_on_failure {
            assert_eq!(fleet.store.record().head, Some(refused));
            fleet.undo(None).unwrap();
        }
        let record = fleet.store.record();
        assert_eq!(record.head, Some(fleet.first));
        assert_ne!(record.previous, Some(refused));
    }
}

#[test]
fn follower_is_skipped_unless_it_has_taken_its_turn() {
    let mut fleet = Fleet::new(3);
    fleet.roll_out(Batch::Count(1), false);
    (0..3).for_each(|id| fleet.attend(id, FollowerPhase::Ready, false));
    assert_eq!(fleet.turns(), [0]);
    fleet.expire(0);
    assert_eq!((fleet.rollout().state, fleet.turns()), (RolloutState::Running, vec![1]));

    fleet.attend(1, FollowerPhase::Ready, true);
    assert_eq!(fleet.ledger().tracking.taken, [(0, 1)].into());
    // A late copy of an earlier report must not take that back.
    fleet.attend(1, FollowerPhase::Ready, false);
    fleet.expire(1);
    assert_eq!(fleet.rollout().reason.unwrap(), "web1 has stopped during its turn");
}

#[test]
fn untested_version_waits_for_its_first_follower() {
    let mut fleet = Fleet::new(1);
    fleet.send(
        FollowerReport { has_stopped: true, ..fleet.report(0, FollowerPhase::Busy) },
        FollowerPhase::Busy,
        None,
    );
    let action =
        OrderAction::RollOut(RolloutOptions { batch: Batch::Count(1), undoes_on_failure: true });
    let ordered = fleet.store.record().ordered;
    let order =
        ReleaseOrder { version: fleet.next, ordered, action, keep: None, interrupts: false };
    fleet.store.change("site", Change::TestedOrder(order)).unwrap();
    fleet.expire(0);
    assert_eq!(
        (fleet.rollout().state, fleet.store.record().head),
        (RolloutState::Running, Some(fleet.first))
    );

    fleet.say(1, FollowerPhase::Ready);
    assert_eq!(fleet.turns(), [1]);
    fleet.say(1, FollowerPhase::Switched);
    assert_eq!(fleet.store.record().head, Some(fleet.next));
}

#[test]
fn restore_halts_rollouts_and_rollbacks() {
    let mut running = Fleet::new(2);
    running.roll_out(Batch::Count(1), true);
    running.all_say(0..2, FollowerPhase::Ready);
    for mut fleet in [running, Fleet::after_late_failure(version::SIXTH)] {
        fleet.store.state.after_restore(&KvStore, version::SIXTH).unwrap();
        fleet.all_say(0..2, FollowerPhase::Ready);
        assert_eq!((fleet.latest().unwrap().state, fleet.turns()), (RolloutState::Halted, vec![]));
    }
}
