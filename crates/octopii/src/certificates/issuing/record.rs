//! Record of all certificates that this node has issued. An entry is durable before its certificate
//! is handed out. An administrator can thus find every certificate that an attacker obtained.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::io;
use std::net::SocketAddr;

use octopii_transport::{CertificateHash, NodeId, PeerRole, Rights};
use serde::{Deserialize, Serialize};

use crate::data_dir::LeasedFile;
use crate::error::DataDirError;

/// Maximum number of certificates on the record. Beyond it, the node with the most certificates
/// loses its oldest one. A node that renews its certificate repeatedly therefore displaces only its
/// own entries.
const MAX: usize = 8192;

/// Maximum size of the file in bytes. The longest record is shorter.
const MAX_FILE: u64 = 16 << 20;

/// Maximum number of certificates for one node within [`WINDOW`].
const PER_WINDOW: usize = 60;

/// Duration in seconds.
const WINDOW: u64 = 60;

/// A certificate on the record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RecordedCertificate {
    /// Time of issue, in seconds since 1970.
    pub(crate) at: u64,
    pub(crate) node_id: NodeId,
    pub(crate) role: PeerRole,
    pub(crate) rights: Rights,
    pub(crate) by: IssuedBy,
    /// Address that requested the certificate. `None` for this node's own certificate.
    pub(crate) from: Option<SocketAddr>,
    pub(crate) certificate: CertificateHash,
}

/// Type of the request for a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IssuedBy {
    /// Request with a join token.
    Token,
    /// Request with an earlier certificate of the same node.
    Renewal,
    /// The issuing node's own certificate.
    Own,
}

impl IssuedBy {
    const ALL: [Self; 3] = [Self::Token, Self::Renewal, Self::Own];

    /// Returns the name that the record and the commands show.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Token => "token",
            Self::Renewal => "renewal",
            Self::Own => "own",
        }
    }

    fn parse(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|by| by.as_str() == word)
    }
}

/// The file `issued` in the data directory. Every change replaces the file atomically.
#[derive(Debug)]
pub(crate) struct IssuedCertificatesFile {
    file: LeasedFile,
    content: IssuedFileContent,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct IssuedFileContent {
    /// Certificates in the order of their issue.
    issued: Vec<RecordedCertificate>,
    /// Number of certificates that were dropped to make room.
    dropped: u64,
}

impl IssuedCertificatesFile {
    pub(crate) fn open(file: LeasedFile) -> Result<Self, DataDirError> {
        let content = match file.read(MAX_FILE)? {
            Some(bytes) => {
                IssuedFileContent::from_bytes(&bytes).map_err(|what| DataDirError::Damaged {
                    path: file.path.clone(),
                    reason: format!(
                        "{what}; if you have no backup, move the file away to start a new record \
                         of issued certificates"
                    ),
                })?
            }
            None => IssuedFileContent::default(),
        };
        Ok(Self { file, content })
    }

    /// Records a certificate. The record is durable on return. A certificate that is on the record
    /// already stays unchanged.
    pub(super) fn add(&mut self, issued: RecordedCertificate) -> io::Result<()> {
        if self.content.issued.iter().any(|known| known.certificate == issued.certificate) {
            return Ok(());
        }
        let mut next = self.content.clone();
        next.issued.push(issued);
        if next.issued.len() > MAX {
            next.drop_oldest();
        }
        self.file.write(next.to_text().as_bytes())?;
        // The state changes only after the write has succeeded.
        self.content = next;
        Ok(())
    }

    /// Returns whether a node has reached the limit of certificates per minute. Each certificate
    /// costs a write to the disk.
    pub(super) fn is_rate_limited(&self, node_id: NodeId, now: u64) -> bool {
        let recent = |issued: &&RecordedCertificate| {
            issued.node_id == node_id && issued.at <= now && now - issued.at < WINDOW
        };
        self.content.issued.iter().rev().filter(recent).count() >= PER_WINDOW
    }

