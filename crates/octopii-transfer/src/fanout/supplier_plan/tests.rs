mod model;
mod timing;

use super::*;

const BLOCK: u32 = 256 << 10;
const MIB: u64 = 1 << 20;
const SIZE: u64 = 200 * MIB;

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn accept(
    plan: &mut SupplierPlan,
    i: usize,
    node: NodeId,
    shares: bool,
    have: u64,
) -> PlannedSupplier {
    plan.connected(i, node);
    plan.accepted(i, shares, have, at(0))
}

/// Creates a chain of `n` receivers that all relay.
fn chain(n: usize) -> SupplierPlan {
    let mut plan = SupplierPlan::new(n, SIZE, BLOCK);
    for i in 0..n {
        let supply = accept(&mut plan, i, 10 + i as u64, true, 0);
        assert_eq!(
            supply,
            i.checked_sub(1).map_or(PlannedSupplier::Sender, PlannedSupplier::Receiver)
        );
    }
    plan
}

/// All receivers except `except` advance by `mib` MiB a second, each a block behind the previous
/// one.
fn flow(
    plan: &mut SupplierPlan,
    seconds: std::ops::Range<u64>,
    mib: u64,
    except: &[usize],
) -> Vec<(usize, PlannedSupplier)> {
    let mut moves = Vec::new();
    for second in seconds {
        for i in 0..plan.receivers.len() {
            if !except.contains(&i) {
                plan.progress(
                    i,
                    (second * mib * MIB).saturating_sub(i as u64 * u64::from(BLOCK)),
                    at(second),
                );
            }
        }
        moves.extend(plan.review(at(second)));
    }
    moves
}

#[test]
fn working_chain_does_not_change() {
    let mut plan = chain(16);
    assert_eq!(flow(&mut plan, 1..16, 12, &[]), []);
}

#[test]
fn receiver_that_does_not_relay_is_last() {
    let mut plan = SupplierPlan::new(3, SIZE, BLOCK);
    assert_eq!(accept(&mut plan, 2, 1, true, 0), PlannedSupplier::Sender);
    assert_eq!(accept(&mut plan, 0, 2, false, 0), PlannedSupplier::Receiver(2));
    assert_eq!(accept(&mut plan, 1, 3, true, 0), PlannedSupplier::Receiver(2));
}

#[test]
fn supplier_has_the_resumed_content() {
    let mut plan = SupplierPlan::new(2, SIZE, BLOCK);
    accept(&mut plan, 0, 1, true, 0);
    assert_eq!(accept(&mut plan, 1, 2, true, 64 * MIB), PlannedSupplier::Sender);
}

#[test]
fn node_does_not_supply_itself() {
    let mut plan = SupplierPlan::new(2, SIZE, BLOCK);
    accept(&mut plan, 0, 1, true, 0);
    assert_eq!(accept(&mut plan, 1, 1, true, 0), PlannedSupplier::Sender);
}

/// Otherwise, the sender would upload the rest again.
#[test]
fn supplier_can_have_slightly_older_report() {
    let mut plan = chain(3);
    // The last report of receiver 0 is older than that of receiver 2.
    plan.progress(0, 5 * MIB, at(1));
    plan.progress(1, 6 * MIB, at(1));
    plan.progress(2, 6 * MIB, at(1));
    assert_eq!(plan.receiver_lost(1, at(1)), [(2, PlannedSupplier::Receiver(0))]);
    // A receiver with much less content does not supply others, nor does one that depends on them.
    let mut plan = chain(3);
    plan.progress(0, MIB, at(1));
    plan.progress(2, 6 * MIB, at(1));
    assert_eq!(plan.receiver_lost(1, at(1)), [(2, PlannedSupplier::Sender)]);
    let mut plan = chain(3);
    plan.progress(2, MIB, at(1));
    assert_eq!(plan.receiver_lost(0, at(1)), [(1, PlannedSupplier::Sender)]);
}

/// A killed relay does not close its connection. Its last report can be equal to the
/// content of the next receiver.
#[test]
fn silent_relay_is_bypassed() {
    let mut plan = chain(4);
    assert_eq!(flow(&mut plan, 1..4, 12, &[]), []);
    let (behind_it, mut moves) = ([2, 3].map(|i| plan.receivers[i].verified), Vec::new());
    for second in 4..12 {
        plan.progress(0, second * 12 * MIB, at(second));
        plan.progress(2, behind_it[0], at(second));
        plan.progress(3, behind_it[1], at(second));
        moves.extend(plan.review(at(second)).into_iter().map(|moved| (second, moved)));
    }
    let bypass = moves.iter().find(|(_, moved)| *moved == (2, PlannedSupplier::Receiver(0)));
    assert!(bypass.is_some_and(|(second, _)| *second <= 7), "{moves:?}");
    assert!(
        !moves.iter().any(|(_, (_, supply))| *supply == PlannedSupplier::Receiver(1)),
        "{moves:?}"
    );
    // A finished receiver need not report again.
    let mut plan = chain(2);
    plan.finished(0);
    assert!(!plan.is_silent(0, at(12)));
}

