//! The revocations that are in force at an endpoint.

use std::collections::BTreeMap;

use super::{Revocation, RevocationSubject};
use crate::identity::{public_key_of, verify};
use crate::{CertificateHash, ClusterId, Identity, IdentityError, PeerIdentity};

/// Public key of an authority.
pub(crate) type SignerKey = [u8; 32];

/// Authorities that can sign revocations, in order of precedence. The issuer of the node's own
/// certificate comes first.
#[derive(Debug, Clone)]
pub(crate) struct TrustedAuthorities {
    keys: Vec<SignerKey>,
    cluster: ClusterId,
}

/// A revocation with a valid signature, and the key that verified it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VerifiedRevocation {
    revocation: Revocation,
    signer: SignerKey,
}

impl TrustedAuthorities {
    /// Maximum number of invalid signatures that a node checks in the list of a peer. Some are
    /// normal during a change of authorities, but each check costs time.
    pub(crate) const MAX_UNSIGNED: usize = 16;

    pub(crate) fn of(identity: &Identity) -> Self {
        // Authorities with other types of keys sign no revocations.
        let keys = identity.roots().iter().filter_map(|root| public_key_of(root).ok()).collect();
        Self { keys, cluster: identity.cluster() }
    }

    pub(crate) fn trust(&self, key: &SignerKey) -> bool {
        self.keys.contains(key)
    }

    fn precedence(&self, key: &SignerKey) -> Option<usize> {
        self.keys.iter().position(|own| own == key)
    }

    /// Returns the key of the authority that signed `entry`.
    pub(super) fn signer(&self, entry: &Revocation) -> Option<SignerKey> {
        let statement = super::statement(self.cluster, &entry.subject, entry.signed_at);
        self.keys.iter().find(|key| verify(key, &statement, &entry.signature)).copied()
    }

    /// Returns the revocations with valid signatures, and the number of invalid ones. Stops when
    /// more than `max_unsigned` are invalid.
    pub(crate) fn verify(
        &self,
        entries: Vec<Revocation>,
        max_unsigned: usize,
    ) -> (Vec<VerifiedRevocation>, usize) {
        let mut signed = Vec::new();
        let mut unsigned = 0;
        for revocation in entries {
            match self.signer(&revocation) {
                Some(signer) => signed.push(VerifiedRevocation { revocation, signer }),
                None if unsigned >= max_unsigned => return (signed, unsigned + 1),
                None => unsigned += 1,
            }
        }
        (signed, unsigned)
    }
}

/// A set of revocations. For each subject, it contains the latest revocation of each authority.
///
/// The order in which revocations arrive does not matter. A revocation by one authority never
/// replaces one by another authority.
#[derive(Debug)]
pub(crate) struct RevocationList {
    entries: BTreeMap<RevocationSubject, BTreeMap<SignerKey, Revocation>>,
    authorities: TrustedAuthorities,
    /// Increases with every change of `entries`.
    generation: u64,
}

#[derive(Default)]
struct UsedRoom {
    subjects: usize,
    entries: usize,
}

/// Result of [`RevocationList::add`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AddedRevocations {
    /// Subjects that were not revoked before.
    pub(crate) new: Vec<RevocationSubject>,
    /// Number of new revocations for subjects that were already revoked.
    pub(crate) renewed: usize,
    /// Number of revocations rejected because the list is full. Their subjects may still be revoked
    /// by another authority.
    pub(crate) refused: usize,
    /// Number of revocations rejected because their authority is no longer trusted.
    pub(crate) untrusted: usize,
}

impl AddedRevocations {
    pub(crate) fn is_nothing(&self) -> bool {
        self.new.is_empty() && self.renewed == 0
    }
}

impl RevocationList {
    /// Maximum number of revoked nodes and certificates, and apart from them, of nodes that have
    /// rotated their key.
    pub(crate) const MAX: usize = 4096;

    /// Maximum number of revocations. During a change of authorities, two of them can revoke the
    /// same subject.
    pub(crate) const MAX_ENTRIES: usize = 2 * Self::MAX;

