//! Connections by host name: repeated look-ups, their limits, and verification of the node behind a
//! name.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use octopii_testkit::{DEADLINE, eventually, loopback, simulated};
use octopii_transport::{
    Address, ClusterAuthority, ConnectError, Endpoint, EndpointOptions, Resolve,
};
use tokio::time::{Instant, sleep};

use crate::{endpoint, endpoint_with, patient};

/// A resolver with the names that the test sets.
#[derive(Debug, Default)]
pub(crate) struct Hosts {
    known: Mutex<BTreeMap<String, Vec<SocketAddr>>>,
    asked: AtomicUsize,
    /// Look-ups of `slow` wait until this is set.
    open: Mutex<bool>,
    opened: Condvar,
}

impl Hosts {
    pub(crate) fn set(&self, host: &str, addresses: &[SocketAddr]) {
        self.known.lock().unwrap().insert(host.to_owned(), addresses.to_vec());
    }

    fn asked(&self) -> usize {
        self.asked.load(Ordering::Relaxed)
    }

    fn open(&self) {
        *self.open.lock().unwrap() = true;
        self.opened.notify_all();
    }
}

impl Resolve for Hosts {
    fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        self.asked.fetch_add(1, Ordering::Relaxed);
        assert_eq!(port, 4400);
        if host == "slow" {
            drop(self.opened.wait_while(self.open.lock().unwrap(), |open| !*open).unwrap());
        }
        let known = self.known.lock().unwrap().get(host).cloned();
        known.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "nobody has that name"))
    }
}

/// Binds an endpoint that uses `hosts`.
fn with_names(authority: &ClusterAuthority, hosts: &Arc<Hosts>) -> Endpoint {
    let resolver: Arc<dyn Resolve> = Arc::<Hosts>::clone(hosts);
    let options = EndpointOptions { resolver: Some(resolver), ..EndpointOptions::default() };
    endpoint_with(authority, 1, options)
}

fn named(text: &str) -> Address {
    text.parse().unwrap()
}

/// Connects to node 2 until the connection leads to the address `to`.
async fn reaches(from: &Endpoint, name: &Address, to: SocketAddr) {
    eventually("the name leads to the address", async || match from.connect_to(2, name).await {
        Ok(connection) if connection.remote_addr() == to => Ok(()),
        other => Err(other),
    })
    .await;
}

#[simulated]
async fn a_node_at_a_new_address_is_found_by_name() {
    let (authority, hosts) = (ClusterAuthority::generate().unwrap(), Arc::new(Hosts::default()));
    let (a, b) = (with_names(&authority, &hosts), endpoint(&authority, 2));
    let name = named("node-2.test:4400");
    let error = a.connect_to(2, &name).await.unwrap_err();
    assert!(
        matches!(&error, ConnectError::UnknownHost { host, reason } if host == "node-2.test:4400" && reason.contains("nobody")),
        "{error}"
    );
    hosts.set("node-2.test", &[b.local_addr()]);
    let first = a.connect_to(2, &name).await.unwrap();
    let asked = hosts.asked();
    for _ in 0..100 {
        assert_eq!(a.connect(&name).await.unwrap().remote_addr(), b.local_addr());
    }
    assert_eq!(hosts.asked(), asked, "a live connection needs no look-up");

    let moved = endpoint(&authority, 2);
    hosts.set("node-2.test", &[moved.local_addr()]);
    first.close("gone");
    first.closed().await;
    drop(b);
    reaches(&a, &name, moved.local_addr()).await;
}

/// The old connection is silent, but not timed out yet. The new run of the node dials, which
/// reveals the new address.
#[simulated]
async fn a_connection_from_a_new_address_causes_a_look_up() {
    let (authority, hosts) = (ClusterAuthority::generate().unwrap(), Arc::new(Hosts::default()));
    let (a, former) = (with_names(&authority, &hosts), endpoint(&authority, 2));
    let name = named("node-2.test:4400");
    hosts.set("node-2.test", &[former.local_addr()]);
    let old = a.connect_to(2, &name).await.unwrap();
    let now = endpoint(&authority, 2);
    hosts.set("node-2.test", &[now.local_addr()]);
    now.connect(a.local_addr()).await.unwrap();
    reaches(&a, &name, now.local_addr()).await;
    assert!(!old.is_closed());
}

