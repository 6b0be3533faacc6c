//! Searches an order of the accesses to one register that respects their times (Wing and Gong).

use std::collections::BTreeSet;
use std::time::Duration;

/// A read or a write. Each write has a value of its own, and the register is empty at first.
#[derive(Debug)]
pub(super) struct Access {
    pub(super) start: Duration,
    /// `None` for a write without a reply. It can take effect at any later time, or never.
    pub(super) end: Option<Duration>,
    pub(super) is_write: bool,
    pub(super) value: Vec<u8>,
}

pub(super) fn check(accesses: &[Access]) -> bool {
    let was_read =
        |value: &[u8]| accesses.iter().any(|access| !access.is_write && access.value == *value);
    let effective =
        (0..accesses.len()).filter(|n| accesses[*n].end.is_some() || was_read(&accesses[*n].value));
    // A state has the accesses that are not in the order yet, and the value of the register.
    let (mut states, mut visited) =
        (vec![(effective.collect::<Vec<_>>(), &[][..])], BTreeSet::new());
    while let Some((left, value)) = states.pop() {
        let Some(first_end) = left.iter().filter_map(|n| accesses[*n].end).min() else {
            return true;
        };
        for &next in &left {
            let access = &accesses[next];
            if access.start <= first_end && (access.is_write || access.value == value) {
                let state = (
                    left.iter().copied().filter(|n| *n != next).collect::<Vec<_>>(),
                    &access.value[..],
                );
                states.extend(visited.insert(state.clone()).then_some(state));
            }
        }
    }
    false
}

#[test]
fn stale_reads_are_detected() {
    let access = |start, end: Option<u64>, is_write, value: &str| Access {
        start: Duration::from_secs(start),
        end: end.map(Duration::from_secs),
        is_write,
        value: value.into(),
    };
    let (write, read) = (
        |start, end| access(start, end, true, "a"),
        |at, value| access(at, Some(at), false, value),
    );
    assert!(check(&[write(1, Some(4)), read(2, ""), read(3, "a")]));
    assert!(check(&[write(1, None), read(8, ""), read(9, "a")]));
    assert!(!check(&[write(1, Some(4)), read(2, "a"), read(3, "")]));
    assert!(!check(&[write(1, Some(4)), read(5, "")]));
    assert!(!check(&[read(0, "a"), write(1, None)]));
}
