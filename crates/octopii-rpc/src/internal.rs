//! Items for the other crates of Octopii. They are no part of the API, and can change with every
//! version.

pub use octopii_macros::service;

pub use crate::call::context::{deadline_for_failover, forgo_failover, request_failover};
pub use crate::client::{ServerRegistry, changing_servers};
pub use crate::codec::fingerprint::ListOrder;
pub use crate::diagnostic::check_error;
pub use crate::evolution::{MethodTypes, find_lost_field};
pub use crate::reflection::{METHODS, describe};
pub use crate::server::local::LocalCall;
pub use crate::status::{Cause, caller_revoked, dial_status, is_caller_revoked};
