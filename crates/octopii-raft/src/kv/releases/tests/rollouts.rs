mod rollbacks;

use super::*;

/// A store with a first version, and followers with the ids 0 to `count` that serve it.
struct Fleet {
    store: Store,
    first: u64,
    /// The version of the latest rollout.
    next: u64,
}

impl Fleet {
    fn new(count: u64) -> Self {
        let mut store = Store::new();
        let first = store.put();
        let next = store.begin(&[1, 2]);
        let mut fleet = Self { store, first, next };
        for id in 0..count {
            fleet.say(id, FollowerPhase::Busy);
        }
        fleet
    }

    fn roll_out(&mut self, batch: Batch, undoes_on_failure: bool) {
        let action = OrderAction::RollOut(RolloutOptions { batch, undoes_on_failure });
        let ordered = self.store.record().ordered;
        let order =
            ReleaseOrder { version: self.next, ordered, action, keep: None, interrupts: false };
        self.store.change("site", Change::Order(order)).unwrap();
    }

    fn report(&self, id: u64, phase: FollowerPhase) -> FollowerReport {
        let has_switched = matches!(phase, FollowerPhase::Switched | FollowerPhase::Failed);
        FollowerReport {
            id,
            label: format!("web{id}"),
            current: Some(if has_switched { self.next } else { self.first }),
            is_announced: phase != FollowerPhase::Failed,
            error: (phase == FollowerPhase::Failed).then(|| "it is broken".to_owned()),
            ..FollowerReport::default()
        }
    }

    fn send(&mut self, report: FollowerReport, phase: FollowerPhase, replaces: Option<u64>) -> u64 {
        let rollout = self.latest().map_or(0, |rollout| rollout.id);
        let progress = FollowerProgress { rollout, phase, ..FollowerProgress::default() };
        self.store.change("site", Change::FollowerStatusV2 { report, progress, replaces }).unwrap()
    }

    fn say(&mut self, id: u64, phase: FollowerPhase) -> u64 {
        self.send(self.report(id, phase), phase, None)
    }

    fn all_say(&mut self, ids: impl IntoIterator<Item = u64>, phase: FollowerPhase) {
        for id in ids {
            self.say(id, phase);
        }
    }

    /// Ends the lease of a follower.
    fn expire(&mut self, id: u64) {
        let FollowerRecord { lease, report, progress, detail } =
            follower(&self.store.state, &follower_key("site", (0, id))).unwrap().unwrap();
        let progress = progress.unwrap();
        let change = match detail {
            Some(detail) => Change::FollowerStatusV3 { report, progress, detail, replaces: None },
            None => Change::FollowerStatusV2 { report, progress, replaces: None },
        };
        let renewed = self.store.change("site", change).unwrap();
        self.store.run(&KvCommand::ExpireLease { lease, renewed }.encode()).unwrap();
    }

    fn ledger(&self) -> ReleaseLedger {
        ledger(&self.store.state, "site").unwrap()
    }

    fn rollout(&self) -> RolloutRecord {
        self.ledger().rollout.unwrap()
    }

    /// Returns the rollout or the rollback, as followers see it.
    fn latest(&self) -> Option<RolloutRecord> {
        let mut ledger = self.ledger();
        ledger.show_rollback();
        ledger.rollout
    }

    fn turns(&self) -> Vec<u64> {
        self.latest().unwrap().turns.iter().map(|(_, id)| *id).collect()
    }
}

#[test]
fn head_moves_only_after_the_last_batch() {
    let mut fleet = Fleet::new(5);
    // In an old log, a follower without progress neither gets a turn nor holds the rollout.
    fleet
        .store
        .change("site", Change::FollowerStatusV1(fleet.report(9, FollowerPhase::Busy)))
        .unwrap();
    fleet.roll_out(Batch::Percent(50), false);
    fleet.all_say(0..4, FollowerPhase::Ready);
    assert!(fleet.turns().is_empty(), "one follower has not checked the version");
    fleet.say(4, FollowerPhase::Ready);
    for batch in [&[0, 1][..], &[2, 3], &[4]] {
        for (done, id) in batch.iter().enumerate() {
            assert_eq!(fleet.turns(), batch[done..]);
            assert_eq!(fleet.store.record().head, Some(fleet.first));
            fleet.say(*id, FollowerPhase::Switched);
        }
    }
    assert_eq!(fleet.rollout().state, RolloutState::Done);
    let record = fleet.store.record();
    assert_eq!((record.head, record.previous), (Some(fleet.next), Some(fleet.first)));
}

#[test]
fn failure_halts_and_its_follower_continues_first() {
    let mut fleet = Fleet::new(4);
    fleet.roll_out(Batch::Count(2), false);
    fleet.all_say(0..4, FollowerPhase::Ready);
    fleet.all_say([0, 1], FollowerPhase::Switched);
    fleet.say(3, FollowerPhase::Failed);
    fleet.say(2, FollowerPhase::Switched);
    let RolloutRecord { state, reason, .. } = fleet.rollout();
    assert_eq!((state, reason.as_deref()), (RolloutState::Halted, Some("web3: it is broken")));
    assert_eq!(fleet.store.record().head, Some(fleet.first));
    fleet.store.change("site", Change::Remove(Some(fleet.next))).unwrap_err();

    fleet.roll_out(Batch::Count(1), false);
    fleet.all_say(0..3, FollowerPhase::Ready);
    fleet.send(
        FollowerReport { error: None, ..fleet.report(3, FollowerPhase::Failed) },
        FollowerPhase::Ready,
        None,
    );
    assert_eq!(fleet.turns(), [3]);
}

