//! TLS configuration: version 1.3 only, with certificates on both sides. The trusted roots are
//! those of the cluster.
//!
//! Certificates pass the standard verifier, because they contain the cluster's name as a DNS name.
//! Only joining nodes, and certificates of a company's authority, need verifiers of our own. Both
//! leave chains and signatures to the library.

use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, RootCertStore, SignatureScheme};

use crate::{Identity, IdentityError};

/// Protocol version. TLS refuses peers with another version.
const ALPN: &[u8] = b"octopii/1";

pub(crate) fn server(identity: &Identity) -> Result<Arc<QuicServerConfig>, IdentityError> {
    Ok(Arc::new(QuicServerConfig::try_from(server_config(identity, ALPN)?).map_err(unusable)?))
}

pub(crate) fn server_config(
    identity: &Identity,
    protocol: &[u8],
) -> Result<rustls::ServerConfig, IdentityError> {
    let roots = identity.root_store()?;
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider())
        .build()
        .map_err(unusable)?;
    let mut config = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(unusable)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(identity.chain(), identity.key())
        .map_err(unusable)?;
    config.alpn_protocols = vec![protocol.to_vec()];
    // Without tickets there is no resumption, so every connection verifies the certificates.
    config.send_tls13_tickets = 0;
    Ok(config)
}

pub(crate) fn client(identity: &Identity) -> Result<Arc<QuicClientConfig>, IdentityError> {
    Ok(Arc::new(QuicClientConfig::try_from(client_config(identity, ALPN)?).map_err(unusable)?))
}

pub(crate) fn client_config(
    identity: &Identity,
    protocol: &[u8],
) -> Result<rustls::ClientConfig, IdentityError> {
    let builder = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(unusable)?;
    let builder = if identity.is_external() {
        let verifier =
            ExternalVerifier { identity: identity.clone(), roots: identity.root_store()? };
        builder.dangerous().with_custom_certificate_verifier(Arc::new(ServerVerifier(verifier)))
    } else {
        builder.with_root_certificates(identity.root_store()?)
    };
    let mut config =
        builder.with_client_auth_cert(identity.chain(), identity.key()).map_err(unusable)?;
    config.alpn_protocols = vec![protocol.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Returns the chain of the peer, which the handshake has verified.
pub(crate) fn peer_chain(connection: &quinn::Connection) -> Vec<CertificateDer<'static>> {
    connection
        .peer_identity()
        .and_then(|any| any.downcast().ok())
        .map_or_else(Vec::new, |chain| *chain)
}

/// Verifies server certificates of external authorities. Checks the chain like the standard
/// verifier, but accepts names that match the [`NameRules`](crate::NameRules).
#[derive(Debug)]
struct ExternalVerifier {
    identity: Identity,
    roots: RootCertStore,
}

impl CheckChain for ExternalVerifier {
    fn check_chain(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let algorithms = provider().signature_verification_algorithms;
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(end_entity)?,
            &self.roots,
            intermediates,
            now,
            algorithms.all,
        )?;
        match self.identity.identify(end_entity) {
            Ok(_) => Ok(ServerCertVerified::assertion()),
            Err(_) => Err(CertificateError::NotValidForName.into()),
        }
    }
}

/// The part of a server's verification that differs from the standard one.
pub(crate) trait CheckChain: std::fmt::Debug + Send + Sync {
    fn check_chain(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error>;
}

/// Checks the chain of a server with `C`, and the signature of its handshake like the standard
/// verifier.
#[derive(Debug)]
pub(crate) struct ServerVerifier<C>(pub(crate) C);

impl<C: CheckChain> ServerCertVerifier for ServerVerifier<C> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.0.check_chain(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("only TLS 1.3 is supported".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            cert,
            dss,
            &provider().signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

/// Derives the key for stateless resets from a secret that survives restarts. With it, a restarted
/// node can end the old connections of its peers.
pub(crate) fn reset_key(secret: &[u8]) -> Arc<ring::hmac::Key> {
    let derived = derived(secret, b"octopii stateless reset");
    Arc::new(ring::hmac::Key::new(ring::hmac::HMAC_SHA256, derived.as_ref()))
}

/// Derives the key for connection ids from a secret that survives restarts.
///
/// quinn sends a stateless reset only for a connection id made with this key. With a new key after
/// each restart, quinn would silently drop packets of old connections, and peers would wait for
/// their idle timeout.
///
/// The key is not secret: an observer can compute it from enough connection ids. It does not reveal
/// `secret`.
pub(crate) fn connection_id_key(secret: &[u8]) -> u64 {
    let derived = derived(secret, b"octopii connection ids");
    u64::from_le_bytes(*derived.as_ref().first_chunk().expect("a tag has 32 bytes"))
}

fn derived(secret: &[u8], purpose: &[u8]) -> ring::hmac::Tag {
    ring::hmac::sign(&ring::hmac::Key::new(ring::hmac::HMAC_SHA256, secret), purpose)
}

pub(crate) fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    let mut provider = super::key::ring_provider();
    // AES-128 is as strong as the keys of the handshake, and needs ten rounds instead of fourteen.
    provider
        .cipher_suites
        .sort_by_key(|suite| suite.suite() != rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

fn unusable(e: impl std::fmt::Display) -> IdentityError {
    IdentityError::Unusable(e.to_string())
}
