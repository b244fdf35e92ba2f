//! Mutual authentication: certificates of a private CA, each with one URI that states its holder's
//! identity.
//!
//! Only TLS 1.3, with cryptography by `ring`, which is passed explicitly instead of set as a
//! process default. Between nodes, both sides present a certificate. webpki checks chain, dates and
//! signature, and the identity `izar://<cluster>/<site>/<role>/<node>` takes the place of a DNS
//! name. The API's listener has an ordinary server certificate. Files are checked again from time
//! to time, so a renewed certificate or CA takes effect without a restart.
//!
//! Only clients of outside services can be allowed TLS 1.2 ([`MinTlsVersion`]).

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use rustls::crypto::CryptoProvider;
use rustls::server::NoServerSessionStorage;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::CertificateDer;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::id::{ClusterId, NodeId, NodeIdentity, NodeRole, SiteId};

pub mod dates;
mod files;
pub mod pki;
mod renewal;
mod revocation;
mod verify;

use files::{ReloadableFromFiles, TlsKeypair, TrustedCas};
pub use renewal::DaemonCertificates;
pub use revocation::{Revocation, RevocationList};
use verify::{PeerVerifier, check_own_chain};

/// The application protocol of connections between nodes.
pub const NODE_ALPN_PROTOCOL: &[u8] = b"izar/1";

/// The files with a node's certificate and the CA that it trusts.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Files {
    /// PEM of the CA that signs every node of the cluster. It contains both CAs while one replaces
    /// the other.
    #[schemars(extend("format" = "path"))]
    pub ca: PathBuf,
    /// PEM of this node's certificate, followed by intermediate certificates if there are any.
    #[schemars(extend("format" = "path"))]
    pub cert: PathBuf,
    /// PEM of this node's private key; only its owner may read it. Default: the credential
    /// `node.key`.
    #[serde(default = "Files::default_key_path")]
    #[schemars(extend("format" = "path"))]
    pub key: PathBuf,
}

impl Files {
    fn default_key_path() -> PathBuf {
        "credential:node.key".into()
    }
}

/// Why a certificate does not state an identity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateIdentityError {
    #[error("the peer showed no certificate")]
    Absent,
    #[error("the certificate does not parse")]
    Malformed,
    #[error("the certificate has {0} URIs, one is needed")]
    Uris(usize),
    #[error("the certificate's URI `{0}` is not izar://<cluster>/<site>/<role>/<node>")]
    Uri(String),
}

/// What a certificate says about its holder.
pub(crate) struct CertificateHolder {
    identity: NodeIdentity,
    /// When its validity begins, in Unix seconds.
    valid_from_s: i64,
}

/// Reads the identity from a certificate. Does not check whether the certificate is genuine.
pub fn identity_of(cert: &CertificateDer<'_>) -> Result<NodeIdentity, CertificateIdentityError> {
    holder_of(cert).map(|holder| holder.identity)
}

fn holder_of(cert: &CertificateDer<'_>) -> Result<CertificateHolder, CertificateIdentityError> {
    use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};
    let (_, parsed) =
        X509Certificate::from_der(cert).map_err(|_| CertificateIdentityError::Malformed)?;
    let names = parsed
        .subject_alternative_name()
        .map_err(|_| CertificateIdentityError::Malformed)?;
    let uris: Vec<&str> = names
        .iter()
        .flat_map(|extension| &extension.value.general_names)
        .filter_map(|name| {
            if let GeneralName::URI(uri) = name {
                Some(*uri)
            } else {
                None
            }
        })
        .collect();
    let [uri] = uris[..] else {
        return Err(CertificateIdentityError::Uris(uris.len()));
    };
    let identity = uri
        .parse()
        .map_err(|_| CertificateIdentityError::Uri(uri.chars().take(200).collect()))?;
    Ok(CertificateHolder {
        identity,
        valid_from_s: parsed.validity().not_before.timestamp(),
    })
}

