//! The class of work of each built-in method. A node and its clients keep the classes apart, so
//! that the application's calls cannot hold up the methods that the cluster depends on.

use octopii_rpc::{Client, ClientOptions, StreamKind};
use octopii_transport::Endpoint;
use octopii_transport::internal::WorkClass;

use crate::certificates::{issuing, revocation, rotation};
use crate::fetch::{message, pull};
use crate::release::protocol;
use crate::service::{self, health, renewals, streams};

/// Returns the class of a method. Commands and queries are the application's. So are watches, which
/// would hold a reserve for ever.
pub(crate) fn class_of(method: &str) -> WorkClass {
    match method {
        pull::PULL | pull::PULL_CHANGING | message::FETCH | message::LIST => WorkClass::Fetch,
        streams::LIST | streams::LIST_FIRST => WorkClass::Fetch,
        streams::BACKUP | streams::BACKUP_DIVERGED => WorkClass::Fetch,

        protocol::EXAMINE | protocol::UPDATE | protocol::WORK | protocol::ROOM => {
            WorkClass::Release
        }
        protocol::VIEW | protocol::READ | protocol::CHANGE => WorkClass::Release,

        renewals::RENEW => WorkClass::Renewal,

        service::STATUS | service::FORMATION | service::CHECK_STORE => WorkClass::Control,
        service::INCARNATIONS | service::MEMBER | service::SURVEY => WorkClass::Control,
        service::QUORUM | service::CHECK_COMMIT => WorkClass::Control,
        health::HEALTH | health::FAULTS | health::MEMBER_FAULTS => WorkClass::Control,
        issuing::RENEW | rotation::ROTATE => WorkClass::Control,
        revocation::REVOKE | revocation::LIST_REVOKED => WorkClass::Control,
        _ if issuing::ADMINISTRATION.contains(&method) => WorkClass::Control,

        _ => WorkClass::Application,
    }
}

/// Creates a client that knows these classes.
pub(crate) fn rpc_client(endpoint: &Endpoint, options: &ClientOptions) -> Client {
    Client::with_classes(endpoint, StreamKind::Rpc, options.clone(), class_of)
}