#[test]
fn follower_that_dies_in_its_turn_frees_no_place() {
    let deaths: [fn(&mut Fleet); 3] = [
        |fleet| fleet.expire(0),
        |fleet| {
            _ = fleet.send(
                FollowerReport { has_stopped: true, ..fleet.report(0, FollowerPhase::Busy) },
                FollowerPhase::Busy,
                None,
            );
        },
        |fleet| _ = fleet.send(fleet.report(77, FollowerPhase::Busy), FollowerPhase::Busy, Some(0)),
    ];
    for die in deaths {
        let mut fleet = Fleet::new(4);
        fleet.roll_out(Batch::Count(1), false);
        fleet.all_say(0..4, FollowerPhase::Ready);
        fleet.expire(3);
        assert_eq!(fleet.rollout().state, RolloutState::Running, "it had no turn");
        die(&mut fleet);
        fleet.all_say(1..3, FollowerPhase::Ready);
        assert_eq!((fleet.rollout().state, fleet.turns()), (RolloutState::Halted, vec![0]));
        assert_eq!(fleet.rollout().reason.unwrap(), "web0 has stopped during its turn");
    }
}

#[test]
fn rollout_without_any_confirmation_moves_no_head() {
    let mut fleet = Fleet::new(1);
    fleet.roll_out(Batch::Count(1), false);
    fleet.expire(0);
    assert_eq!(
        (fleet.rollout().state, fleet.store.record().head),
        (RolloutState::Halted, Some(fleet.first))
    );
}

#[test]
fn undone_and_cancelled_rollouts_leave_the_head() {
    for state in [RolloutState::Undone, RolloutState::Cancelled] {
        let mut fleet = Fleet::new(2);
        let before = fleet.store.record();
        fleet.roll_out(Batch::Count(1), true);
        fleet.all_say(0..2, FollowerPhase::Ready);
        let cancel = Change::Cancel { ordered: fleet.store.record().ordered };
        match state {
            RolloutState::Undone => fleet.say(0, FollowerPhase::Failed),
            _ => fleet.store.change("site", cancel.clone()).unwrap(),
        };
        assert_eq!((fleet.rollout().state, fleet.ledger().interrupted), (state, 0));
        let after = fleet.store.record();
        assert_eq!(
            (after.head, after.previous, after.moved),
            (before.head, before.previous, before.moved)
        );
        // A late copy must not cancel the next attempt.
        fleet.roll_out(Batch::Count(1), true);
        fleet.store.change("site", cancel).unwrap_err();
    }
}

#[test]
fn repeated_order_keeps_the_turns() {
    let mut fleet = Fleet::new(3);
    fleet.roll_out(Batch::Count(1), false);
    fleet.all_say(0..3, FollowerPhase::Ready);
    let before = fleet.rollout();
    fleet.roll_out(Batch::Count(1), false);
    assert_eq!(fleet.rollout(), before);
}

#[test]
fn last_good_version_outlives_its_followers() {
    let mut fleet = Fleet::new(1);
    fleet.expire(0);
    let later = [(); 3].map(|()| fleet.store.put());
    assert_eq!(fleet.store.numbers(), [fleet.first, fleet.next, later[1], later[2]]);
}

#[test]
fn rollout_waits_for_a_follower_from_before_the_upgrade() {
    let mut fleet = Fleet::new(0);
    fleet.store.version = version::FOURTH;
    let report = fleet.report(0, FollowerPhase::Busy);
    let lease = fleet.store.change("site", Change::FollowerStatusV1(report.clone())).unwrap();
    // An old log must give the same bytes, and the same rejections.
    let stored = fleet.store.state.get(&follower_key("site", (0, 0))).unwrap().unwrap();
    assert_eq!(stored, wire::encode(&(lease, &report)));
    assert_eq!(fleet.store.state.get(&ledger_key("site")).unwrap(), None);
    fleet.store.change("site", Change::Leftovers { node: 1, bytes: 1 }).unwrap_err();

    fleet.store.version = version::FIFTH;
    fleet.roll_out(Batch::Count(1), false);
    assert_eq!(fleet.store.record().head, Some(fleet.first));
    fleet.say(0, FollowerPhase::Ready);
    assert_eq!(fleet.turns(), [0]);
}

#[test]
fn origins_and_ledger_end_with_their_versions() {
    let mut store = Store::new();
    let origin = VersionOrigin { node: 7, publisher: None, note: Some("fix".to_owned()) };
    let content = Content::default();
    let publish =
        Change::Publish { content, created: 0, origin: origin.clone(), needs_ledger: true };
    let version = store.change("site", publish).unwrap();
    store.change("site", Change::Leftovers { node: 1, bytes: 9 }).unwrap();
    assert_eq!(stored(&store.state, Some("site"), true).unwrap().origins["site"][&version], origin);
    store.run(&KvCommand::ExpireLease { lease: version, renewed: version }.encode()).unwrap();
    assert_eq!(store.state.range(b"", None).count(), 0);
}
