//! Messages of the join protocol: one frame in each direction.

use crate::IssuedCertificate;
use crate::identity::verify;

use super::secret::{JoinSecret, TokenVerifier};

/// Length of a request: version, verifier of the token, public key of the node, and a signature
/// with each of the two keys.
pub(super) const REQUEST: usize = 1 + 32 + 32 + 64 + 64;
/// Maximum length of a response: status, signature of the authority, one certificate and four
/// authorities.
pub(super) const MAX_RESPONSE: usize = 1 + 64 + 5 * (2 + 4096);

const VERSION: u8 = 1;

/// Reason to refuse a join request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinRefusal {
    /// The issuing node has no such token, or the proof is invalid. The response does not reveal
    /// which.
    #[error(
        "the issuing node does not accept this join token: the token may have been revoked, or \
         created by another node; request a new token"
    )]
    Unknown,
    /// Another node has used the token.
    #[error("another node has used this join token: request a new token for each node")]
    Used,
    /// The token has expired.
    #[error(
        "the join token has expired: request a new token, and compare the clocks of both machines"
    )]
    Expired,
    /// The issuing node failed to issue a certificate.
    #[error("the issuing node failed to issue a certificate: see its log messages, then try again")]
    Failed,
}

impl JoinRefusal {
    const ALL: [Self; 4] = [Self::Unknown, Self::Used, Self::Expired, Self::Failed];

    fn byte(self) -> u8 {
        match self {
            Self::Unknown => 1,
            Self::Used => 2,
            Self::Expired => 3,
            Self::Failed => 4,
        }
    }
}

/// A request with valid signatures for its connection.
#[derive(Debug)]
pub(super) struct JoinRequest {
    pub(super) token: TokenVerifier,
    pub(super) public_key: [u8; 32],
}

/// Returns the statement that both keys sign. It contains the binding to the connection, the token
/// and the key of the node.
pub(super) fn statement(
    binding: &[u8; 32],
    token: &TokenVerifier,
    public_key: &[u8; 32],
) -> Vec<u8> {
    [b"octopii join 1".as_slice(), binding, &token.0, public_key].concat()
}

pub(super) fn request(
    secret: &JoinSecret,
    public_key: &[u8; 32],
    node_signature: &[u8; 64],
    binding: &[u8; 32],
) -> Vec<u8> {
    let verifier = secret.verifier();
    let proof = secret.sign(&statement(binding, &verifier, public_key));
    [[VERSION].as_slice(), &verifier.0, public_key, node_signature, &proof].concat()
}

/// Decodes a request and verifies both signatures. Returns `None` if anything is invalid.
pub(super) fn read_request(frame: &[u8], binding: &[u8; 32]) -> Option<JoinRequest> {
    let frame: &[u8; REQUEST] = frame.try_into().ok()?;
    let ([VERSION], rest) = frame.split_first_chunk()? else { return None };
    let (token, rest) = rest.split_first_chunk()?;
    let (public_key, rest) = rest.split_first_chunk()?;
    let (node_signature, proof) = rest.split_at_checked(64)?;
    let token = TokenVerifier(*token);
    let statement = statement(binding, &token, public_key);
    let holds =
        verify(public_key, &statement, node_signature) && verify(&token.0, &statement, proof);
    holds.then_some(JoinRequest { token, public_key: *public_key })
}

pub(super) fn response(outcome: &Result<IssuedCertificate, JoinRefusal>) -> Vec<u8> {
    match outcome {
        Ok(certified) => [vec![0], certified.to_bytes()].concat(),
        Err(refusal) => vec![refusal.byte()],
    }
}

/// Decodes a response. Returns `None` if it is invalid.
pub(super) fn read_response(frame: &[u8]) -> Option<Result<IssuedCertificate, JoinRefusal>> {
    match frame.split_first()? {
        (0, rest) => IssuedCertificate::from_bytes(rest).ok().map(Ok),
        (code, []) => JoinRefusal::ALL.into_iter().find(|refusal| refusal.byte() == *code).map(Err),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterAuthority, NodeKey, PeerRole};

    #[test]
    fn a_proof_is_bound_to_connection_token_and_key() {
        let secret = JoinSecret::generate();
        let (key, binding) = (NodeKey::generate().unwrap(), [5; 32]);
        let signature = key.sign(&statement(&binding, &secret.verifier(), &key.public())).unwrap();
        let good = request(&secret, &key.public(), &signature, &binding);
        assert_eq!(good.len(), REQUEST);
        let read = read_request(&good, &binding).unwrap();
        assert_eq!((read.token, read.public_key), (secret.verifier(), key.public()));
        // An attacker in the middle forwards the request on its own connection, which has another
        // binding.
        assert!(read_request(&good, &[6; 32]).is_none());
        for i in 0..good.len() {
            let mut wrong = good.clone();
            wrong[i] ^= 1;
            assert!(read_request(&wrong, &binding).is_none(), "changed at {i}");
        }
        assert!(read_request(&good[1..], &binding).is_none());
        assert!(read_request(&[&good[..], &[0]].concat(), &binding).is_none());
        // A valid token with the public key of another node.
        let stolen = request(&secret, &NodeKey::generate().unwrap().public(), &signature, &binding);
        assert!(read_request(&stolen, &binding).is_none());
    }

    #[test]
    fn response_round_trip() {
        let authority = ClusterAuthority::generate().unwrap();
        let certified =
            authority.certify(1, PeerRole::Member, &NodeKey::generate().unwrap().public()).unwrap();
        for outcome in JoinRefusal::ALL.into_iter().map(Err).chain([Ok(certified)]) {
            assert_eq!(read_response(&response(&outcome)), Some(outcome));
        }
        for wrong in [&[][..], &[9], &[1, 0], &[0], &[0, 1, 0, 7]] {
            assert_eq!(read_response(wrong), None, "{wrong:?}");
        }
    }
}
