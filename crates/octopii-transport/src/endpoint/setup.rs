//! Builds the parts of a new endpoint from its options.
//!
//! Stateless resets survive a restart. Their key is a file of its own, because the identity can be
//! replaced.

use std::sync::Arc;

use quinn::AsyncUdpSocket;
use quinn_proto::HashedConnectionIdGenerator;

use crate::identity::revocation::{Authorities, RevocationList};
use crate::identity::tls;
use crate::socket::closed_ports::ClosedPorts;
use crate::socket::{self, Adapted};
use crate::{BindError, EndpointOptions, Executor, Identity};

/// Binds the UDP port, unless the options have a socket.
pub(super) fn open_socket(
    executor: &Executor,
    options: &EndpointOptions,
    closed_ports: &ClosedPorts,
) -> Result<Arc<dyn AsyncUdpSocket>, BindError> {
    let Some(simulated) = &options.socket else {
        let buffer = options.profile().socket_buffer();
        return socket::bind(
            options.bind,
            options.largest_payload(),
            buffer,
            executor,
            closed_ports,
        );
    };
    let closed_ports = closed_ports.clone();
    simulated.report_closed_ports(Box::new(move |addr| closed_ports.report(addr)));
    Ok(Arc::new(Adapted(Arc::clone(simulated))))
}

/// Verifies the stored revocations. Also returns the generation of the list, unless it must be
/// stored again.
pub(super) fn load_revocations(
    identity: &Identity,
    options: &EndpointOptions,
) -> Result<(RevocationList, Option<u64>), BindError> {
    let mut revoked = RevocationList::new(Authorities::of(identity));
    let kept = revoked.unknown(&options.revocations).map_err(|_| BindError::Revocations)?;
    let (kept, unsigned) = revoked.authorities().verify(kept, usize::MAX);
    if unsigned > 0 {
        tracing::warn!(
            "ignored {unsigned} stored revocations: no trusted authority has signed them"
        );
    }
    revoked.add(kept);
    let stored_generation = (unsigned == 0).then_some(revoked.generation());
    Ok((revoked, stored_generation))
}

/// Returns the settings of quinn for an endpoint that accepts datagrams of up to `largest` bytes.
pub(super) fn quic_config(
    identity: &Identity,
    options: &EndpointOptions,
    largest: u16,
) -> quinn::EndpointConfig {
    let secret = options
        .reset_secret
        .map_or_else(|| identity.key_bytes().to_vec(), |secret| secret.to_vec());
    let mut config = quinn::EndpointConfig::new(tls::reset_key(&secret));
    let cid_key = tls::connection_id_key(&secret);
    config
        .max_udp_payload_size(largest)
        .expect("the size is within the limits of quinn")
        .rng_seed(options.rng_seed)
        .cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(cid_key)));
    config
}
