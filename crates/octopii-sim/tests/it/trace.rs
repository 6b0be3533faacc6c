//! The record of the events in a scenario.

use octopii_testkit::Trace;

fn digest_of(events: &[(&str, &str, &[u8])]) -> String {
    let trace = Trace::new(0);
    for (host, description, payload) in events {
        trace.record(host, format_args!("{description}"), payload);
    }
    trace.digest()
}

#[test]
fn every_part_of_an_event_counts() {
    let base = digest_of(&[("a", "sync", b"x"), ("b", "sync", b"")]);
    assert_eq!(base, digest_of(&[("a", "sync", b"x"), ("b", "sync", b"")]));
    for other in [
        digest_of(&[("b", "sync", b""), ("a", "sync", b"x")]),
        digest_of(&[("a", "sync", b"y"), ("b", "sync", b"")]),
        digest_of(&[("a", "sync", b""), ("b", "sync", b"x")]),
        digest_of(&[("as", "ync", b"x"), ("b", "sync", b"")]),
        digest_of(&[("a", "sync", b"x")]),
    ] {
        assert_ne!(base, other);
    }
}

#[test]
fn keeps_the_last_events_only() {
    let trace = Trace::new(2);
    for n in 0..5 {
        trace.record("a", format_args!("{n}"), &[]);
    }
    let kept: Vec<_> = trace.events().into_iter().map(|event| event.description).collect();
    assert_eq!(kept, ["3", "4"]);
    assert_eq!(trace.count(), 5);
}
