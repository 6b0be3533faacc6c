//! Client side of the join protocol for tickets.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use octopii_macros::compile_once;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::client::{AuthorityPin, Invitation, JoinError, request_certificate};
use super::ticket::Ticket;
use crate::{Executor, Identity, NodeKey, Transport};

/// Exchanges a ticket for an identity, like [`join`](crate::join()). Also returns the address that
/// has answered.
///
/// Asks all addresses of the ticket at the same time. Some of them may lead to other machines,
/// because private addresses exist in many networks. Their answers count only if no address leads
/// to the issuer.
pub async fn join_with_ticket(
    executor: &Executor,
    ticket: &Ticket,
    key: NodeKey,
    timeout: Duration,
) -> Result<(Identity, SocketAddr), JoinError> {
    join_with_ticket_over(Transport::Auto, executor, ticket, key, timeout).await
}

/// Like [`join_with_ticket`], with a choice of the transport.
#[compile_once]
pub async fn join_with_ticket_over(
    transport: Transport,
    executor: &Executor,
    ticket: &Ticket,
    key: NodeKey,
    timeout: Duration,
) -> Result<(Identity, SocketAddr), JoinError> {
    let ticket = ticket.clone();
    let own = executor.clone();
    let joining = async move { request_from_all(transport, &own, &ticket, key, timeout).await };
    executor.run(joining).await.unwrap_or(Err(JoinError::ShuttingDown))
}

async fn request_from_all(
    transport: Transport,
    executor: &Executor,
    ticket: &Ticket,
    key: NodeKey,
    limit: Duration,
) -> Result<(Identity, SocketAddr), JoinError> {
    let authority = AuthorityPin(ticket.authority.to_vec());
    let invitation = Invitation { secret: ticket.secret.clone(), authority, transport };
    let key = Arc::new(key);
    let mut requests = JoinSet::new();
    for to in ticket.addresses() {
        let executor = executor.clone();
        let invitation = invitation.clone();
        let key = Arc::clone(&key);
        requests.spawn(async move {
            let address = to.to_string();
            let request = request_certificate(&executor, &invitation, &key, to, &address);
            let answer = timeout(limit, request).await;
            (to, answer.unwrap_or(Err(JoinError::Unreachable(address))))
        });
    }

    let mut error = None;
    while let Some(answer) = requests.join_next().await {
        match answer {
            Ok((to, Ok(certified))) => {
                requests.shutdown().await;
                let key = Arc::into_inner(key).expect("the other tasks have ended");
                let identity = key.with(certified, |root| invitation.authority.matches(root));
                return identity
                    .map(|identity| (identity, to))
                    .map_err(|_| JoinError::UnexpectedCertificate);
            }
            // Only the issuer can refuse, because it has the pinned authority.
            Ok((_, Err(refused @ JoinError::Refused(_)))) => return Err(refused),
            Ok((_, Err(found))) => {
                if error.as_ref().is_none_or(|earlier| says_more(&found, earlier)) {
                    error = Some(found);
                }
            }
            Err(_) => return Err(JoinError::ShuttingDown),
        }
    }
    Err(error.unwrap_or(JoinError::ShuttingDown))
}

/// Returns whether the error from one address tells the user more than the `earlier` one from
/// another.
fn says_more(found: &JoinError, earlier: &JoinError) -> bool {
    !matches!(earlier, JoinError::NotTrusted(_)) && !matches!(found, JoinError::Unreachable(_))
}