    /// Returns whether a node has only ever been a client, and has had a certificate with an end.
    pub(super) fn is_client_with_end(&self, node_id: NodeId) -> bool {
        let mut own = self.content.issued.iter().filter(|issued| issued.node_id == node_id);
        own.clone().all(|issued| issued.role == PeerRole::Client)
            && own.any(|issued| issued.rights.expires().is_some())
    }

    pub(super) fn all(&self) -> &[RecordedCertificate] {
        &self.content.issued
    }

    pub(super) fn dropped(&self) -> u64 {
        self.content.dropped
    }
}

const HEAD: &str = "octopii issued 1, forgotten ";
const SUM: &str = "crc32c ";

impl IssuedFileContent {
    fn drop_oldest(&mut self) {
        let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        for issued in &self.issued {
            *counts.entry(issued.node_id).or_default() += 1;
        }
        let most = counts.values().max().copied();
        if let Some(oldest) =
            self.issued.iter().position(|issued| counts.get(&issued.node_id).copied() == most)
        {
            self.issued.remove(oldest);
            self.dropped = self.dropped.saturating_add(1);
        }
    }

    fn to_text(&self) -> String {
        let mut text = format!("{HEAD}{}\n", self.dropped);
        for RecordedCertificate { at, node_id, role, rights, by, from, certificate } in &self.issued
        {
            let from = from.map_or_else(|| "-".to_owned(), |from| from.to_string());
            let space = if rights.is_limited() { " " } else { "" };
            writeln!(
                text,
                "{at} {node_id} {role} {} {from} {certificate}{space}{rights}",
                by.as_str()
            )
            .expect("a text grows");
        }
        let sum = crc32c::crc32c(text.as_bytes());
        writeln!(text, "{SUM}{sum:08x}").expect("a text grows");
        text
    }

    /// Parses the output of [`to_text`](Self::to_text). Any other text is an error.
    fn from_bytes(bytes: &[u8]) -> Result<Self, &'static str> {
        let text = std::str::from_utf8(bytes).map_err(|_| "not UTF-8 text")?;
        let content = Self::parse(text).ok_or("not a record of certificates")?;
        // The comparison verifies the checksum. It also rejects other spellings of the same
        // content.
        if content.to_text() == text { Ok(content) } else { Err("the checksum does not match") }
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let dropped = lines.next()?.strip_prefix(HEAD)?.parse().ok()?;
        let mut issued = Vec::new();
        for line in lines {
            if line.starts_with(SUM) {
                return Some(Self { issued, dropped });
            }
            if issued.len() >= MAX {
                return None;
            }
            issued.push(parse_line(line)?);
        }
        None
    }
}

fn parse_line(line: &str) -> Option<RecordedCertificate> {
    let mut words = line.split(' ');
    let mut word = || words.next();
    let issued = RecordedCertificate {
        at: word()?.parse().ok()?,
        node_id: word()?.parse().ok()?,
        role: word()?.parse().ok()?,
        by: IssuedBy::parse(word()?)?,
        from: match word()? {
            "-" => None,
            from => Some(from.parse().ok()?),
        },
        certificate: word()?.parse().ok()?,
        rights: word().unwrap_or_default().parse().ok()?,
    };
    word().is_none().then_some(issued)
}

#[cfg(test)]
mod tests {
    use octopii_vfs::RealVfs;
    use octopii_vfs::internal::write_file_durable;

    use super::*;

    fn issued(n: u64, node_id: NodeId) -> RecordedCertificate {
        RecordedCertificate {
            at: 1_700_000_000 + n,
            node_id,
            role: PeerRole::Member,
            rights: Rights::default(),
            by: if n == 0 { IssuedBy::Own } else { IssuedBy::Renewal },
            from: (n > 0).then(|| ([10, 0, 0, 1], 4701).into()),
            certificate: format!("{n:064x}").parse().unwrap(),
        }
    }

    fn open(dir: &tempfile::TempDir) -> Result<IssuedCertificatesFile, DataDirError> {
        IssuedCertificatesFile::open(LeasedFile::at(dir.path().join("issued")))
    }

