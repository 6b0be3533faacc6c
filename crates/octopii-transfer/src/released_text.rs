//! Recognizes sentences of peers, where the released formats have no code. No other module reads
//! their messages.

/// Remedies for an entry that a healthy disk refuses: by its permissions, or for its name or type.
/// Peers match these words, so they must stay.
pub(crate) const GIVE_ACCESS: &str = "give the receiver's user access";
pub(crate) const CHECK_SUPPORT: &str = "check what its file system allows";

/// The warning about a file that was sent although it changed meanwhile, behind its name.
pub const MIXED: &str = "changed while it was read, so its copy can mix versions";

/// The warning about a destination inside the source, behind its name.
pub const OWN_COPY: &str = "is the destination, and is left out of its own copy";

/// The receiver's warning about an entry that it has kept under the policy `skip`, behind its name.
pub(crate) const KEPT: &str = "differs from its source in size or time, and was kept, because \
    the receiver skips existing files";

/// The receiver's warning about an edited file that it has set aside, behind the new name.
pub(crate) const SET_ASIDE: &str =
    "has the edits that were made at the receiver, and the original name has the sender's version";

/// Part of the failure of a file whose owner or group the receiver cannot keep.
pub(crate) const LOSES_ACCESS: &str = "would lose access";

/// The receiver's warning about a resumed directory under the policies `skip` and `refuse`.
pub(crate) const NOT_PRUNED: &str =
    "nothing is deleted from an existing directory under `--existing skip` or `refuse`";

/// The start of the refusal of a receiver without a free slot. A directory that another transfer
/// has locked has the same code.
pub(crate) const AT_LIMIT: &str = "the receiver is at its limit of";

/// Returns whether a receiver has refused an offer because all its slots are taken.
pub(crate) fn is_at_limit(message: &str) -> bool {
    message.starts_with(AT_LIMIT)
}

/// The end of the refusal of a busy receiver that has acknowledged a chunk of the same sender
/// early.
pub(crate) const STILL_STORING: &str = "; it is still storing earlier chunks of this sender";

/// Returns whether a busy receiver is working for the sender that it has refused.
pub(crate) fn is_still_storing(message: &str) -> bool {
    message.ends_with(STILL_STORING)
}

/// Returns whether the message of an entry is the warning [`MIXED`].
pub fn is_mixed_warning(message: &str) -> bool {
    message == MIXED
}

/// Returns whether the message of an entry is one of the sender's warnings. The formats give them
/// the code of an attribute that was not set.
pub fn is_sender_warning(message: &str) -> bool {
    message == MIXED || message == OWN_COPY
}

/// Returns whether the message of an entry is a warning about the policy for existing names.
pub(crate) fn is_policy_warning(message: &str) -> bool {
    message.starts_with(KEPT) || message.starts_with(SET_ASIDE) || message == NOT_PRUNED
}

/// Returns whether a large file has failed because a healthy disk refuses it. The sender of a
/// directory passes that back with the code of an I/O error.
pub(crate) fn is_refused_by_disk(message: &str) -> bool {
    message.contains(GIVE_ACCESS) || message.contains(CHECK_SUPPORT)
}

/// Returns whether version 0.1.0 has refused a name for its length or its encoding.
pub(crate) fn is_limit_of_names(message: &str) -> bool {
    message.contains("NUL") || message.contains("longer than 240")
}
