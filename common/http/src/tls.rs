//! Which servers a client trusts. No CA is built in: the caller names every file.

use std::path::Path;
use std::sync::Arc;

use izar_common::tls::{self, MinTlsVersion};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// The CAs and TLS versions that a client accepts.
#[derive(Clone)]
pub struct ClientTls(pub(crate) Arc<ClientConfig>);

/// The certificates of one or more bundles.
#[derive(Default)]
pub struct CaBundle(Vec<CertificateDer<'static>>);

impl ClientTls {
    /// For controllers and object stores.
    pub fn new(ca: &Path, min_version: MinTlsVersion) -> anyhow::Result<Self> {
        let mut config = Arc::unwrap_or_clone(tls::service_client_config(ca, min_version)?);
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Self(Arc::new(config)))
    }

    /// For services on the web: allows TLS 1.2, and skips the CAs that rustls cannot use.
    pub fn for_web(ca_bundle: CaBundle) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(ca_bundle.0);
        let config = ClientConfig::builder_with_provider(tls::crypto_provider())
            .with_safe_default_protocol_versions()
            .expect("ring supports the default versions")
            .with_root_certificates(roots)
            .with_no_client_auth();
        Self(Arc::new(config))
    }
}

impl CaBundle {
    /// Adds the certificates in the text of a PEM file.
    pub fn add(&mut self, pem: &[u8]) -> anyhow::Result<()> {
        for certificate in CertificateDer::pem_slice_iter(pem) {
            let certificate = certificate.map_err(|error| anyhow::anyhow!("PEM: {error:?}"))?;
            self.0.push(certificate);
        }
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
