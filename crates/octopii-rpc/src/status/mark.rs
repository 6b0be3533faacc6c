//! Marks a status as that of a nested operation, without a change of its value.
//!
//! A `Status` has only public fields, and programs compare them. The mark is therefore the address
//! of its details. It survives clones, moves to other tasks and changes of the other fields.

use std::collections::BTreeSet;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

/// Marked empty details point between these two bytes, where no other value can begin or end.
static EMPTY: [u8; 2] = [0; 2];

/// The same for the details of a nested operation that has failed because its caller is revoked.
static REVOKED: [u8; 2] = [1; 2];

/// The same for the details of an attempt that has reached no handler.
static DECLINED: [u8; 2] = [2; 2];

/// Addresses of all marked details that are not empty. Only few statuses have such details.
static ADDRESSES: Mutex<BTreeSet<usize>> = Mutex::new(BTreeSet::new());

/// A copy of details. Its address is registered as long as it exists.
struct MarkedDetails(Vec<u8>);

impl AsRef<[u8]> for MarkedDetails {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for MarkedDetails {
    fn drop(&mut self) {
        addresses().remove(&self.0.as_ptr().addr());
    }
}

fn addresses() -> MutexGuard<'static, BTreeSet<usize>> {
    ADDRESSES.lock()
}

/// Returns equal details with the mark.
pub(super) fn marked(details: &[u8]) -> Bytes {
    if details.is_empty() {
        return Bytes::from_static(&EMPTY[1..1]);
    }
    let copy = MarkedDetails(details.to_vec());
    addresses().insert(copy.0.as_ptr().addr());
    Bytes::from_owner(copy)
}

pub(super) fn is_marked(details: &[u8]) -> bool {
    if details.is_empty() {
        details.as_ptr() == EMPTY[1..].as_ptr() || is_revoked(details)
    } else {
        addresses().contains(&details.as_ptr().addr())
    }
}

/// Returns empty details that also have the mark of a revoked caller.
pub(super) fn revoked() -> Bytes {
    Bytes::from_static(&REVOKED[1..1])
}

pub(super) fn is_revoked(details: &[u8]) -> bool {
    details.as_ptr() == REVOKED[1..].as_ptr()
}

pub(super) fn declined() -> Bytes {
    Bytes::from_static(&DECLINED[1..1])
}

pub(super) fn is_declined(details: &[u8]) -> bool {
    details.as_ptr() == DECLINED[1..].as_ptr()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_is_known_by_its_mark_and_not_by_its_text() {
        use crate::status::{Code, Status, caller_revoked, is_caller_revoked};
        let revoked = caller_revoked("why");
        let lookalike = Status::new(Code::Unavailable, "why").nested();
        assert_eq!(revoked, lookalike);
        assert!(is_caller_revoked(&revoked.clone().nested()) && revoked.is_nested());
        assert!(!is_caller_revoked(&lookalike));
    }

    #[test]
    fn the_mark_survives_clones_and_ends_with_the_last_one() {
        for details in [Bytes::new(), Bytes::from_static(b"why")] {
            let first = marked(&details);
            let second = first.clone();
            drop(first);
            assert!(is_marked(&second) && !is_marked(&details) && second == details);
            assert!(!is_marked(&Bytes::copy_from_slice(&second)));
            drop(second);
            // The allocator gives the same address to the next copy.
            assert!(!is_marked(&Bytes::copy_from_slice(&details)));
        }
    }
}