    pub(crate) fn new(authorities: TrustedAuthorities) -> Self {
        Self { entries: BTreeMap::new(), authorities, generation: 0 }
    }

    pub(crate) fn covers(&self, peer: &PeerIdentity, certificate: &CertificateHash) -> bool {
        self.entries.contains_key(&RevocationSubject::Node(peer.node_id))
            || self.entries.contains_key(&RevocationSubject::Certificate(*certificate))
    }

    /// Returns whether the list covers the certificate, or a rotation has ended its `generation`.
    pub(crate) fn refuses(
        &self,
        peer: &PeerIdentity,
        certificate: &CertificateHash,
        generation: u64,
    ) -> bool {
        let rotations =
            self.entries.get(&RevocationSubject::EarlierCertificates(peer.node_id, peer.role));
        let is_superseded = rotations
            .is_some_and(|by_signer| by_signer.values().any(|it| generation < it.signed_at));
        is_superseded || self.covers(peer, certificate)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns a number that changes with the content of the list.
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns one revocation for each subject, by the authority with the highest precedence.
    pub(crate) fn entries(&self) -> Vec<Revocation> {
        let first = |by: &BTreeMap<SignerKey, Revocation>| {
            by.iter()
                .min_by_key(|(signer, _)| self.authorities.precedence(signer))
                .map(|(_, entry)| entry.clone())
        };
        self.entries.values().filter_map(first).collect()
    }

    /// Returns the nodes that other authorities have revoked, but `signer` has not.
    pub(crate) fn not_signed_by(&self, signer: &SignerKey) -> Vec<RevocationSubject> {
        let mut nodes = Vec::new();
        for (subject, by_signer) in &self.entries {
            if matches!(subject, RevocationSubject::Node(_)) && !by_signer.contains_key(signer) {
                nodes.push(*subject);
            }
        }
        nodes
    }

    pub(crate) fn authorities(&self) -> &TrustedAuthorities {
        &self.authorities
    }

    /// Encodes all revocations in the order of their authorities.
    ///
    /// A peer that trusts fewer authorities stops after a few signatures that it cannot verify.
    /// Revocations by the first authority must therefore come first.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut entries: Vec<_> = self.entries.values().flatten().collect();
        entries.sort_by_key(|(signer, _)| self.authorities.precedence(signer));
        entries.into_iter().flat_map(|(_, entry)| entry.to_bytes()).collect()
    }

    /// Decodes a list and returns the revocations that may be new. Does not verify signatures.
    pub(crate) fn unknown(&self, bytes: &[u8]) -> Result<Vec<Revocation>, IdentityError> {
        let mut entries = parse(bytes)?;
        entries.retain(|entry| !self.is_known(entry));
        Ok(entries)
    }

    fn is_known(&self, entry: &Revocation) -> bool {
        let Some(by_signer) = self.entries.get(&entry.subject) else { return false };
        // With a single authority, an older revocation of the same subject cannot be new: it is
        // from the same authority, or invalid.
        let has_one_authority = self.authorities.keys.len() == 1;
        by_signer.values().any(|known| {
            known == entry || (has_one_authority && known.signed_at >= entry.signed_at)
        })
    }

    /// Returns the number of revocations. A subject can have one by each authority.
    fn count(&self) -> usize {
        self.entries.values().map(BTreeMap::len).sum()
    }

