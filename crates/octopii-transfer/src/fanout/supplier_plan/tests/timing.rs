//! How long distributions take in the model.

use octopii_testkit::{Rng, seeds};

use super::model::{DIAL_TIMEOUT, Fleet, Host};
use super::{BLOCK, MIB};

const MBIT: f64 = 125_000.0;

/// Returns a sender and hosts whose links all have the same rate.
fn fleet(hosts: usize, mib: u64, mbit: f64) -> Fleet {
    let rate = mbit * MBIT;
    let host =
        Host { down: rate, up: rate, is_reachable: true, slowdowns: Vec::new(), dies_at: f64::MAX };
    Fleet { size: mib * MIB, sender_up: rate, hosts: vec![host; hosts] }
}

/// Returns the seconds of one upload, and of one block for each host.
fn chain_seconds(fleet: &Fleet) -> f64 {
    (fleet.size + fleet.hosts.len() as u64 * u64::from(BLOCK)) as f64 / fleet.sender_up
}

/// Returns a number from `low` to `high`. Each order of magnitude is equally likely.
fn between(rng: &mut Rng, low: f64, high: f64) -> f64 {
    low * (high / low).powf(rng.below(1001) as f64 / 1000.0)
}

/// Returns hosts of up to four kinds, and a file that takes a few seconds or minutes.
fn random_fleet(seed: u64) -> Fleet {
    let rng = &mut Rng::new(seed);
    let mut kinds = Vec::new();
    for _ in 0..=rng.below(4) {
        kinds.push(Host {
            down: between(rng, 1.0, 500.0) * MBIT,
            up: between(rng, 0.2, 500.0) * MBIT,
            is_reachable: !rng.one_in(8),
            slowdowns: Vec::new(),
            dies_at: f64::MAX,
        });
    }
    let mut fleet = fleet(0, 1, between(rng, 2.0, 500.0));
    for _ in 0..2 + rng.below(11) {
        fleet.hosts.push(kinds[rng.below(kinds.len() as u64) as usize].clone());
    }
    let mib = between(rng, 2.0, 300.0) / fleet.direct_seconds();
    fleet.size = (mib as u64).max(8) * MIB;
    fleet
}

#[test]
fn relaying_never_takes_much_longer_than_sending_directly() {
    for seed in seeds::requested_or(seeds::sweep(40, 3000)) {
        let fleet = random_fleet(seed);
        let direct = fleet.direct_seconds();
        let outcome = fleet.distribute();
        // Finding the slow links takes some seconds, or on a very slow link some blocks.
        let slowest = fleet.hosts.iter().map(|host| host.down).fold(f64::MAX, f64::min);
        let limit = 1.5 * direct + 10.0 + 32.0 * f64::from(BLOCK) / slowest;
        assert!(outcome.seconds() <= limit, "seed {seed}: {direct} s, {fleet:?} {outcome:?}");
    }
}

#[test]
fn eight_hosts_take_about_the_time_of_one() {
    for seed in seeds::requested_or(seeds::sweep(14, 500)) {
        let rng = &mut Rng::new(seed);
        let mbit = between(rng, 0.3, 500.0);
        let mib = between(rng, 5.0, 300.0) * mbit / 8.0;
        let fleet = fleet(8, (mib as u64).max(8), mbit);
        let outcome = fleet.distribute();
        assert!(outcome.seconds() <= 1.12 * chain_seconds(&fleet), "seed {seed}: {outcome:?}");
        assert!(outcome.copies <= 1.15, "seed {seed}: {outcome:?}");
        assert!(!outcome.has_relaying_failed);
    }
}

#[test]
fn sender_takes_over_from_slow_uplinks() {
    for (hosts, mib, up) in [(2, 16, 2.0), (6, 48, 4.0), (2, 16, 0.02), (40, 16, 2.0)] {
        let mut fleet = fleet(hosts, mib, 500.0);
        fleet.hosts.iter_mut().for_each(|host| host.up = up * MBIT);
        let outcome = fleet.distribute();
        assert!(outcome.seconds() <= fleet.direct_seconds() + 5.0, "{hosts}: {outcome:?}");
        assert!(outcome.has_relaying_failed);
    }
}

#[test]
fn unreachable_hosts_lose_the_time_of_one_failed_relay() {
    for (hosts, mib) in [(2, 16), (8, 16), (8, 256)] {
        let mut fleet = fleet(hosts, mib, 100.0);
        fleet.hosts.iter_mut().for_each(|host| host.is_reachable = false);
        let outcome = fleet.distribute();
        assert!(outcome.seconds() <= fleet.direct_seconds() + DIAL_TIMEOUT, "{outcome:?}");
        assert!(outcome.has_relaying_failed);
    }
}