    #[test]
    fn certificates_are_recorded_once_and_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut record = open(&dir).unwrap();
        for n in [0, 1, 2, 1] {
            record.add(issued(n, 7)).unwrap();
        }
        let again = open(&dir).unwrap();
        assert_eq!(again.all(), [issued(0, 7), issued(1, 7), issued(2, 7)]);
        let text = std::fs::read_to_string(dir.path().join("issued")).unwrap();
        let line = format!("1700000001 7 member renewal 10.0.0.1:4701 {:064x}", 1);
        assert_eq!(
            text.lines().nth(2),
            Some(line.as_str()),
            "the line differs from the documented format"
        );
        assert!(
            text.starts_with("octopii issued 1, forgotten 0\n1700000000 7 member own - 0000"),
            "{text}"
        );
    }

    #[test]
    fn failed_writes_change_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let mut record = open(&dir).unwrap();
        record.add(issued(1, 7)).unwrap();
        let away = dir.path().join("away");
        record.file.path = away.join("issued");
        record.add(issued(2, 7)).unwrap_err();
        assert_eq!(record.all(), [issued(1, 7)]);
        std::fs::create_dir(&away).unwrap();
        record.add(issued(2, 7)).unwrap();
        assert_eq!(record.all().len(), 2);
    }

    /// The checksum detects incomplete, damaged and foreign files.
    #[test]
    fn damaged_records_are_rejected() {
        let mut content = IssuedFileContent::default();
        content.issued.extend((0..4).map(|n| issued(n, n)));
        let whole = content.to_text().into_bytes();
        assert_eq!(IssuedFileContent::from_bytes(&whole), Ok(content.clone()));
        for at in 0..whole.len() {
            assert!(IssuedFileContent::from_bytes(&whole[..at]).is_err(), "cut at {at}");
            for bit in 0..8 {
                let mut wrong = whole.clone();
                wrong[at] ^= 1 << bit;
                assert!(IssuedFileContent::from_bytes(&wrong).is_err(), "bit {bit} of byte {at}");
            }
        }
        let mut longer = whole.clone();
        longer.extend_from_slice(b"x\n");
        for wrong in [
            longer,
            vec![b'1'; 1 << 20],
            vec![b'\n'; 1 << 20],
            b"octopii issued 2, forgotten 0\n".to_vec(),
        ] {
            assert!(IssuedFileContent::from_bytes(&wrong).is_err());
        }
        let dir = tempfile::tempdir().unwrap();
        let torn = &whole[..whole.len() - 1];
        write_file_durable(&RealVfs, &dir.path().join("issued"), torn).unwrap();
        let error = open(&dir).unwrap_err().to_string();
        assert!(error.contains("checksum") && error.contains("move the file away"), "{error}");
    }

    #[test]
    fn full_record_drops_entries_of_the_largest_node() {
        let mut content = IssuedFileContent::default();
        content.issued.extend((0..5).map(|n| issued(n, n)));
        content.issued.extend((5..20).map(|n| issued(n, 3)));
        for _ in 0..14 {
            content.drop_oldest();
        }
        assert_eq!(content.dropped, 14);
        let of = |node| content.issued.iter().filter(|issued| issued.node_id == node).count();
        assert_eq!([0, 1, 2, 3, 4].map(of), [1, 1, 1, 2, 1]);
        assert_eq!(
            content.issued.last(),
            Some(&issued(19, 3)),
            "the newest certificate was dropped"
        );
    }

    #[test]
    fn certificates_per_node_are_rate_limited() {
        let dir = tempfile::tempdir().unwrap();
        let mut record = open(&dir).unwrap();
        record.content.issued.extend(
            (0..PER_WINDOW as u64).map(|n| RecordedCertificate { at: 1000, ..issued(n, 7) }),
        );
        assert!(record.is_rate_limited(7, 1000) && record.is_rate_limited(7, 1059));
        assert!(!record.is_rate_limited(7, 1060) && !record.is_rate_limited(8, 1000));
        // After the clock was set back, a node does not have to wait.
        assert!(!record.is_rate_limited(7, 999));
    }
}