    /// Adds verified revocations as long as there is room.
    ///
    /// If an authority has revoked the same subject twice, the later revocation remains. All nodes
    /// thus end up with the same list.
    pub(crate) fn add(&mut self, verified: Vec<VerifiedRevocation>) -> AddedRevocations {
        let mut added = AddedRevocations::default();
        let mut of_operators = UsedRoom::default();
        let mut of_rotations = UsedRoom::default();
        for (subject, by_signer) in &self.entries {
            let used = if subject.is_of_rotation() { &mut of_rotations } else { &mut of_operators };
            used.subjects += 1;
            used.entries += by_signer.len();
        }

        for VerifiedRevocation { revocation, signer } in verified {
            if !self.authorities.trust(&signer) {
                added.untrusted += 1;
                continue;
            }

            let subject = revocation.subject;
            let by_signer = self.entries.get(&subject);
            let is_revoked = by_signer.is_some();
            let used = if subject.is_of_rotation() { &mut of_rotations } else { &mut of_operators };
            let has_room =
                used.entries < Self::MAX_ENTRIES && (is_revoked || used.subjects < Self::MAX);
            match by_signer.and_then(|by_signer| by_signer.get(&signer)) {
                Some(known) if known.signed_at >= revocation.signed_at => continue,
                // The later revocation takes the place of the known one, so it needs no room.
                Some(_) => {}
                None if has_room => {
                    used.entries += 1;
                    used.subjects += usize::from(!is_revoked);
                }
                None => {
                    added.refused += 1;
                    continue;
                }
            }

            self.entries.entry(subject).or_default().insert(signer, revocation);
            if is_revoked {
                added.renewed += 1;
            } else {
                added.new.push(subject);
            }
        }

        if !added.is_nothing() {
            self.generation += 1;
        }
        added
    }

    /// Replaces the trusted authorities, and removes revocations by others. Returns the number of
    /// subjects that are no longer revoked.
    pub(crate) fn trust(&mut self, authorities: TrustedAuthorities) -> usize {
        self.authorities = authorities;
        // The certificates that a rotation has ended do not outlive their authority.
        let revoked_subjects = |entries: &BTreeMap<RevocationSubject, _>| {
            entries.keys().filter(|subject| !subject.is_of_rotation()).count()
        };
        let subjects_before = revoked_subjects(&self.entries);
        let count_before = self.count();

        for by_signer in self.entries.values_mut() {
            by_signer.retain(|signer, _| self.authorities.trust(signer));
        }
        self.entries.retain(|_, by_signer| !by_signer.is_empty());

        if self.count() < count_before {
            self.generation += 1;
        }
        subjects_before - revoked_subjects(&self.entries)
    }
}

const DAMAGED: IdentityError = IdentityError::Malformed { input: "a list of revocations" };