/// A node with several addresses dials from one that its name did not lead to. At the same time,
/// look-ups of the name fail.
#[simulated]
async fn a_live_connection_is_used_while_look_ups_fail() {
    let (authority, hosts) = (ClusterAuthority::generate().unwrap(), Arc::new(Hosts::default()));
    let (a, two) = (with_names(&authority, &hosts), endpoint(&authority, 2));
    let name = named("node-2.test:4400");
    hosts.set("node-2.test", &[two.local_addr()]);
    let first = a.connect_to(2, &name).await.unwrap();
    hosts.known.lock().unwrap().clear();
    let elsewhere = endpoint(&authority, 2);
    elsewhere.connect(a.local_addr()).await.unwrap();
    // A new look-up shows that the endpoint has noticed the other address.
    let asked = hosts.asked();
    eventually("the name is looked up again", async || {
        assert_eq!(a.connect_to(2, &name).await.unwrap().remote_addr(), two.local_addr());
        hosts.asked() > asked
    })
    .await;
    assert_eq!(a.connect_to(2, &name).await.unwrap().remote_addr(), two.local_addr());
    assert!(a.connect_to(3, &name).await.is_err(), "another node answers");
    assert!(!first.is_closed());
}

#[simulated]
async fn a_name_leads_to_its_last_node_while_dns_is_down() {
    lose_dns("node-2.test").await;
}

/// The resolver blocks a real thread.
#[tokio::test]
async fn a_name_leads_to_its_last_node_while_dns_hangs() {
    lose_dns("slow").await;
}

async fn lose_dns(host: &str) {
    let authority = ClusterAuthority::generate().unwrap();
    let hosts = Arc::new(Hosts::default());
    let (a, two) = (with_names(&authority, &hosts), endpoint(&authority, 2));
    let (name, addr) = (named(&format!("{host}:4400")), two.local_addr());
    hosts.open();
    hosts.set(host, &[addr]);
    let first = a.connect(&name).await.unwrap();

    hosts.known.lock().unwrap().clear();
    *hosts.open.lock().unwrap() = false;
    first.close("lost");
    first.closed().await;
    let second = a.connect(&name).await;
    let at_once = tokio::time::timeout(Duration::from_millis(900), a.connect(&name)).await;
    let cached = a.cached_connection(&name);
    hosts.open();
    let second = second.unwrap();
    assert!(host != "slow" || cached.is_some_and(|it| !it.is_closed()));
    assert_eq!(second.remote_addr(), addr);
    assert_eq!(at_once.unwrap().unwrap().remote_addr(), addr);

    // The node is gone, and another one has got its address.
    two.close(DEADLINE).await;
    second.closed().await;
    drop(two);
    let options = EndpointOptions { bind: addr, ..EndpointOptions::default() };
    let _three = endpoint_with(&authority, 3, options);
    for _ in 0..2 {
        assert!(matches!(a.connect(&name).await, Err(ConnectError::UnknownHost { .. })));
    }
}

/// DNS is down, and the last address is silent. Then the node returns there, or DNS names another.
#[simulated]
async fn a_dial_without_dns_outlasts_a_restart_or_a_move() {
    for has_moved in [false, true] {
        let authority = ClusterAuthority::generate().unwrap();
        let hosts = Arc::new(Hosts::default());
        let (a, former) = (with_names(&authority, &hosts), endpoint(&authority, 2));
        let (name, addr) = (named("node-2.test:4400"), former.local_addr());
        hosts.set("node-2.test", &[addr]);
        let first = a.connect(&name).await.unwrap();
        hosts.known.lock().unwrap().clear();
        former.close(DEADLINE).await;
        drop(former);
        first.closed().await;

        let silent = loopback::bind(addr).unwrap();
        let returning = async {
            sleep(Duration::from_millis(1_200)).await;
            if has_moved {
                let moved = endpoint(&authority, 2);
                hosts.set("node-2.test", &[moved.local_addr()]);
                return moved;
            }
            drop(silent);
            let options = EndpointOptions { bind: addr, ..EndpointOptions::default() };
            endpoint_with(&authority, 2, options)
        };
        let (connection, now) = tokio::join!(a.connect(&name), returning);
        assert_eq!(connection.unwrap().remote_addr(), now.local_addr());
    }
}

