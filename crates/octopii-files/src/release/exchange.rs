//! Moves versions between machines. A [`call`] asks for an ordinary directory transfer, which
//! [`transfers`] accepts.

pub(crate) mod call;
pub(crate) mod transfers;
pub(crate) mod upload;
