//! The addresses of servers, for a caller that also sends them chunks.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use octopii_macros::compile_once;
use octopii_transport::Address;

use super::monitor;
use super::pool::{DNS_PATIENCE, ServerPool};
use super::pooled_server::CallClass;
use super::servers::{CallTarget, ServerSet, Servers};
use crate::client::Client;
use crate::status::{Code, Status, dial_status};

/// Wait for a look-up while DNS is down. It only has to start, so that the return of DNS is noticed.
const LOOK_UP_START: Duration = Duration::from_millis(5);

impl Servers {
    /// Returns the addresses of all listed servers in ascending order, also of those that are down.
    /// Use them to send a chunk to all servers, or to fetch one from any.
    ///
    /// A host name stands for all its addresses, and while DNS is down, for the addresses that
    /// `client` has found last. Fails with [`Code::Unavailable`] if a name has none, because the
    /// list would silently lack servers. A list from the key-value store can be empty. Cancel-safe.
    #[compile_once]
    pub async fn addresses(&self, client: &Client) -> Result<Vec<SocketAddr>, Status> {
        let mut all = BTreeSet::new();
        match &self.0 {
            CallTarget::One(address) => {
                let found = client.endpoint.resolve(address).await;
                all.extend(found.map_err(|error| dial_status(&client.endpoint, &error).nested())?);
            }
            CallTarget::Several(set) => {
                let pool = set.pool(client)?;
                let listed = pool.list.borrow().clone();
                let look_ups = listed.iter().map(|address| addresses_of(address, &pool, client));
                for found in join_all(look_ups).await {
                    all.extend(found.map_err(Status::nested)?);
                }
            }
        }
        Ok(all.into_iter().collect())
    }

    /// Returns the address of a server that is up, and has the fewest calls of `client`. Ties are
    /// resolved round-robin. Use it if several steps must reach one server, such as the upload of a
    /// chunk and the call about it. If a step fails, pick again.
    ///
    /// Calls to the returned address do not count for later choices. Fails with
    /// [`Code::Unavailable`] if no server is up within `limit`. Cancel-safe.
    #[compile_once]
    pub async fn pick(&self, client: &Client, limit: Duration) -> Result<SocketAddr, Status> {
        let endpoint = &client.endpoint;
        let picked = match &self.0 {
            CallTarget::One(address) => {
                match endpoint.executor().timeout(limit, endpoint.connect(address)).await {
                    Some(Ok(connection)) => Ok(address.ip().unwrap_or(connection.remote_addr())),
                    Some(Err(error)) => Err(dial_status(endpoint, &error)),
                    None => Err(none_is_up(limit, &format!("{address}: no answer yet"))),
                }
            }
            CallTarget::Several(set) => set.pick(client, limit).await,
        };
        picked.map_err(Status::nested)
    }
}

impl ServerSet {
    async fn pick(&self, client: &Client, limit: Duration) -> Result<SocketAddr, Status> {
        let pool = &self.pool(client)?;
        let waiting = monitor::wait_for_server(pool, client, CallClass::new("", false), &[]);
        match client.endpoint.executor().timeout(limit, waiting).await {
            Some(guard) => Ok(guard?.addr()),
            None => Err(none_is_up(limit, &pool.describe_outage(&self.origin))),
        }
    }
}

async fn addresses_of(
    address: &Address,
    pool: &ServerPool,
    client: &Client,
) -> Result<Vec<SocketAddr>, Status> {
    if let Some(addr) = address.ip() {
        return Ok(vec![addr]);
    }

    let last = pool.state.lock().names.get(address).cloned();
    let look_up = pool.look_up(&client.endpoint, address);
    let Some(last) = last else { return look_up.await };
    let is_dns_down = client.endpoint.look_up_error(address).is_some();
    let patience = if is_dns_down { LOOK_UP_START } else { DNS_PATIENCE };
    let found = client.endpoint.executor().timeout(patience, look_up).await;
    Ok(found.and_then(Result::ok).unwrap_or(last))
}

fn none_is_up(limit: Duration, outage: &str) -> Status {
    Status::new(
        Code::Unavailable,
        format!("cannot make the call, because no server was available within {limit:?}: {outage}"),
    )
}
