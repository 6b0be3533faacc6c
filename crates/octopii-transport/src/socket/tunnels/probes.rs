//! Probes: datagrams beside QUIC, with which the two ends of a tunnel test UDP.
//!
//! A probe is one byte for its kind, a token that both ends have agreed on through the tunnel, and
//! perhaps zeroes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;

use tokio::sync::mpsc;

/// Tells the probes of one tunnel from all other datagrams.
pub type ProbeToken = [u8; 16];

/// The length of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeSize {
    /// Only the kind and the token.
    Short = 17,
    /// A little more than QUIC needs. Some firewalls pass only smaller datagrams. QUIC itself
    /// rarely has this size, so few datagrams need a closer look.
    Full = 1211,
}

/// Place of the token in a probe.
const TOKEN: Range<usize> = 1..ProbeSize::Short as usize;

/// Number of probes that can wait for their reader. Further ones are dropped, as UDP may do.
const QUEUE: usize = 16;

/// A probe that has arrived with an expected token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UdpProbe {
    /// The first byte. The owner of the tunnel defines its meaning.
    pub kind: u8,
    /// The source of the datagram.
    pub from: SocketAddr,
}

/// The readers of probes, by their tokens.
#[derive(Debug, Default)]
pub(super) struct ProbeReaders(BTreeMap<ProbeToken, mpsc::Sender<UdpProbe>>);

impl ProbeReaders {
    pub(super) fn add(&mut self, token: ProbeToken) -> mpsc::Receiver<UdpProbe> {
        self.0.retain(|_, reader| !reader.is_closed());
        let (reader, probes) = mpsc::channel(QUEUE);
        self.0.insert(token, reader);
        probes
    }

    /// Passes a datagram to its reader, if it is an expected probe. Returns whether it is one.
    pub(super) fn deliver(&self, datagram: &[u8], from: SocketAddr) -> bool {
        if ![ProbeSize::Short as usize, ProbeSize::Full as usize].contains(&datagram.len()) {
            return false;
        }
        let Some(reader) = self.0.get(&datagram[TOKEN]) else { return false };
        if let Err(e) = reader.try_send(UdpProbe { kind: datagram[0], from }) {
            tracing::debug!("dropped a probe: {e}");
        }
        true
    }
}

pub(super) fn encode(kind: u8, token: &ProbeToken, size: ProbeSize) -> Vec<u8> {
    let mut datagram = vec![0; size as usize];
    datagram[0] = kind;
    datagram[TOKEN].copy_from_slice(token);
    datagram
}
