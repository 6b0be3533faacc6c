//! The class of work of each built-in method. A node and its clients keep the classes apart, so
//! that the application's calls cannot hold up the methods that the cluster depends on.

use octopii_rpc::{Client, ClientOptions, StreamKind};
use octopii_transport::Endpoint;
use octopii_transport::internal::WorkClass;

use crate::certificates::{http_tokens, issuing, revocation, rotation};
use crate::release::protocol;
use crate::service::{self, commands, health, renewals, streams};

/// Returns the class of a method. Watches are the application's, because they would hold a reserve
/// for ever.
pub(crate) fn class_of(method: &str) -> WorkClass {
    match method {
        service::PROPOSE_NUMBERED | service::QUERY => WorkClass::Store,
        commands::PROPOSE_AFTER | commands::PROPOSE_TYPED => WorkClass::Store,
        commands::POSITION | commands::AGREED_TYPES => WorkClass::Store,

        streams::LIST | streams::LIST_FIRST => WorkClass::Fetch,
        streams::BACKUP | streams::BACKUP_DOUBTFUL | protocol::ARCHIVE => WorkClass::Fetch,

        protocol::EXAMINE | protocol::UPDATE | protocol::WORK | protocol::ROOM => {
            WorkClass::Release
        }

        renewals::RENEW => WorkClass::Renewal,

        service::FORMATION | service::CHECK_STORE => WorkClass::Control,
        service::INCARNATIONS | service::MEMBER | service::SURVEY => WorkClass::Control,
        service::QUORUM | service::CHECK_COMMIT | service::FORCE_REMOVAL => WorkClass::Control,
        health::HEALTH | health::FAULTS | health::MEMBER_FAULTS => WorkClass::Control,
        health::HISTORY_FAULTS => WorkClass::Control,
        issuing::RENEW | issuing::RETIRE | rotation::ROTATE => WorkClass::Control,
        revocation::REVOKE | revocation::LIST_REVOKED | revocation::SIGNED => WorkClass::Control,
        http_tokens::CREATE | http_tokens::LIST | http_tokens::REVOKE => WorkClass::Control,
        _ if issuing::ADMINISTRATION.contains(&method) => WorkClass::Control,

        _ => octopii_files::internal::class_of(method),
    }
}

/// Creates a client that knows these classes.
pub(crate) fn rpc_client(endpoint: &Endpoint, options: &ClientOptions) -> Client {
    Client::with_classes(endpoint, StreamKind::Rpc, options.clone(), class_of)
}
