//! Versions of a release on one machine, and their transfer. Members, followers and the hosts of `send --release` share
//! this layer. It knows nothing of consensus.
//!
//! A [`shelf`] is a directory with versions, and a [`site`] adds the link `current`. A version arrives by an ordinary
//! directory transfer, which the [`desk`] accepts. It gets its name only after a check against its [`manifest`].

pub(crate) mod call;
pub(crate) mod desk;
pub(crate) mod manifest;
pub(crate) mod shelf;
pub(crate) mod site;
pub(crate) mod source;
pub(crate) mod upload;
