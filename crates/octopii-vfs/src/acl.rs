//! POSIX access control lists, in the form of Linux's extended attribute.
//!
//! If a file has an ACL, the group bits of its mode are not the permissions of its group. They are
//! the *mask*, which limits all entries but those of the owner and of other users.

/// Name of the extended attribute with the ACL that decides about access to an entry.
pub const ACCESS_ACL: &str = "system.posix_acl_access";

/// An ACL is a version number, followed by entries: tag (2 bytes), permissions (2) and id (4).
const HEADER_LEN: usize = 4;
const ENTRY_LEN: usize = 8;

const OWNER: u8 = 0x01;
const NAMED_USER: u8 = 0x02;
const GROUP: u8 = 0x04;
const NAMED_GROUP: u8 = 0x08;
const MASK: u8 = 0x10;
const OTHERS: u8 = 0x20;

/// Returns the part of `mode` with which an entry without an ACL grants nobody more than `acl`.
pub fn mode_within_acl(mode: u32, acl: &[u8]) -> u32 {
    let (entries, _) = acl.get(HEADER_LEN..).unwrap_or_default().as_chunks::<ENTRY_LEN>();
    let mask = entries.iter().find(|entry| entry[0] == MASK).map_or(0o7, |entry| entry[2]);

    let mut for_group = 0o7;
    let mut for_others = 0o7;
    for entry in entries {
        let granted = u32::from(entry[2] & mask);
        // Without its entry, a named user or group would get the permissions of either class.
        if matches!(entry[0], GROUP | NAMED_USER) {
            for_group &= granted;
        }
        if matches!(entry[0], NAMED_USER | NAMED_GROUP) {
            for_others &= granted;
        }
    }
    mode & (!0o077 | for_group << 3 | for_others)
}

/// Returns `acl` as `chmod` with this `mode` would leave it.
pub fn acl_with_mode(acl: &[u8], mode: u32) -> Vec<u8> {
    let mut acl = acl.to_owned();
    let (entries, _) = acl.get_mut(HEADER_LEN..).unwrap_or_default().as_chunks_mut::<ENTRY_LEN>();
    let has_mask = entries.iter().any(|entry| entry[0] == MASK);

    for entry in entries {
        let shift = match entry[0] {
            OWNER => 6,
            MASK => 3,
            GROUP if !has_mask => 3,
            OTHERS => 0,
            _ => continue,
        };
        entry[2] = (mode >> shift & 0o7) as u8;
    }
    acl
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acl(entries: &[(u8, u8)]) -> Vec<u8> {
        let entries = entries.iter().flat_map(|&(tag, granted)| [tag, 0, granted, 0, 9, 0, 0, 0]);
        [2, 0, 0, 0].into_iter().chain(entries).collect()
    }

    #[test]
    fn mode_without_the_acl_grants_nobody_more() {
        for (entries, mode, expected) in [
            (&[(NAMED_USER, 6), (GROUP, 0), (MASK, 6)][..], 0o660, 0o600),
            (&[(NAMED_USER, 0), (GROUP, 4), (MASK, 4)], 0o644, 0o600),
            (&[(GROUP, 4), (NAMED_GROUP, 0), (MASK, 4)], 0o644, 0o640),
            (&[(NAMED_USER, 7), (GROUP, 5), (MASK, 7)], 0o1775, 0o1755),
            (&[(NAMED_USER, 7), (GROUP, 7), (MASK, 4)], 0o745, 0o744),
            (&[], 0o664, 0o664),
        ] {
            assert_eq!(mode_within_acl(mode, &acl(entries)), expected, "{entries:?}");
        }
    }

    #[test]
    fn mode_changes_the_mask_and_no_named_entry() {
        let before = acl(&[(OWNER, 6), (NAMED_USER, 6), (GROUP, 6), (MASK, 6), (OTHERS, 4)]);
        let after = acl(&[(OWNER, 7), (NAMED_USER, 6), (GROUP, 6), (MASK, 4), (OTHERS, 0)]);
        assert_eq!(acl_with_mode(&before, 0o740), after);
    }
}
