//! In a tunnel, a stream continues as plain frames only if both sides know that its pipe encrypts.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use octopii_transport::internal::Tunnels;
use octopii_transport::internal::pipe::{FrameKind, FrameReader, Pipe};
use octopii_transport::{EndpointOptions, Executor};
use tokio::io::DuplexStream;
use tokio::runtime::Handle;

use super::*;
use crate::patient;

const PEER: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 22);

/// Returns an endpoint whose tunnel leads through `stream`. `plain` counts its plain bytes.
fn side(
    authority: &ClusterAuthority,
    id: u64,
    stream: DuplexStream,
    is_encrypted: bool,
    plain: &Arc<AtomicUsize>,
) -> Endpoint {
    let tunnels = Tunnels::default();
    let pipe = Arc::new(Pipe::default());
    pipe.restart();
    tunnels.open(PEER, pipe.clone());
    if is_encrypted {
        tunnels.allow_plain_frames(PEER, Arc::clone(&pipe));
    }

    let plain = Arc::clone(plain);
    tokio::spawn(async move {
        let (reader, writer) = tokio::io::split(stream);
        let count = |kind, body: &[u8]| {
            if kind == FrameKind::Plain {
                plain.fetch_add(body.len(), Relaxed);
            }
            Ok(())
        };
        pipe.connect(FrameReader::new(reader), writer, Duration::MAX, count).await
    });

    let executor = Executor::new(Handle::current());
    let identity = authority.issue(id).unwrap();
    let options = patient(EndpointOptions::default());
    let endpoint =
        Endpoint::bind_with_tunnels(&executor, &identity, options, Some(tunnels)).unwrap();
    // As with `--transport ssh`.
    endpoint.set_transport(Transport::Udp);
    endpoint.force_bulk_from(ON_QUIC as u64 + 1);
    endpoint
}

#[tokio::test]
async fn content_leaves_quic_only_if_both_sides_trust_the_pipe() {
    for (at_sender, at_receiver) in [(true, true), (true, false), (false, true)] {
        let authority = ClusterAuthority::generate().unwrap();
        let plain = Arc::default();
        let (near, far) = tokio::io::duplex(64 << 10);
        let sender = side(&authority, 1, near, at_sender, &plain);
        let receiver = side(&authority, 2, far, at_receiver, &plain);
        let pair = Pair { authority, sender, receiver };

        let mut stream = pair.open_via(PEER).await;
        stream.carry(CONTENT.len()).await;
        stream.finish().await;

        let plain = plain.load(Relaxed);
        if at_sender && at_receiver {
            assert!(plain >= CONTENT.len() - ON_QUIC, "{plain}");
        } else {
            assert_eq!(plain, 0);
        }
        assert_eq!(pair.totals().sent, 0, "no byte has taken TCP");
    }
}
