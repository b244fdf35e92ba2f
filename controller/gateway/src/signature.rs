//! Authenticates a signed request. Pure.
//!
//! The headers name the key, so that the body is read within that key's limits. Only then can the
//! signature be verified. The replicated state decides whether the nonce is new.

use std::ops::RangeInclusive;

use axum::http::{HeaderMap, request};
use izar_common::blob;
use izar_common::id::{ApiKeyId, Hash};
use izar_common::seal::MasterKey;
use izar_common::signature::{CanonicalStringToSign, SignedRequestParts};
use izar_inference::auth::ApiCaller;
use izar_inference::error::Error;
use izar_state::access::keys;
use izar_state::access::nonces::{MAX_SIGNATURE_SKEW_MS, RequestNonce};
use izar_state::{ApiKeyCredential, ReplicatedConfig, calendar};

const NONCE_LENGTH_RANGE: RangeInclusive<usize> = 16..=64;

/// The four headers of a signed request.
#[derive(Debug)]
pub struct RequestSignature<'a> {
    access_key: &'a str,
    timestamp: &'a str,
    signed_ms: u64,
    nonce: &'a str,
    hmac: Hash,
}

impl<'a> RequestSignature<'a> {
    /// Reads the headers. An error names the one that is missing or malformed.
    pub fn from_headers(headers: &'a HeaderMap) -> Result<Self, Error> {
        let access_key = read_single_header(
            headers,
            "X-DS-AccessKey",
            "the access key of a key pair",
            Some,
        )?;
        let (timestamp, signed_ms) = read_single_header(
            headers,
            "X-DS-Timestamp",
            "Unix seconds or a time in RFC 3339",
            |text| Some((text, parse_timestamp_ms(text)?)),
        )?;
        let nonce =
            read_single_header(headers, "X-DS-Nonce", "16 to 64 ASCII characters", |text| {
                NONCE_LENGTH_RANGE.contains(&text.len()).then_some(text)
            })?;
        let hmac =
            read_single_header(headers, "X-DS-Signature", "64 hexadecimal digits", |text| {
                text.parse().ok()
            })?;
        Ok(Self {
            access_key,
            timestamp,
            signed_ms,
            nonce,
            hmac,
        })
    }

    /// The key that the request names.
    pub fn key_id(&self) -> Option<ApiKeyId> {
        keys::id_of_access_key(self.access_key)
    }

    /// Checks the timestamp, and returns the caller that the request claims to come from.
    pub fn claimed_caller(
        &self,
        config: &ReplicatedConfig,
        now_ms: u64,
    ) -> Result<ApiCaller, Error> {
        if self.signed_ms.abs_diff(now_ms) > MAX_SIGNATURE_SKEW_MS {
            return Err(Error::ClockSkew { now_ms });
        }
        let id = self.key_id().ok_or(Error::InvalidApiKey)?;
        let mut caller = ApiCaller::from_key_id(&id, config)?;
        if !matches!(caller.key.credential, ApiKeyCredential::Pair { .. }) {
            return Err(Error::InvalidApiKey);
        }
        let digest = blob::hash(format!("{id} {}", self.nonce).as_bytes()).short();
        caller.nonce = Some(RequestNonce {
            signed_ms: self.signed_ms,
            digest,
        });
        Ok(caller)
    }

    /// Checks that one of the caller's secrets signed this request. Returns that secret's index.
    pub fn verify(
        &self,
        caller: &ApiCaller,
        master_key: &MasterKey,
        http_head: &request::Parts,
        body: &[u8],
    ) -> Result<usize, Error> {
        let ApiKeyCredential::Pair { secrets } = &caller.key.credential else {
            return Err(Error::InvalidApiKey);
        };
        let canonical = CanonicalStringToSign::new(SignedRequestParts {
            method: http_head.method.as_str(),
            path: http_head.uri.path(),
            query: http_head.uri.query().unwrap_or_default(),
            timestamp: self.timestamp,
            nonce: self.nonce,
            body,
        });
        for (index, sealed) in secrets.iter().enumerate() {
            let secret = master_key
                .open(self.access_key.as_bytes(), sealed)
                .map_err(|_| Error::wrong_master_key())?;
            if canonical.verify(&secret, &self.hmac) {
                return Ok(index);
            }
        }
        Err(Error::WrongSignature)
    }
}

/// Reads a header that must occur exactly once.
fn read_single_header<'a, T>(
    headers: &'a HeaderMap,
    name: &'static str,
    form: &'static str,
    parse: impl Fn(&'a str) -> Option<T>,
) -> Result<T, Error> {
    let mut values = headers.get_all(name).iter();
    let only_value = values.next().filter(|_| values.next().is_none());
    only_value
        .and_then(|value| parse(value.to_str().ok()?))
        .ok_or(Error::MalformedSignature { name, form })
}

fn parse_timestamp_ms(text: &str) -> Option<u64> {
    match text.parse::<u64>() {
        Ok(seconds) => seconds.checked_mul(1000),
        Err(_) => calendar::parse_time(text),
    }
}
