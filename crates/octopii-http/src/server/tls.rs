//! The certificate of the HTTP port.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii::internal::{
    Expiry, FileKind, check_server_renewal, decode_saved, expiry_of_chain, normalize_pem, read_file,
};
use octopii::vfs::{RealVfs, Vfs};
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::ParsedCertificate;
use tokio_rustls::TlsAcceptor;

use crate::error::HttpError;

pub(super) struct ServerTls {
    certificate: PathBuf,
    key: PathBuf,
    /// Whether both are regular files. A pipe can be read only once.
    is_renewable: bool,
    current: Mutex<LoadedCertificate>,
}

struct LoadedCertificate {
    acceptor: TlsAcceptor,
    /// Begins with the server's own certificate.
    chain: Vec<CertificateDer<'static>>,
}

impl ServerTls {
    /// Reads two PEM files. Blocks.
    pub(super) fn load(certificate: PathBuf, key: PathBuf) -> Result<Self, HttpError> {
        let current = Mutex::new(read(&certificate, &key)?);
        let is_renewable = is_regular(&certificate) && is_regular(&key);
        Ok(Self { certificate, key, is_renewable, current })
    }

    /// Reads the files again. Blocks.
    pub(super) fn reload(&self) -> Result<(), HttpError> {
        let loaded = read(&self.certificate, &self.key)?;
        *self.current.lock() = loaded;
        Ok(())
    }

    /// Uses the certificate in the files, if it renews the current one. Returns whether it is new.
    /// Blocks.
    pub(super) fn take_renewal(&self) -> Result<bool, String> {
        if !self.is_renewable {
            return Ok(false);
        }
        let found = read(&self.certificate, &self.key).map_err(|error| error.to_string())?;
        let mut current = self.current.lock();
        if found.chain == current.chain {
            return Ok(false);
        }
        check_server_renewal(&current.chain, &found.chain)
            .map_err(|reason| format!("{}: {reason}", self.certificate.display()))?;
        *current = found;
        Ok(true)
    }

    pub(super) fn expiry(&self) -> Expiry {
        expiry_of_chain(&self.current.lock().chain)
    }

    pub(super) fn acceptor(&self) -> TlsAcceptor {
        self.current.lock().acceptor.clone()
    }

    /// Returns whether the certificate is valid for a host name.
    pub(super) fn has_name(&self, host: &str) -> bool {
        match (
            ParsedCertificate::try_from(&self.current.lock().chain[0]),
            ServerName::try_from(host),
        ) {
            (Ok(leaf), Ok(name)) => verify_server_name(&leaf, &name).is_ok(),
            _ => false,
        }
    }
}

fn is_regular(path: &Path) -> bool {
    let found = RealVfs.canonicalize(path).and_then(|real| RealVfs.metadata(&real));
    found.is_ok_and(|it| it.kind == FileKind::File)
}

fn read(certificate: &Path, key: &Path) -> Result<LoadedCertificate, HttpError> {
    let failed = |path: &Path, reason: &str| HttpError::File {
        path: path.to_owned(),
        reason: reason.to_owned(),
    };
    let content = |path| read_pem(path).map_err(|e| failed(path, &e.to_string()));
    // The errors of the parser can quote the key.
    let chain: Vec<_> = CertificateDer::pem_slice_iter(&content(certificate)?)
        .collect::<Result<_, _>>()
        .unwrap_or_default();
    if chain.is_empty() {
        return Err(failed(certificate, "the file contains no certificate in PEM format"));
    }
    let secret = PrivateKeyDer::from_pem_slice(&content(key)?).map_err(|_| {
        failed(
            key,
            "the file contains no private key in PEM format, or the key is protected by a password",
        )
    })?;
    #[allow(
        deprecated,
        reason = "newer versions of rustls prefer aws-lc; ARCHITECTURE.md says why we use ring"
    )]
    let provider = rustls::crypto::ring::default_provider();
    let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain.clone(), secret))
        .map_err(|e| {
            failed(
                key,
                &format!(
                    "this private key is not usable with the certificate {}: {e}",
                    certificate.display()
                ),
            )
        })?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(LoadedCertificate { acceptor: Arc::new(config).into(), chain })
}

fn read_pem(path: &Path) -> io::Result<Vec<u8>> {
    let content = decode_saved(&read_file(&RealVfs, path, 1 << 20)?)?;
    // Comments between the sections can be in any encoding.
    Ok(normalize_pem(&String::from_utf8_lossy(&content)).into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_pem_files_are_read_however_they_were_saved() {
        let issue = |name: &str| rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        let own = issue("own.example");
        let other = issue("other.example");
        let sections = [own.cert.pem(), other.cert.pem(), own.signing_key.serialize_pem()];
        let text = sections.map(|pem| format!("\u{feff}{}", pem.replace('\n', "\r\n"))).concat();
        let utf16 = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect();

        let file = tempfile::NamedTempFile::new().unwrap();
        for saved in [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            #[expect(clippy::disallowed_methods, reason = "the server reads real files")]
            std::fs::write(&file, saved).unwrap();
            let chain = read(file.path(), file.path()).unwrap().chain;
            assert_eq!(chain, [own.cert.der().clone(), other.cert.der().clone()]);
        }
    }
}