/// Decodes the output of [`RevocationList::to_bytes`].
pub(super) fn parse(bytes: &[u8]) -> Result<Vec<Revocation>, IdentityError> {
    let (entries, rest) = bytes.as_chunks::<{ Revocation::LEN }>();
    if !rest.is_empty() || entries.len() > 2 * RevocationList::MAX_ENTRIES {
        return Err(DAMAGED);
    }
    entries.iter().map(|entry| Revocation::from_bytes(entry)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClusterAuthority;

    fn empty(identity: &Identity) -> RevocationList {
        RevocationList::new(TrustedAuthorities::of(identity))
    }

    #[test]
    fn only_signed_revocations_are_accepted() {
        let (ours, theirs) =
            (ClusterAuthority::generate().unwrap(), ClusterAuthority::generate().unwrap());
        let identity = ours.issue(1).unwrap();
        let hash = ours.issue(9).unwrap().hash();
        let good = [
            ours.revoke(RevocationSubject::Node(7), 5).unwrap(),
            ours.revoke(RevocationSubject::Certificate(hash), 6).unwrap(),
        ];
        let taken = |list: &RevocationList, bytes: &[u8]| {
            Ok::<_, IdentityError>(
                list.authorities().verify(list.unknown(bytes)?, TrustedAuthorities::MAX_UNSIGNED),
            )
        };
        let mut list = empty(&identity);
        let bytes: Vec<u8> = good.iter().flat_map(Revocation::to_bytes).collect();
        let (verified, unsigned) = taken(&list, &bytes).unwrap();
        assert_eq!(verified.iter().map(|v| v.revocation.clone()).collect::<Vec<_>>(), good);
        assert_eq!(unsigned, 0);
        for i in 0..bytes.len() {
            let mut forged = bytes.clone();
            forged[i] ^= 1;
            let taken = taken(&list, &forged).map_or(0, |taken| taken.0.len());
            assert!(taken <= 1, "changed at {i}");
        }
        assert!(list.unknown(&bytes[1..]).is_err());
        let foreign = theirs.revoke(RevocationSubject::Node(7), 5).unwrap().to_bytes();
        assert_eq!(taken(&list, &foreign).unwrap(), (vec![], 1));
        let (none, seen) = taken(&list, &foreign.repeat(100)).unwrap();
        assert!(
            none.is_empty() && seen == TrustedAuthorities::MAX_UNSIGNED + 1,
            "checked {seen} bad signatures"
        );

        assert_eq!(list.add(verified.clone()).new.len(), 2);
        assert!(list.add(verified).is_nothing());
        assert_eq!(list.to_bytes(), bytes);
        assert_eq!(list.unknown(&bytes).unwrap(), []);
        let covered = |id, hash| {
            let peer = PeerIdentity { node_id: id, ..identity.peer() };
            list.covers(&peer, &hash)
        };
        assert!(covered(7, identity.hash()) && covered(9, hash) && !covered(9, identity.hash()));
        // A node with a certificate of the new authority still accepts revocations by the old one.
        let moved = ours.successor().unwrap().issue(1).unwrap();
        assert_eq!(taken(&empty(&moved), &bytes).unwrap().0.len(), 2);
    }

    #[test]
    fn the_issuer_of_the_own_certificate_has_precedence() {
        let old = ClusterAuthority::generate().unwrap();
        let new = old.successor().unwrap();
        let mut list = empty(&old.issue(1).unwrap().trusting(&new).unwrap());
        let by = |authority: &ClusterAuthority, id| {
            authority.revoke(RevocationSubject::Node(id), 1).unwrap()
        };
        let entries = vec![by(&old, 1), by(&new, 2), by(&old, 3)];
        let (verified, _) = list.authorities().verify(entries, 0);
        list.add(verified.clone());
        let order = |list: &RevocationList| -> Vec<RevocationSubject> {
            parse(&list.to_bytes()).unwrap().iter().map(Revocation::subject).collect()
        };
        assert_eq!(order(&list), [1, 3, 2].map(RevocationSubject::Node));
        assert_eq!(list.trust(TrustedAuthorities::of(&new.issue(1).unwrap())), 0);
        assert_eq!(order(&list), [2, 1, 3].map(RevocationSubject::Node));
        assert_eq!(
            list.trust(TrustedAuthorities::of(&new.without_predecessors().issue(1).unwrap())),
            2
        );
        assert_eq!(order(&list), [RevocationSubject::Node(2)]);
        // These revocations were verified before the change, and are added after it.
        assert_eq!(
            list.add(verified),
            AddedRevocations { untrusted: 2, ..AddedRevocations::default() }
        );
    }

    #[test]
    fn the_list_is_bounded() {
        let authority = ClusterAuthority::generate().unwrap();
        let mut list = empty(&authority.issue(1).unwrap());
        let one = authority.revoke(RevocationSubject::Node(0), 0).unwrap();
        let signer = list.authorities().signer(&one).unwrap();
        let many = (0..RevocationList::MAX as u64 + 10).map(|id| VerifiedRevocation {
            revocation: Revocation { subject: RevocationSubject::Node(id), ..one.clone() },
            signer,
        });
        let added = list.add(many.collect());
        assert_eq!((added.new.len(), added.refused), (RevocationList::MAX, 10));
        let generation = list.generation();
        let late = |id, signed_at| VerifiedRevocation {
            revocation: Revocation {
                subject: RevocationSubject::Node(id),
                signed_at,
                ..one.clone()
            },
            signer,
        };
        assert_eq!(
            list.add(vec![late(1 << 40, 1)]),
            AddedRevocations { refused: 1, ..AddedRevocations::default() }
        );
        assert_eq!(list.add(vec![late(3, 0)]), AddedRevocations::default());
        assert_eq!(list.generation(), generation);
        assert_eq!(
            list.add(vec![late(3, 1)]),
            AddedRevocations { renewed: 1, ..AddedRevocations::default() }
        );
        assert!(list.generation() > generation);
        assert_eq!(list.entries().len(), RevocationList::MAX);
        let bytes = vec![0; (RevocationList::MAX_ENTRIES + 1) * Revocation::LEN];
        assert!(list.unknown(&bytes).is_err());
    }
}