#[test]
fn slow_host_does_not_hold_up_the_others() {
    for slow in 0..5 {
        let mut fleet = fleet(5, 600, 100.0);
        fleet.hosts[slow].down = 8.0 * MBIT;
        let mut outcome = fleet.distribute();
        assert!(outcome.finished.remove(slow) <= 1.02 * fleet.direct_seconds(), "{outcome:?}");
        assert!(outcome.seconds() <= 1.3 * chain_seconds(&fleet), "{slow}: {outcome:?}");
        assert!(outcome.copies <= 1.3, "{slow}: {outcome:?}");
    }
}

#[test]
fn slow_and_dying_host_cost_the_others_a_few_seconds_at_any_position() {
    for (slow, dying) in (0..7).flat_map(|slow| (0..7).map(move |dying| (slow, dying))) {
        let mut fleet = fleet(7, 64, 100.0);
        fleet.hosts[slow].down = 10.0 * MBIT;
        fleet.hosts[slow].up = 10.0 * MBIT;
        fleet.hosts[dying].dies_at = 2.0;
        let mut outcome = fleet.distribute();
        outcome.finished[slow] = 0.0;
        outcome.finished[dying] = 0.0;
        // At the beginning of the chain, no relay shows yet how fast the others can be.
        let delay = if slow < 2 && dying < 3 { 12.0 } else { 4.5 };
        assert!(outcome.seconds() <= chain_seconds(&fleet) + delay, "{slow} {dying}: {outcome:?}");
    }
}

/// The hosts before the slow one have finished when its rate is known.
#[test]
fn short_transfer_passes_a_slow_host_too() {
    for (mib, mbit) in [(12, 100.0), (24, 100.0), (120, 1000.0)] {
        for slow in 1..7 {
            let mut fleet = fleet(7, mib, mbit);
            fleet.hosts[slow].down = mbit / 10.0 * MBIT;
            fleet.hosts[slow].up = mbit / 10.0 * MBIT;
            let mut outcome = fleet.distribute();
            outcome.finished.remove(slow);
            assert!(outcome.seconds() <= chain_seconds(&fleet) + 4.0, "{mib} {slow}: {outcome:?}");
        }
    }
}

/// Its receiver lags too, but must not be taken for the slow host.
#[test]
fn first_relay_that_uploads_badly_gets_no_further_receivers() {
    for (up, is_reachable) in [(10.0, true), (100.0, false)] {
        let mut fleet = fleet(8, 400, 100.0);
        fleet.hosts[0].up = up * MBIT;
        fleet.hosts[0].is_reachable = is_reachable;
        let outcome = fleet.distribute();
        assert!(outcome.seconds() <= 1.25 * chain_seconds(&fleet), "{outcome:?}");
    }
}

/// A laptop sends to a data center.
#[test]
fn one_bad_relay_costs_a_slow_sender_no_second_upload() {
    // Behind the first host, no relay can show that it works until the sender has helped.
    for (bad, mib) in [(0, 200), (1, 40), (2, 40), (3, 200)] {
        for (up, is_reachable) in [(MBIT, true), (500.0 * MBIT, false)] {
            let mut fleet = Fleet { sender_up: 20.0 * MBIT, ..fleet(5, mib, 500.0) };
            fleet.hosts[bad].up = up;
            fleet.hosts[bad].is_reachable = is_reachable;
            let outcome = fleet.distribute();
            assert!(outcome.copies <= 1.3, "{bad} {is_reachable}: {outcome:?}");
        }
    }
}

#[test]
fn hanging_host_is_bypassed_well_before_the_idle_timeout() {
    for (host, mib, since) in
        [(0, 8, 0.0), (0, 64, 4.8), (0, 400, 20.0), (1, 64, 0.0), (2, 64, 1.0)]
    {
        let mut fleet = fleet(4, mib, 100.0);
        fleet.hosts[host].slowdowns.push((since..100.0, 0.0));
        let mut outcome = fleet.distribute();
        outcome.finished.remove(host);
        assert!(outcome.seconds() <= chain_seconds(&fleet) + 12.0, "{host} {mib}: {outcome:?}");
    }
}

#[test]
fn slow_sender_leaves_an_even_slower_first_host() {
    let mut fleet = fleet(3, 16, 1.5);
    fleet.hosts[0].down = 0.16 * MBIT;
    let mut outcome = fleet.distribute();
    outcome.finished.remove(0);
    assert!(outcome.seconds() <= 1.4 * chain_seconds(&fleet), "{outcome:?}");
}