#[tokio::test]
async fn a_late_answer_still_moves_the_name() {
    let (authority, hosts) = (ClusterAuthority::generate().unwrap(), Arc::new(Hosts::default()));
    let (a, former) = (with_names(&authority, &hosts), endpoint(&authority, 2));
    let name = named("slow:4400");
    hosts.open();
    hosts.set("slow", &[former.local_addr()]);
    let first = a.connect(&name).await.unwrap();

    let now = endpoint(&authority, 2);
    hosts.set("slow", &[now.local_addr()]);
    *hosts.open.lock().unwrap() = false;
    first.close("lost");
    first.closed().await;
    let meanwhile = a.connect(&name).await;
    hosts.open();
    assert_eq!(meanwhile.unwrap().remote_addr(), former.local_addr());
    reaches(&a, &name, now.local_addr()).await;
}

/// Addresses can be reassigned, so a name can lead to another node.
#[simulated]
async fn another_node_at_the_name_is_refused() {
    let (authority, hosts) = (ClusterAuthority::generate().unwrap(), Arc::new(Hosts::default()));
    let a = with_names(&authority, &hosts);
    let (two, three) = (endpoint(&authority, 2), endpoint(&authority, 3));
    let name = named("node-2.test:4400");
    hosts.set("node-2.test", &[three.local_addr()]);
    // `connect` accepts any node. Its connection does not prevent `connect_to` from finding the
    // right one.
    assert_eq!(a.connect(&name).await.unwrap().peer().node_id, 3);
    let error = a.connect_to(2, &name).await.unwrap_err();
    assert!(matches!(error, ConnectError::WrongNode { expected: 2, found: 3, .. }), "{error}");
    hosts.set("node-2.test", &[three.local_addr(), two.local_addr()]);
    reaches(&a, &name, two.local_addr()).await;
    assert_eq!(a.connect_to(2, &name).await.unwrap().peer().node_id, 2);
}

#[tokio::test]
async fn concurrent_callers_share_one_look_up() {
    let (authority, hosts) = (ClusterAuthority::generate().unwrap(), Arc::new(Hosts::default()));
    let (a, b) = (with_names(&authority, &hosts), endpoint(&authority, 2));
    hosts.set("slow", &[b.local_addr()]);
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..100 {
        let a = a.clone();
        calls.spawn(async move { a.connect(named("slow:4400")).await.map(|_| ()) });
    }
    eventually("the look-up has started", async || hosts.asked() > 0).await;
    hosts.open();
    while let Some(outcome) = calls.join_next().await {
        outcome.unwrap().unwrap();
    }
    assert_eq!(hosts.asked(), 1);
}

#[simulated]
async fn failing_look_ups_back_off() {
    let hosts = Arc::new(Hosts::default());
    let a = with_names(&ClusterAuthority::generate().unwrap(), &hosts);
    let mut calls = tokio::task::JoinSet::new();
    // Callers repeat the connection attempt at once, as a heartbeat could.
    let end = Instant::now() + Duration::from_millis(500);
    for _ in 0..50 {
        let a = a.clone();
        calls.spawn(async move {
            while Instant::now() < end {
                a.connect(named("nobody.test:4400")).await.unwrap_err();
                // Virtual time stands still while a task is busy.
                sleep(Duration::from_millis(5)).await;
            }
        });
    }
    calls.join_all().await;
    // Look-ups start at most 25, 50, 100 and 200 ms after each other, and once more at the end.
    assert!((2..=12).contains(&hosts.asked()), "{}", hosts.asked());
}

