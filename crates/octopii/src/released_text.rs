//! Recognizes sentences of peers, where the released formats have no code. No other module reads
//! their messages.

use octopii_rpc::Status;

/// Returns whether a node has refused a read because it has diverged. The released error of reads
/// has only a text.
pub(crate) fn is_diverged(status: &Status) -> bool {
    status.message.contains("differs from that of a majority of the voters")
}

/// Returns whether a sharing node has looked for a name with the escapes of `encode_name`, which
/// version 0.1.0 does not decode.
pub(crate) fn quotes_escaped_name(message: &str) -> bool {
    message.contains(r"\0")
}
