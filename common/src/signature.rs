//! The signature of a request to the signed API: HMAC-SHA256 of its canonical string.
//!
//! `docs/signed-api.md` defines the string for authors of clients. Whether a timestamp is recent and
//! a nonce is new is not decided here.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use ring::hmac;

use crate::blob;
use crate::id::Hash;

/// Everything except the unreserved characters of RFC 3986.
const PERCENT_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// The parts of a request that its signature covers, as the client sent them.
#[derive(Debug, Clone, Copy)]
pub struct SignedRequestParts<'a> {
    pub method: &'a str,
    pub path: &'a str,
    /// Without the `?`.
    pub query: &'a str,
    pub timestamp: &'a str,
    pub nonce: &'a str,
    pub body: &'a [u8],
}

/// The text that is signed.
#[derive(Debug)]
pub struct CanonicalStringToSign(String);

impl CanonicalStringToSign {
    /// Joins the parts, one on each line.
    pub fn new(parts: SignedRequestParts<'_>) -> Self {
        let query = canonical_query(parts.query);
        let digest = blob::hash(parts.body).to_string();
        Self(
            [
                parts.method,
                parts.path,
                &query,
                parts.timestamp,
                parts.nonce,
                &digest,
            ]
            .join("\n"),
        )
    }

    /// Signs it with a secret key, including its prefix `SK_`.
    pub fn sign(&self, secret: &[u8]) -> Hash {
        hmac_sha256(secret, self.0.as_bytes())
    }

    /// Checks a signature in constant time.
    pub fn verify(&self, secret: &[u8], signature: &Hash) -> bool {
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
        hmac::verify(&key, self.0.as_bytes(), &signature.0).is_ok()
    }
}

/// Signs a message with a key of any length.
pub fn hmac_sha256(key: &[u8], message: &[u8]) -> Hash {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message);
    Hash(tag.as_ref().try_into().expect("HMAC-SHA256 has 32 bytes"))
}

/// Encodes all names and values in the same way, and sorts them. As in forms, `+` is a space.
fn canonical_query(query: &str) -> String {
    let recode = |text: &str| {
        let bytes: Vec<u8> = percent_decode_str(&text.replace('+', " ")).collect();
        percent_encode(&bytes, PERCENT_ENCODE_SET).to_string()
    };
    let mut pairs = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        pairs.push([recode(name), recode(value)]);
    }
    pairs.sort_unstable();
    let pairs: Vec<_> = pairs.iter().map(|pair| pair.join("=")).collect();
    pairs.join("&")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_match_the_published_vectors() {
        let vectors = include_str!("../../tests/golden/signatures.json");
        for vector in serde_json::from_str::<Vec<serde_json::Value>>(vectors).unwrap() {
            let text = |name: &str| vector[name].as_str().unwrap();
            let canonical = CanonicalStringToSign::new(SignedRequestParts {
                method: text("method"),
                path: text("path"),
                query: text("query"),
                timestamp: text("timestamp"),
                nonce: text("nonce"),
                body: text("body").as_bytes(),
            });
            let secret = text("secret").as_bytes();
            let signature = text("signature").parse().unwrap();
            assert_eq!(canonical.0, text("canonical"));
            assert_eq!(canonical.sign(secret), signature);
            assert!(canonical.verify(secret, &signature));
            assert!(!canonical.verify(b"SK_other", &signature));
        }
    }
}
