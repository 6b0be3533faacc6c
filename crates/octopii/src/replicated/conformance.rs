//! The conformance test for a replicated type.

use std::sync::Arc;

use octopii_raft::internal::{ConformanceCheck, TypedMachine};
use octopii_raft::testing::Violation;
use octopii_rpc::internal::ListOrder;
use octopii_rpc::{Codec, SelfDescribing};

use super::definition::Replicated;
use super::machine::{ReplicatedMachine, StateMachineAdapter};
use super::state::typed_reply;

/// Number of decodings after which a reply that has kept its order contains no hash set.
const DECODINGS: usize = 64;

/// Checks the rules of [`Replicated`] with your commands, like
/// [`check`](octopii_raft::testing::check). `show` returns a text that is equal for equal states,
/// such as the `Debug` output of sorted collections.
///
/// A reply can contain a `HashMap` or a `HashSet`. Beside a `HashSet`, the order of the lists in
/// that reply is not checked. Give each hash map of the state ten entries or more, because smaller
/// ones can have the same order by chance.
///
/// # Panics
///
/// If a command cannot be serialized.
pub fn check_replicated<T: Replicated>(
    initial: &T,
    commands: &[T::Command],
    show: fn(&T) -> String,
) -> Result<(), Violation> {
    let new = || {
        let machine = ReplicatedMachine::new(initial.clone(), None);
        machine.switch(machine.newest(), true).expect("a program reads its own types");
        StateMachineAdapter { machine: Arc::new(machine), show: Some(show) }
    };
    let machine = new().machine;
    let encode = |command| {
        let value = SelfDescribing::encode(command).expect("commands must be serializable");
        machine.wrap(&machine.agreed(), &value, true)
    };
    let encoded = Vec::from_iter(commands.iter().map(encode));
    let commands = encoded.iter().map(AsRef::as_ref).collect();
    ConformanceCheck::new(&new, commands, vec![b""], are_equal_replies::<T>).run()
}

/// Compares two replies without the order of their maps and sets.
fn are_equal_replies<T: Replicated>(one: &[u8], other: &[u8]) -> bool {
    if one == other {
        return true;
    }
    let (Ok(one), Ok(other)) = (typed_reply(one), typed_reply(other)) else { return false };
    let fingerprint = SelfDescribing::fingerprint_of_encoded;
    let are_equal = |order| fingerprint(one, order) == fingerprint(other, order);

    // The encoding has no sets, but decoding shuffles a set and keeps the order of a list.
    let is_shuffled = |reply| {
        SelfDescribing::decode_verified::<T::Reply>(reply).is_ok_and(|decoded| {
            SelfDescribing::fingerprint(&decoded, ListOrder::Counts)
                != fingerprint(reply, ListOrder::Counts)
        })
    };
    let has_set = || [one, other].into_iter().cycle().take(DECODINGS).any(is_shuffled);
    are_equal(ListOrder::Counts) || (are_equal(ListOrder::Ignored) && has_set())
}