#[test]
fn short_chain_tries_the_sender_only_if_its_head_is_slow_elsewhere() {
    for (is_suspect, first_move) in [(false, None), (true, Some(&(1, PlannedSupplier::Sender)))] {
        let mut plan = SupplierPlan::new(3, 12 * MIB, BLOCK);
        for i in 0..3 {
            accept(&mut plan, i, 10 + i as u64, true, 0);
        }
        plan.set_suspect(0, is_suspect);
        assert_eq!(flow(&mut plan, 1..4, 1, &[]).first(), first_move);
    }
}

#[test]
fn short_chain_tries_a_sender_whose_uplink_has_room() {
    let mut plan = SupplierPlan::new(3, 12 * MIB, BLOCK);
    for i in 0..3 {
        accept(&mut plan, i, 10 + i as u64, true, 0);
    }
    plan.set_spare_uplink(true);
    assert_eq!(flow(&mut plan, 1..4, 1, &[]).first(), Some(&(1, PlannedSupplier::Sender)));
}

#[test]
fn lost_relay_is_bypassed() {
    let mut plan = chain(5);
    flow(&mut plan, 1..5, 12, &[]);
    // Receiver 1 supplied only receiver 2, so it is free now.
    assert_eq!(plan.receiver_lost(2, at(5)), [(3, PlannedSupplier::Receiver(1))]);
    assert_eq!(plan.receiver_lost(0, at(5)), [(1, PlannedSupplier::Sender)]);
    assert_eq!(plan.receiver_lost(1, at(5)), [(3, PlannedSupplier::Sender)]);
    assert_eq!(plan.receiver_lost(4, at(5)), []);
}

#[test]
fn relay_without_content_is_bypassed() {
    let mut plan = chain(4);
    flow(&mut plan, 1..5, 12, &[]);
    let moves = flow(&mut plan, 5..12, 12, &[2]);
    assert_eq!(moves[0], (2, PlannedSupplier::Receiver(0)), "{moves:?}");
}

#[test]
fn relay_with_wrong_content_is_not_used_again() {
    let mut plan = chain(4);
    flow(&mut plan, 1..5, 12, &[]);
    assert_eq!(
        plan.next_supplier(2, FailureCode::DigestMismatch, at(5)),
        PlannedSupplier::Receiver(0)
    );
    // Receiver 3 is a little behind receiver 1, but will catch up.
    let moves = [(1, PlannedSupplier::Receiver(3)), (2, PlannedSupplier::Sender)];
    assert_eq!(plan.receiver_lost(0, at(6)), moves, "1 lied to 2");
    assert_eq!(plan.next_supplier(3, FailureCode::Cancelled, at(6)), PlannedSupplier::Sender);
}

#[test]
fn no_receiver_depends_on_itself() {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut random = move |below: usize| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state % below as u64) as usize
    };
    for _ in 0..40 {
        let mut plan = chain(8);
        for second in 1..60 {
            for i in 0..8 {
                let more = random(7) as u64 * MIB;
                plan.progress(i, plan.receivers[i].verified + more, at(second));
            }
            match random(12) {
                0 => drop(plan.receiver_lost(random(8), at(second))),
                1 => plan.finished(random(8)),
                2 => drop(plan.next_supplier(random(8), FailureCode::Cancelled, at(second))),
                _ => {}
            }
            plan.review(at(second));
            for i in (0..8).filter(|&i| plan.receivers[i].phase == ReceiverPhase::Receiving) {
                if let PlannedSupplier::Receiver(from) = plan.receivers[i].supply {
                    assert!(!plan.depends_on(from, i), "{plan:?}");
                    assert_ne!(plan.receivers[from].phase, ReceiverPhase::Gone, "{plan:?}");
                }
            }
        }
    }
}

/// Returns a chain of three receivers that has just lost the second one.
fn after_a_lost_relay() -> SupplierPlan {
    let now = Duration::ZERO;
    let mut plan = SupplierPlan::new(3, SIZE, BLOCK);
    for i in 0..3 {
        plan.connected(i, i as u64);
        plan.accepted(i, true, 0, now);
    }
    assert_eq!(plan.receiver_lost(1, now), [(2, PlannedSupplier::Receiver(0))]);
    plan
}

#[test]
fn late_report_of_a_lost_supplier_keeps_the_new_one() {
    let now = Duration::ZERO;
    let mut plan = after_a_lost_relay();
    assert_eq!(plan.next_supplier(2, FailureCode::Cancelled, now), PlannedSupplier::Receiver(0));
    assert_eq!(plan.next_supplier(2, FailureCode::Cancelled, now), PlannedSupplier::Sender);
}

#[test]
fn wrong_bytes_and_later_reports_count_against_the_new_supplier() {
    for (why, now) in
        [(FailureCode::DigestMismatch, Duration::ZERO), (FailureCode::Cancelled, SETTLE)]
    {
        assert_eq!(
            after_a_lost_relay().next_supplier(2, why, now),
            PlannedSupplier::Sender,
            "{why}"
        );
    }
}
