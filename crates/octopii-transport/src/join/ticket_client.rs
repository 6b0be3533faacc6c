//! Client side of the join protocol for tickets.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use octopii_macros::compile_once;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::client::{AuthorityPin, Invitation, JoinError, request_certificate};
use super::ticket::Ticket;
use crate::internal::Backoff;
use crate::{Executor, Identity, IssuedCertificate, NodeKey, Transport};

/// Pauses between the requests to a busy issuer.
const BUSY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// Their pauses add up to a few seconds.
const REFUSALS_BEFORE_NOTICE: u32 = 8;

/// Time for all requests to a busy issuer, as a multiple of the time for one.
const BUSY_LIMITS: u32 = 12;

/// Exchanges a ticket for an identity, like [`join`](crate::join()). Also returns the address that
/// has answered.
///
/// Asks all addresses of the ticket at the same time. Some of them may lead to other machines,
/// because private addresses exist in many networks. Their answers count only if no address leads
/// to the issuer.
///
/// `timeout` limits each request. An issuer that is busy with other machines is asked again, for
/// twelve times as long.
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
            (to, request_while_busy(&executor, &invitation, &key, to, limit).await)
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

/// Repeats a request that the node at `to` refuses before the handshake, as it does with a crowd.
/// `limit` applies to each request.
async fn request_while_busy(
    executor: &Executor,
    invitation: &Invitation,
    key: &NodeKey,
    to: SocketAddr,
    limit: Duration,
) -> Result<IssuedCertificate, JoinError> {
    let address = to.to_string();
    let end = Executor::after(Instant::now(), limit.saturating_mul(BUSY_LIMITS));
    let mut refusals = 0;
    loop {
        let answer = timeout(limit, request_certificate(executor, invitation, key, to, &address));
        match answer.await.unwrap_or_else(|_| Err(JoinError::Unreachable(address.clone()))) {
            Err(JoinError::Closed(_)) if Instant::now() < end => {}
            // A busy issuer can also be late with its answer.
            Err(JoinError::Unreachable(_) | JoinError::Lost { .. })
                if refusals > 0 && Instant::now() < end => {}
            answer => return answer,
        }
        refusals += 1;
        if refusals == REFUSALS_BEFORE_NOTICE {
            tracing::warn!(target: "octopii::advice", "{to} refuses connections for now; trying again");
        }
        sleep(BUSY_BACKOFF.jittered(refusals)).await;
    }
}

/// Returns whether the error from one address tells the user more than the `earlier` one from
/// another.
fn says_more(found: &JoinError, earlier: &JoinError) -> bool {
    let rank = |error: &JoinError| match error {
        JoinError::Unreachable(_) => 0,
        // It can be the issuer, so a stranger at another address proves nothing.
        JoinError::Closed(_) => 3,
        JoinError::NotTrusted(_) => 2,
        _ => 1,
    };
    rank(found) > rank(earlier)
}
