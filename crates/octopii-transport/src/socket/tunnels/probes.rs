//! Probes: small datagrams beside QUIC, with which the two ends of a tunnel test UDP.
//!
//! A probe is one byte for its kind, and a token that both ends have agreed on through the tunnel.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use tokio::sync::mpsc;

/// Tells the probes of one tunnel from all other datagrams.
pub type ProbeToken = [u8; 16];

/// Length of a probe in bytes. Every packet of QUIC is longer.
pub(super) const PROBE_LEN: usize = 1 + size_of::<ProbeToken>();

/// Number of probes that can wait for their reader. Further ones are dropped, as UDP may do.
const QUEUE: usize = 16;

/// A probe that has arrived with an expected token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// The first byte. The owner of the tunnel defines its meaning.
    pub kind: u8,
    /// The source of the datagram.
    pub from: SocketAddr,
}

/// The readers of probes, by their tokens.
#[derive(Debug, Default)]
pub(super) struct ProbeReaders(BTreeMap<ProbeToken, mpsc::Sender<Probe>>);

impl ProbeReaders {
    pub(super) fn add(&mut self, token: ProbeToken) -> mpsc::Receiver<Probe> {
        self.0.retain(|_, reader| !reader.is_closed());
        let (reader, probes) = mpsc::channel(QUEUE);
        self.0.insert(token, reader);
        probes
    }

    /// Passes a datagram to its reader, if it is an expected probe.
    pub(super) fn deliver(&self, datagram: &[u8], from: SocketAddr) {
        if let Some((&kind, token)) = datagram.split_first()
            && let Some(reader) = self.0.get(token)
            && let Err(e) = reader.try_send(Probe { kind, from })
        {
            tracing::debug!("dropped a probe: {e}");
        }
    }
}