#[tokio::test]
async fn a_blocked_resolver_does_not_delay_other_names() {
    let (authority, hosts) = (ClusterAuthority::generate().unwrap(), Arc::new(Hosts::default()));
    let (a, b) = (with_names(&authority, &hosts), endpoint(&authority, 2));
    hosts.set("node-2.test", &[b.local_addr()]);
    // The resolver needs a real thread. There is no connection yet, so the clock can jump.
    let expiring = async {
        eventually("the look-up has started", async || hosts.asked() > 0).await;
        tokio::time::pause();
        tokio::time::advance(
            patient(EndpointOptions::default()).connect_timeout + Duration::from_secs(2),
        )
        .await;
        tokio::time::resume();
    };
    let (outcome, ()) = tokio::join!(a.connect(named("slow:4400")), expiring);
    let error = outcome.unwrap_err();
    assert!(
        matches!(&error, ConnectError::UnknownHost { reason, .. } if reason.contains("in time")),
        "{error}"
    );
    a.connect(named("node-2.test:4400")).await.unwrap();
    // The endpoint handles an empty answer and an extremely long one.
    hosts.set("empty.test", &[]);
    let error = a.connect(named("empty.test:4400")).await.unwrap_err();
    assert!(
        matches!(&error, ConnectError::UnknownHost { reason, .. } if reason.contains("no address")),
        "{error}"
    );
    hosts.set("many.test", &vec![b.local_addr(); 100_000]);
    a.connect(named("many.test:4400")).await.unwrap();
    hosts.open();
}

/// A dead first name server delays every answer by the default timeout of a dial.
#[tokio::test]
async fn slow_answer_is_awaited_and_kept_for_the_next_attempt() {
    let authority = ClusterAuthority::generate().unwrap();
    let hosts = Arc::new(Hosts::default());
    let endpoint = with_names(&authority, &hosts);
    let name = named("slow:4400");
    let addr = endpoint.local_addr();
    hosts.set("slow", &[addr]);

    // While the resolver blocks its thread, only this test moves the clock.
    tokio::time::pause();
    let delay = patient(EndpointOptions::default()).connect_timeout + Duration::from_secs(1);
    let answering = async {
        while hosts.asked() == 0 {
            tokio::task::yield_now().await;
        }
        tokio::time::advance(delay).await;
        tokio::task::yield_now().await;
        let error = endpoint.look_up_error(&name);
        hosts.open();
        error
    };
    let (found, error_meanwhile) = tokio::join!(endpoint.resolve(&name), answering);
    assert_eq!(found.unwrap(), [addr]);
    assert!(error_meanwhile.unwrap().to_string().contains("the resolver did not answer"));

    sleep(delay).await;
    assert_eq!(endpoint.resolve(&name).await.unwrap(), [addr]);
    assert_eq!(hosts.asked(), 1);
    assert!(endpoint.look_up_error(&name).is_none());
}

/// Look-ups wait for each other, so with many names and a slow resolver some exceed their limit.
#[tokio::test]
async fn late_answer_serves_the_next_attempt() {
    let authority = ClusterAuthority::generate().unwrap();
    let hosts = Arc::new(Hosts::default());
    let endpoint = with_names(&authority, &hosts);
    let name = named("slow:4400");
    hosts.set("slow", &[endpoint.local_addr()]);

    // While the resolver blocks its thread, only this test moves the clock.
    tokio::time::pause();
    let limit = patient(EndpointOptions::default()).connect_timeout + Duration::from_secs(2);
    let expiring = async {
        while hosts.asked() == 0 {
            tokio::task::yield_now().await;
        }
        tokio::time::advance(limit + Duration::from_secs(1)).await;
    };
    let (first, ()) = tokio::join!(endpoint.resolve(&name), expiring);
    hosts.open();
    first.unwrap_err();

    sleep(Duration::from_secs(1)).await;
    assert_eq!(endpoint.resolve(&name).await.unwrap(), [endpoint.local_addr()]);
    assert_eq!(hosts.asked(), 1);

    // The next look-up has only just begun, so it is no error yet.
    *hosts.open.lock().unwrap() = false;
    sleep(3 * limit).await;
    let asking = async {
        while hosts.asked() == 1 {
            tokio::task::yield_now().await;
        }
        let error = endpoint.look_up_error(&name);
        hosts.open();
        error
    };
    let (second, error_meanwhile) = tokio::join!(endpoint.resolve(&name), asking);
    second.unwrap();
    assert!(error_meanwhile.is_none(), "{error_meanwhile:?}");
}