/// Reads the identity of a connection's peer from what the QUIC library returns: a certificate
/// chain, or nothing.
pub(crate) fn identity_of_peer(
    chain: Option<Box<dyn std::any::Any>>,
) -> Result<NodeIdentity, CertificateIdentityError> {
    holder_of_peer(chain).map(|holder| holder.identity)
}

fn holder_of_peer(
    chain: Option<Box<dyn std::any::Any>>,
) -> Result<CertificateHolder, CertificateIdentityError> {
    let chain = chain.and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    let leaf = chain
        .as_ref()
        .and_then(|chain| chain.first())
        .ok_or(CertificateIdentityError::Absent)?;
    holder_of(leaf)
}

/// Checks that a node's certificate and CA belong together, without access to its key.
pub fn check_without_key(files: &Files) -> anyhow::Result<NodeIdentity> {
    let chain = files::read_certs(&files.cert)?;
    let roots = files::read_roots(&files.ca)?;
    check_issued_by_ca(&files.cert, &chain, &files.ca, &roots)?;
    identity_of(&chain[0]).with_context(|| format!("use {}", files.cert.display()))
}

fn check_issued_by_ca(
    cert: &Path,
    chain: &[CertificateDer<'_>],
    ca: &Path,
    roots: &RootCertStore,
) -> anyhow::Result<()> {
    use rustls::{CertificateError, Error};
    check_own_chain(chain, roots).map_err(|error| match error {
        // Checked first, because the fix is to renew this certificate, not to look for another
        // CA.
        Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        ) => {
            let expires = files::earliest_expiry(chain);
            anyhow::anyhow!(
                "the certificate {} has expired (on {})",
                cert.display(),
                dates::format_date(expires)
            )
        }
        error => {
            let message = format!(
                "the certificate {} was not issued by the CA {}",
                cert.display(),
                ca.display()
            );
            anyhow::Error::from(error).context(message)
        }
    })
}

/// The identity that a node expects of its peer, whichever side dialled. Different sites may use
/// the same node names, so a name alone proves nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpectedPeer {
    pub cluster: ClusterId,
    pub site: SiteId,
    /// `None`: any role.
    pub role: Option<NodeRole>,
    /// `None`: any node.
    pub node: Option<NodeId>,
}

impl ExpectedPeer {
    /// Returns why `peer` is not the expected one, or `None` if it is.
    pub(crate) fn mismatch(&self, peer: &NodeIdentity) -> Option<String> {
        if peer.cluster != self.cluster {
            return Some(format!(
                "the peer belongs to cluster {}, expected {}",
                peer.cluster, self.cluster
            ));
        }
        if peer.site != self.site {
            return Some(format!(
                "the peer is {} {} of site {}, expected site {}",
                peer.role, peer.node, peer.site, self.site
            ));
        }
        if let Some(role) = self.role.filter(|role| *role != peer.role) {
            return Some(format!(
                "the peer is {} {}, expected role {role}",
                peer.role, peer.node
            ));
        }
        let node = self.node.as_ref().filter(|node| **node != peer.node)?;
        Some(format!("the peer is node {}, expected {node}", peer.node))
    }
}

/// A node's certificate, key and trusted CAs, ready for connections. Cheap to clone.
#[derive(Clone)]
pub struct NodeTls {
    identity: NodeIdentity,
    /// The site that peers must belong to.
    peer_site: SiteId,
    keypair: Arc<ReloadableFromFiles<TlsKeypair>>,
    trusted_cas: Arc<ReloadableFromFiles<TrustedCas>>,
    revocations: Arc<revocation::RevocationStore>,
}

