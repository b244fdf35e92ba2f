//! Verifies a peer's certificate, the same way on both sides: webpki checks chain, dates and
//! signature, then the identity is compared.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError,
    PeerIncompatible, RootCertStore, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::files::{ReloadableFromFiles, TrustedCas};
use super::{ExpectedPeer, crypto_provider, holder_of, revocation};

/// The certificate is genuine, but belongs to another peer than expected. Callers only see its
/// text.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct WrongPeerError(String);

/// Checks peers' certificates against the current CAs and an expected identity.
#[derive(Debug)]
pub(super) struct PeerVerifier {
    trusted_cas: Arc<ReloadableFromFiles<TrustedCas>>,
    expected: ExpectedPeer,
    revocations: Arc<revocation::RevocationStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl PeerVerifier {
    pub(super) fn new(
        trusted_cas: Arc<ReloadableFromFiles<TrustedCas>>,
        expected: ExpectedPeer,
        revocations: Arc<revocation::RevocationStore>,
    ) -> Self {
        Self {
            trusted_cas,
            expected,
            revocations,
            algorithms: crypto_provider().signature_verification_algorithms,
        }
    }

    fn check_identity(&self, cert: &CertificateDer<'_>) -> Result<(), Error> {
        let wrong = |text: String| {
            Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(
                WrongPeerError(text),
            ))))
        };
        let peer = holder_of(cert).map_err(|error| wrong(error.to_string()))?;
        if let Some(text) = self.expected.mismatch(&peer.identity) {
            return Err(wrong(text));
        }
        // A specific error, because TLS sends it to the peer: if somebody forgot to renew a
        // certificate, that node's log says so.
        if self.revocations.is_revoked(&peer) {
            Err(CertificateError::Revoked.into())
        } else {
            Ok(())
        }
    }
}

/// Checks this node's own chain against the CAs, as a peer that it dials would.
pub(super) fn check_own_chain(
    chain: &[CertificateDer<'_>],
    roots: &RootCertStore,
) -> Result<(), Error> {
    let (leaf, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
    check_chain(leaf, intermediates, roots, UnixTime::now())
}

fn check_chain(
    end_entity: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &RootCertStore,
    now: UnixTime,
) -> Result<(), Error> {
    let cert = ParsedCertificate::try_from(end_entity)?;
    let algorithms = crypto_provider().signature_verification_algorithms;
    verify_server_cert_signed_by_trust_anchor(&cert, roots, intermediates, now, algorithms.all)
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        check_chain(
            end_entity,
            intermediates,
            &self.trusted_cas.get().roots,
            now,
        )?;
        self.check_identity(end_entity)?;
        Ok(ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls13RequiredForQuic.into())
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, signed, &self.algorithms)
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for PeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Nodes have only one certificate, so they need no hint which CA is expected; hints also
        // could not follow a renewed CA.
        &[]
    }
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let roots = self.trusted_cas.get().roots.clone();
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, crypto_provider())
            .build()
            .map_err(|error| Error::General(error.to_string()))?;
        let verified = verifier.verify_client_cert(end_entity, intermediates, now)?;
        self.check_identity(end_entity)?;
        Ok(verified)
    }
    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls13RequiredForQuic.into())
    }
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, signed, &self.algorithms)
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
