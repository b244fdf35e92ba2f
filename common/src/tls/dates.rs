//! Reads how long certificates are valid, so that they can be renewed before peers refuse them.

use std::path::Path;

use anyhow::Context as _;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::clock;

/// The period in which a certificate is valid, in Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CertificateValidity {
    pub from_ms: i64,
    pub until_ms: i64,
}

/// Reads the validity of every certificate in a PEM file, which must contain at least one.
pub fn read_validities(path: &Path) -> anyhow::Result<Vec<CertificateValidity>> {
    let read = || -> anyhow::Result<Vec<CertificateValidity>> {
        let mut validities = Vec::new();
        for der in CertificateDer::pem_file_iter(path)? {
            let der = der?;
            let (_, cert) = X509Certificate::from_der(&der)
                .map_err(|_| anyhow::anyhow!("a certificate does not parse"))?;
            let validity = cert.validity();
            let ms = |time: &x509_parser::time::ASN1Time| time.timestamp() * 1000;
            validities.push(CertificateValidity {
                from_ms: ms(&validity.not_before),
                until_ms: ms(&validity.not_after),
            });
        }
        anyhow::ensure!(!validities.is_empty(), "it contains no certificate");
        Ok(validities)
    };
    read().with_context(|| format!("read the certificates in {}", path.display()))
}

/// The date of a Unix time in seconds, as in `2026-11-28`.
pub fn format_date(seconds: i64) -> String {
    let ms = u64::try_from(seconds).unwrap_or(0).saturating_mul(1000);
    clock::utc_datetime(ms).date().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_validity_of_a_certificate_is_read() {
        let dir = tempfile::tempdir().unwrap();
        super::super::pki::init(dir.path(), &"bank".parse().unwrap()).unwrap();
        let [ca] = read_validities(&dir.path().join("ca.pem")).unwrap()[..] else {
            panic!("one certificate")
        };
        let now = crate::clock::wall_ms() as i64;
        assert!(ca.from_ms < now && ca.until_ms > now + 86_400_000);
        let path = dir.path().join("empty.pem");
        std::fs::write(&path, "").unwrap();
        assert!(
            read_validities(&path)
                .unwrap_err()
                .to_string()
                .contains("empty.pem")
        );
    }
}
