//! Operations on a whole cluster: backups and changes of its members.

pub(crate) mod backup;
pub(crate) mod leader;
pub(crate) mod membership;