impl NodeTls {
    /// Reads the files, and checks that they belong together and state an identity.
    pub fn load(files: &Files) -> anyhow::Result<Self> {
        let own = ReloadableFromFiles::new(
            vec![files.cert.clone(), files.key.clone()],
            TlsKeypair::load,
        )?;
        let identity = identity_of(&own.get().certified_key.cert[0])
            .with_context(|| format!("use {}", files.cert.display()))?;
        let trusted_cas = ReloadableFromFiles::new(vec![files.ca.clone()], TrustedCas::load)?;
        let tls = Self {
            peer_site: identity.site.clone(),
            identity,
            keypair: Arc::new(own),
            trusted_cas: Arc::new(trusted_cas),
            revocations: Arc::default(),
        };
        // If its own CA does not accept it, the node could not connect to anyone, so it is better
        // to fail now.
        tls.check_keypair(&tls.keypair.get(), &tls.trusted_cas.get())?;
        Ok(tls)
    }

    /// The same certificate, for connections with the nodes of another site only. That site has its
    /// own revocations, because it may use the same node names.
    pub fn for_peer_site(&self, site: &SiteId) -> Self {
        Self {
            peer_site: site.clone(),
            revocations: Arc::default(),
            ..self.clone()
        }
    }

    /// This node's identity.
    pub fn identity(&self) -> &NodeIdentity {
        &self.identity
    }

    fn check_keypair(&self, keypair: &TlsKeypair, trusted_cas: &TrustedCas) -> anyhow::Result<()> {
        check_issued_by_ca(
            self.keypair.path(),
            &keypair.certified_key.cert,
            self.trusted_cas.path(),
            &trusted_cas.roots,
        )
    }

    fn verifier(&self, role: Option<NodeRole>, node: Option<&NodeId>) -> PeerVerifier {
        let expected = ExpectedPeer {
            cluster: self.identity.cluster.clone(),
            site: self.peer_site.clone(),
            role,
            node: node.cloned(),
        };
        PeerVerifier::new(self.trusted_cas.clone(), expected, self.revocations.clone())
    }

    /// Whether the peer of a connection presented a certificate that has been revoked since.
    pub(crate) fn is_peer_revoked(&self, chain: Option<Box<dyn std::any::Any>>) -> bool {
        holder_of_peer(chain).is_ok_and(|holder| self.revocations.is_revoked(&holder))
    }

    /// The start of validity of the certificate that a connection's peer presented, in Unix
    /// seconds.
    pub(crate) fn valid_since(chain: Option<Box<dyn std::any::Any>>) -> Option<i64> {
        holder_of_peer(chain).ok().map(|holder| holder.valid_from_s)
    }

    /// TLS settings for accepting: a client must present a certificate of this cluster and site.
    pub fn quic_server(&self) -> anyhow::Result<ServerConfig> {
        let mut config = ServerConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::new(self.verifier(None, None)))
            .with_cert_resolver(self.keypair.clone());
        config.alpn_protocols = vec![NODE_ALPN_PROTOCOL.to_vec()];
        // A resumed session would skip the check of a certificate that may have expired or been
        // replaced since.
        config.send_tls13_tickets = 0;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        Ok(config)
    }

    /// TLS settings for dialling any node of this site.
    pub fn quic_client(&self) -> anyhow::Result<ClientConfig> {
        self.quic_client_to(None, None)
    }

    /// TLS settings for dialling a node with this role and, if given, this name.
    pub fn quic_client_to(
        &self,
        role: Option<NodeRole>,
        node: Option<&NodeId>,
    ) -> anyhow::Result<ClientConfig> {
        let mut config = ClientConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.verifier(role, node)))
            .with_client_cert_resolver(self.keypair.clone());
        config.alpn_protocols = vec![NODE_ALPN_PROTOCOL.to_vec()];
        config.enable_sni = false;
        config.resumption = rustls::client::Resumption::disabled();
        Ok(config)
    }

    /// Derives a key that stays the same as long as the private key does. `label` states its
    /// purpose.
    pub(crate) fn derived_key(&self, label: &str) -> ring::hmac::Key {
        let master_secret =
            ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &self.keypair.get().private_key_der);
        ring::hmac::Key::new(
            ring::hmac::HMAC_SHA256,
            ring::hmac::sign(&master_secret, label.as_bytes()).as_ref(),
        )
    }
}

