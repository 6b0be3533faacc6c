//! Asks the resolver for the addresses of a host name, without blocking the runtime.

use std::collections::VecDeque;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::{fmt, io, thread};

use tokio::sync::{AcquireError, Semaphore, oneshot};

use crate::Executor;
use crate::address::split;
use crate::socket::canonical;
use crate::work_class::WorkClass;

/// Maximum number of concurrent look-ups.
const LOOK_UPS: usize = 4;

/// Maximum number of addresses that are read from an answer.
const MAX_ANSWER: usize = 64;

/// Resolver for host names.
///
/// The endpoint calls it on threads for blocking work, for at most four names at once. A dial waits
/// for an answer up to 2 s longer than the
/// [`connect_timeout`](crate::EndpointOptions::connect_timeout).
pub trait Resolve: fmt::Debug + Send + Sync + 'static {
    /// Returns the addresses of `host`, each with `port`, in order of preference. The endpoint
    /// reads at most 64 of them.
    fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>>;
}

/// Why a look-up has found no address.
#[derive(Debug, thiserror::Error)]
pub(super) enum LookUpError {
    #[error("it is not an address such as host.example.com:4701")]
    Malformed,
    #[error("it has no address")]
    NoAddress,
    #[error("the resolver did not answer in time")]
    TimedOut,
    #[error(transparent)]
    Resolver(#[from] io::Error),
    #[error(transparent)]
    Closed(#[from] AcquireError),
}

/// Resolver of the operating system (`/etc/hosts`, DNS).
#[derive(Debug)]
struct SystemResolver;

impl Resolve for SystemResolver {
    fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        Ok((host, port).to_socket_addrs()?.take(MAX_ANSWER).collect())
    }
}

/// Limits concurrent look-ups. Some resolvers block a thread for many seconds before they fail.
#[derive(Debug)]
pub(super) struct LimitedResolver {
    resolver: Arc<dyn Resolve>,
    /// The system's resolver gets threads for which no shutdown waits. A silent name server would
    /// otherwise delay the exit of a program that no longer needs the answer.
    has_own_threads: bool,
    executor: Executor,
    permits: Arc<Semaphore>,
}

impl LimitedResolver {
    pub(super) fn new(resolver: Option<Arc<dyn Resolve>>, executor: Executor) -> Self {
        Self {
            has_own_threads: resolver.is_none() && !executor.is_simulated(),
            resolver: resolver.unwrap_or_else(|| Arc::new(SystemResolver)),
            executor,
            permits: Arc::new(Semaphore::new(LOOK_UPS)),
        }
    }

    /// Returns at least one address for `HOST:PORT`, or the reason why there is none.
    pub(super) async fn resolve(&self, address: &str) -> Result<Vec<SocketAddr>, LookUpError> {
        let (host, port) = split(address).ok_or(LookUpError::Malformed)?;
        let permit = Arc::new(Arc::clone(&self.permits).acquire_owned().await?);
        let resolver = Arc::clone(&self.resolver);
        let host = host.to_owned();
        let look_up = move || {
            // Held until the thread is done, even if no caller waits any more.
            let _permit = permit;
            resolver.resolve(&host, port)
        };
        let found = in_turn(self.run(look_up).await?.into_iter().map(canonical));
        if found.is_empty() { Err(LookUpError::NoAddress) } else { Ok(found) }
    }

    async fn run(
        &self,
        look_up: impl FnOnce() -> io::Result<Vec<SocketAddr>> + Clone + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        if self.has_own_threads {
            let (answer, answered) = oneshot::channel();
            let own = look_up.clone();
            // An error means that no caller waits any more.
            let answering = move || drop(answer.send(own()));
            match thread::Builder::new().name("octopii-resolve".to_owned()).spawn(answering) {
                Ok(_detached) => return answered.await.map_err(io::Error::other)?,
                Err(error) => tracing::debug!("a look-up gets no thread of its own: {error}"),
            }
        }
        self.executor.for_class(WorkClass::Control).blocking(look_up).await
    }
}

/// Keeps the order of the resolver, but alternates between IPv6 and IPv4. One of the two may be
/// unreachable as a whole.
fn in_turn(found: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let mut ordered: Vec<SocketAddr> = Vec::new();
    let mut first = VecDeque::new();
    let mut other = VecDeque::new();
    let mut leading = None;
    for addr in found.take(MAX_ANSWER) {
        if *leading.get_or_insert(addr.is_ipv6()) == addr.is_ipv6() {
            first.push_back(addr);
        } else {
            other.push_back(addr);
        }
    }
    while !(first.is_empty() && other.is_empty()) {
        for queue in [&mut first, &mut other] {
            if let Some(addr) = queue.pop_front().filter(|addr| !ordered.contains(addr)) {
                ordered.push(addr);
            }
        }
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_families_alternate() {
        let v4 = |n: u16| SocketAddr::from(([10, 0, 0, 1], n));
        let v6 = |n: u16| SocketAddr::from(([1, 0, 0, 0, 0, 0, 0, 1], n));
        let found = [v6(1), v6(2), v6(2), v6(3), v4(1), v4(2)];
        assert_eq!(in_turn(found.into_iter()), [v6(1), v4(1), v6(2), v4(2), v6(3)]);
        assert_eq!(in_turn((0..100).map(v4)).len(), MAX_ANSWER);
        assert!(in_turn(std::iter::empty()).is_empty());
    }
}
