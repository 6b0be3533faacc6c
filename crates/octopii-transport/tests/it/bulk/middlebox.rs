//! Stands in front of a node. It forwards UDP unchanged, and disturbs TCP.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpStream, UdpSocket};

use crate::tcp::both_ports;

/// What happens to each TCP connection. The numbers count its bytes towards the node.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    None,
    Cut(usize),
    Stall(usize),
    Change(usize),
    /// A stranger has seen the token, and arrives first.
    Crowd,
}

pub(super) struct Middlebox {
    pub(super) addr: SocketAddr,
    /// The bytes that TCP has carried towards the node.
    pub(super) seen: Arc<Mutex<Vec<u8>>>,
}

impl Middlebox {
    pub(super) async fn start(node: SocketAddr, fault: Fault) -> Self {
        let (udp, tcp) = both_ports().await;
        let middlebox = Self { addr: udp.local_addr().unwrap(), seen: Arc::default() };
        let seen = Arc::clone(&middlebox.seen);
        tokio::spawn(forward_udp(udp, node));
        tokio::spawn(async move {
            while let Ok((near, _)) = tcp.accept().await {
                tokio::spawn(forward_tcp(near, node, fault, Arc::clone(&seen)));
            }
        });
        middlebox
    }
}

async fn forward_udp(socket: UdpSocket, node: SocketAddr) -> io::Result<()> {
    let mut datagram = vec![0; 1 << 16];
    let mut client = node;
    loop {
        let (len, from) = socket.recv_from(&mut datagram).await?;
        if from != node {
            client = from;
        }
        socket.send_to(&datagram[..len], if from == node { client } else { node }).await?;
    }
}

async fn forward_tcp(
    mut near: TcpStream,
    node: SocketAddr,
    fault: Fault,
    seen: Arc<Mutex<Vec<u8>>>,
) -> io::Result<()> {
    let mut token = [0; 16];
    near.read_exact(&mut token).await?;
    let mut strangers = Vec::new();
    if let Fault::Crowd = fault {
        for number in 0..30 {
            let mut stranger = TcpStream::connect(node).await?;
            stranger.write_all(if number % 3 == 0 { &token[..1] } else { &token }).await?;
            strangers.push(stranger);
        }
    }
    let mut far = TcpStream::connect(node).await?;
    far.write_all(&token).await?;
    let (mut from_client, mut to_client) = near.split();
    let (mut from_node, mut to_node) = far.split();
    let towards_node = async {
        let mut buffer = vec![0; 1 << 16];
        let mut passed = 0;
        while let len @ 1.. = from_client.read(&mut buffer).await? {
            let range = passed..passed + len;
            match fault {
                Fault::Cut(at) if range.contains(&at) => break,
                Fault::Stall(at) if range.contains(&at) => pending().await,
                Fault::Change(at) if range.contains(&at) => buffer[at - passed] ^= 1,
                _ => {}
            }
            seen.lock().extend_from_slice(&buffer[..len]);
            to_node.write_all(&buffer[..len]).await?;
            passed += len;
        }
        Ok(())
    };
    tokio::select! {
        ended = towards_node => ended,
        ended = copy(&mut from_node, &mut to_client) => ended.map(drop),
    }
}