impl std::fmt::Debug for NodeTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "NodeTls({})", self.identity)
    }
}

/// The certificate and key of the API's listener. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ApiTls {
    keypair: Arc<ReloadableFromFiles<TlsKeypair>>,
}

impl ApiTls {
    /// Reads the files and checks that they belong together.
    pub fn load(cert: &Path, key: &Path) -> anyhow::Result<Self> {
        let own =
            ReloadableFromFiles::new(vec![cert.to_owned(), key.to_owned()], TlsKeypair::load)?;
        Ok(Self {
            keypair: Arc::new(own),
        })
    }

    /// TLS settings of the listener: TLS 1.3 with HTTP/2 or HTTP/1.1. They follow renewed files.
    pub fn server_config(&self) -> anyhow::Result<Arc<ServerConfig>> {
        let mut config = ServerConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(&[&TLS13])?
            .with_no_client_auth()
            .with_cert_resolver(self.keypair.clone());
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        // Stateless session tickets: returning clients save both sides a signature, and the server
        // stores nothing.
        config.ticketer = rustls::crypto::ring::Ticketer::new()?;
        Ok(Arc::new(config))
    }
}

/// TLS settings of an API listener that uses these files.
pub fn https_server_config(cert: &Path, key: &Path) -> anyhow::Result<Arc<ServerConfig>> {
    ApiTls::load(cert, key)?.server_config()
}

/// TLS settings of an API client that only trusts the CA in `ca`. Offers no ALPN, which means
/// HTTP/1.1 unless the caller adds another protocol.
pub fn https_client_config(ca: &Path) -> anyhow::Result<Arc<ClientConfig>> {
    service_client_config(ca, MinTlsVersion::Tls13)
}

/// The oldest version of TLS that an outside service may use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(try_from = "serde_json::Value")]
pub enum MinTlsVersion {
    /// Only with ECDHE, and AES-GCM or ChaCha20-Poly1305.
    Tls12,
    #[default]
    Tls13,
}

/// Operators write it with or without quotes.
impl TryFrom<serde_json::Value> for MinTlsVersion {
    type Error = String;

    fn try_from(value: serde_json::Value) -> Result<Self, String> {
        match value.to_string().trim_matches('"') {
            "1.2" => Ok(Self::Tls12),
            "1.3" => Ok(Self::Tls13),
            _ => Err(format!(
                "the TLS version must be `1.2` or `1.3`, not {value}"
            )),
        }
    }
}

impl MinTlsVersion {
    /// A hint to append to the error of a failed handshake. Old servers often just close the connection, so the error
    /// itself does not show whether the version was the cause.
    pub fn handshake_hint(self, setting: &str) -> String {
        match self {
            Self::Tls12 => String::new(),
            Self::Tls13 => format!("; if the server has no TLS 1.3, set {setting}"),
        }
    }
}

/// Like [`https_client_config`], for an outside service.
pub fn service_client_config(
    ca: &Path,
    min_version: MinTlsVersion,
) -> anyhow::Result<Arc<ClientConfig>> {
    let versions: &[_] = match min_version {
        MinTlsVersion::Tls12 => &[&TLS13, &TLS12],
        MinTlsVersion::Tls13 => &[&TLS13],
    };
    let config = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(versions)?
        .with_root_certificates(files::read_roots(ca)?)
        .with_no_client_auth();
    Ok(Arc::new(config))
}

/// The cryptography of every TLS connection.
#[expect(
    deprecated,
    reason = "it has no post-quantum key exchange, but sealing and QUIC use ring too"
)]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

type SharedRootStore = Arc<RootCertStore>;

#[cfg(test)]
pub(crate) mod tests;
