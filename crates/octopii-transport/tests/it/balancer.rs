//! A balancer for UDP. Like a real one, it keeps the node that it has selected for a source port,
//! and its own source ports are temporary.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use tokio::net::UdpSocket;
use tokio::task::{JoinHandle, JoinSet};

pub(crate) struct Balancer {
    pub(crate) addr: SocketAddr,
    is_first_silent: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Balancer {
    /// Gives each new source port the next of `nodes`.
    pub(crate) async fn start(nodes: Vec<SocketAddr>) -> Self {
        let front = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let addr = front.local_addr().unwrap();
        let is_first_silent = Arc::<AtomicBool>::default();
        let task = tokio::spawn(balance(front, nodes, Arc::clone(&is_first_silent)));
        Self { addr, is_first_silent, task }
    }

    /// Drops all datagrams to and from the first node, like a machine without power.
    pub(crate) fn silence_first(&self) {
        self.is_first_silent.store(true, Relaxed);
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn balance(front: Arc<UdpSocket>, nodes: Vec<SocketAddr>, is_first_silent: Arc<AtomicBool>) {
    let mut flows = BTreeMap::new();
    let mut returns = JoinSet::new();
    let mut buffer = vec![0; 1 << 16];
    let first = nodes[0];
    let passes = move |node| node != first || !is_first_silent.load(Relaxed);
    loop {
        let (len, source) = front.recv_from(&mut buffer).await.unwrap();
        let next = nodes[flows.len() % nodes.len()];
        let (back, node) = flows.entry(source).or_insert_with(|| {
            let back = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            back.set_nonblocking(true).unwrap();
            let back = Arc::new(UdpSocket::from_std(back).unwrap());
            let (from, front, passes) = (Arc::clone(&back), Arc::clone(&front), passes.clone());
            returns.spawn(async move {
                let mut buffer = vec![0; 1 << 16];
                while let Ok((len, sender)) = from.recv_from(&mut buffer).await {
                    if sender == next && passes(next) {
                        front.send_to(&buffer[..len], source).await.unwrap();
                    }
                }
            });
            (back, next)
        });
        if passes(*node) {
            back.send_to(&buffer[..len], *node).await.unwrap();
        }
    }
}
