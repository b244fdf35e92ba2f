//! Lets `jsonwebtoken` verify signatures with `ring`, so that the controller has only one library for
//! cryptography. Only public-key algorithms are offered.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::signature::{Error, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
use ring::signature::{
    self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};

static JWT_CRYPTO_PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::InvalidAlgorithm.into()),
    verifier_factory: |algorithm, key| Ok(Box::new(RingJwtVerifier(*algorithm, key.clone()))),
    key_utils: KeyUtils::new_unimplemented(),
};

struct RingJwtVerifier(Algorithm, DecodingKey);

enum JwtSignatureScheme {
    Rsa(&'static RsaParameters),
    Ecdsa(&'static dyn VerificationAlgorithm),
}

/// Call this before the first token is checked. Later calls have no effect.
pub fn install() {
    let _ = JWT_CRYPTO_PROVIDER.install_default();
}

pub fn supports(algorithm: Algorithm) -> bool {
    scheme(algorithm).is_some()
}

fn scheme(algorithm: Algorithm) -> Option<JwtSignatureScheme> {
    Some(match algorithm {
        Algorithm::RS256 => JwtSignatureScheme::Rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
        Algorithm::PS256 => JwtSignatureScheme::Rsa(&signature::RSA_PSS_2048_8192_SHA256),
        Algorithm::ES256 => JwtSignatureScheme::Ecdsa(&signature::ECDSA_P256_SHA256_FIXED),
        _ => return None,
    })
}

impl JwtVerifier for RingJwtVerifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl Verifier<Vec<u8>> for RingJwtVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), Error> {
        let verified = match (scheme(self.0), self.1.kind()) {
            (
                Some(JwtSignatureScheme::Rsa(parameters)),
                DecodingKeyKind::RsaModulusExponent { n, e },
            ) => {
                // Some providers put a sign byte before the modulus (RFC 7518, section 6.3.1.1).
                let n = n.strip_prefix(&[0]).unwrap_or(n);
                RsaPublicKeyComponents { n, e }.verify(parameters, message, signature)
            }
            (Some(JwtSignatureScheme::Ecdsa(curve)), DecodingKeyKind::SecretOrDer(point)) => {
                UnparsedPublicKey::new(curve, point).verify(message, signature)
            }
            _ => return Err(Error::new()),
        };
        verified.map_err(|_| Error::new())
    }
}
