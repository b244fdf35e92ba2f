//! Signs the requests of the load generator, each with a new nonce.

use izar_common::clock::wall_ms;
use izar_common::signature::{CanonicalStringToSign, SignedRequestParts};

/// The route of signed chats.
pub const SIGNED_CHAT_ROUTE: &str = "/api/v1/chat/complete";

/// An access key and its secret key.
pub struct HmacAccessKeyPair {
    access_key: String,
    secret_key: String,
}

impl HmacAccessKeyPair {
    /// Reads `ACCESS_KEY:SECRET_KEY`. Returns `None` for a bearer key.
    pub fn parse(key: &str) -> Option<Self> {
        let (access_key, secret_key) = key.split_once(':').filter(|_| key.starts_with("AK_"))?;
        Some(Self {
            access_key: access_key.to_owned(),
            secret_key: secret_key.to_owned(),
        })
    }

    /// Adds the signature to a whole HTTP request.
    pub fn sign(&self, request: &[u8]) -> Vec<u8> {
        let end = request.windows(4).position(|end| end == b"\r\n\r\n");
        let (head, rest) = request.split_at(end.expect("a request has a head"));
        let timestamp = &(wall_ms() / 1000).to_string();
        let nonce = &format!("{:032x}", rand::random::<u128>());
        let canonical = CanonicalStringToSign::new(SignedRequestParts {
            method: "POST",
            path: SIGNED_CHAT_ROUTE,
            query: "",
            timestamp,
            nonce,
            body: &rest[4..],
        });
        let headers = format!(
            "\r\nx-ds-accesskey: {}\r\nx-ds-timestamp: {timestamp}\r\nx-ds-nonce: {nonce}\r\nx-ds-signature: {}",
            self.access_key,
            canonical.sign(self.secret_key.as_bytes())
        );
        [head, headers.as_bytes(), rest].concat()
    }
}