#[test]
fn chain_recovers_from_a_hiccup() {
    for host in 0..4 {
        let mut fleet = fleet(4, 2000, 100.0);
        fleet.hosts[host].slowdowns.push((20.0..26.0, 0.0));
        let outcome = fleet.distribute();
        assert!(outcome.seconds() <= 1.15 * chain_seconds(&fleet) + 6.0, "{host}: {outcome:?}");
    }
}

/// By then, some guesses have failed, and the rates from before the change are still in the meters.
#[test]
fn first_host_that_becomes_slow_is_bypassed() {
    for (since, mbit) in [(30.0, 10.0), (70.0, 30.0), (110.0, 3.0)] {
        let mut fleet = fleet(4, 1500, 100.0);
        fleet.hosts[0].slowdowns.push((since..200.0, mbit * MBIT));
        let mut outcome = fleet.distribute();
        outcome.finished.remove(0);
        assert!(outcome.seconds() <= 1.25 * chain_seconds(&fleet), "{since}: {outcome:?}");
    }
}

#[test]
fn earlier_hiccups_do_not_prolong_a_takeover() {
    let mut fleet = fleet(3, 3000, 100.0);
    for start in (30..250).step_by(60).map(f64::from) {
        fleet.hosts[1].slowdowns.push((start..start + 5.0, 0.0));
    }
    let outcome = fleet.distribute();
    assert!(outcome.copies <= 1.15, "{outcome:?}");
}

#[test]
fn hiccup_does_not_mark_a_relay_as_slow() {
    let mut fleet = fleet(2, 1000, 100.0);
    fleet.hosts[0].slowdowns.push((20.0..32.0, 0.0));
    let outcome = fleet.distribute();
    assert!(outcome.copies <= 1.3 && !outcome.has_relaying_failed, "{outcome:?}");
}

/// A trial of the slow host itself fails, so the next guess must pick a host behind it.
#[test]
fn fast_sender_finds_the_hosts_behind_a_slightly_slow_one() {
    let mut fleet = fleet(4, 1000, 100.0);
    let healthy = chain_seconds(&fleet);
    fleet.sender_up = 1000.0 * MBIT;
    fleet.hosts[1].slowdowns.push((25.0..f64::MAX, 60.0 * MBIT));
    let mut outcome = fleet.distribute();
    outcome.finished.remove(1);
    assert!(outcome.seconds() <= 1.15 * healthy, "{outcome:?}");
}

#[test]
fn healthy_host_does_not_return_behind_a_slow_one() {
    let mut fleet = Fleet { sender_up: 4.0 * MBIT, ..fleet(4, 40, 100.0) };
    fleet.hosts[1].down = 0.2 * MBIT;
    let mut outcome = fleet.distribute();
    outcome.finished.remove(1);
    assert!(outcome.seconds() <= 1.25 * chain_seconds(&fleet), "{outcome:?}");
}

#[test]
fn slow_last_host_keeps_no_share_of_a_busy_relay() {
    let mut fleet = fleet(4, 1000, 100.0);
    fleet.hosts[3].down = 30.0 * MBIT;
    let mut outcome = fleet.distribute();
    outcome.finished.remove(3);
    assert!(outcome.seconds() <= 1.15 * chain_seconds(&fleet), "{outcome:?}");
}

/// Its failed trial has made the sender look as slow as the host was then.
#[test]
fn host_that_has_recovered_leaves_a_slow_relay() {
    let mut fleet = Fleet { sender_up: 1000.0 * MBIT, ..fleet(4, 3000, 100.0) };
    fleet.hosts[2].up = 10.0 * MBIT;
    fleet.hosts[3].slowdowns.push((0.0..60.0, 5.0 * MBIT));
    let outcome = fleet.distribute();
    assert!(outcome.seconds() <= 1.1 * fleet.direct_seconds() + 60.0, "{outcome:?}");
}

#[test]
fn finished_host_with_a_slow_uplink_attracts_nobody() {
    let mut fleet = fleet(6, 400, 100.0);
    let healthy = chain_seconds(&fleet);
    fleet.sender_up = 1000.0 * MBIT;
    fleet.hosts[0].down = 1000.0 * MBIT;
    fleet.hosts[0].up = 10.0 * MBIT;
    let outcome = fleet.distribute();
    assert!(outcome.seconds() <= 1.15 * healthy, "{outcome:?}");
}
