//! Authenticates a signed request. Pure.
//!
//! The headers name the key, so that the body is read within that key's limits. Only then can the
//! signature be verified. The replicated state decides whether the nonce is new.

use std::ops::RangeInclusive;

use axum::http::{HeaderMap, request};
use izar_common::blob;
use izar_common::id::{Hash, KeyId};
use izar_common::seal::MasterKey;
use izar_common::signature::{Canonical, Parts};
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_state::access::keys;
use izar_state::access::nonces::{Nonce, WINDOW_MS};
use izar_state::{Config, Credential, calendar};

const NONCE_CHARACTERS: RangeInclusive<usize> = 16..=64;

/// The four headers of a signed request.
#[derive(Debug)]
pub struct Signature<'a> {
    access_key: &'a str,
    timestamp: &'a str,
    signed_ms: u64,
    nonce: &'a str,
    hmac: Hash,
}

impl<'a> Signature<'a> {
    /// Reads the headers. An error names the one that is missing or malformed.
    pub fn read(headers: &'a HeaderMap) -> Result<Self, Error> {
        let access_key = header(
            headers,
            "X-DS-AccessKey",
            "the access key of a key pair",
            Some,
        )?;
        let (timestamp, signed_ms) = header(
            headers,
            "X-DS-Timestamp",
            "Unix seconds or a time in RFC 3339",
            |text| Some((text, time_ms(text)?)),
        )?;
        let nonce = header(headers, "X-DS-Nonce", "16 to 64 ASCII characters", |text| {
            NONCE_CHARACTERS.contains(&text.len()).then_some(text)
        })?;
        let hmac = header(headers, "X-DS-Signature", "64 hexadecimal digits", |text| {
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
    pub fn key(&self) -> Option<KeyId> {
        keys::id_of(self.access_key)
    }

    /// Checks the timestamp, and returns the caller that the request claims to come from.
    pub fn claimed(&self, config: &Config, now_ms: u64) -> Result<Caller, Error> {
        if self.signed_ms.abs_diff(now_ms) > WINDOW_MS {
            return Err(Error::Skewed { now_ms });
        }
        let id = self.key().ok_or(Error::WrongKey)?;
        let mut caller = Caller::of(&id, config)?;
        if !matches!(caller.key.credential, Credential::Pair { .. }) {
            return Err(Error::WrongKey);
        }
        let digest = blob::hash(format!("{id} {}", self.nonce).as_bytes()).short();
        caller.nonce = Some(Nonce {
            signed_ms: self.signed_ms,
            digest,
        });
        Ok(caller)
    }

    /// Checks that one of the caller's secrets signed this request. Returns its position.
    pub fn verify(
        &self,
        caller: &Caller,
        master_key: &MasterKey,
        head: &request::Parts,
        body: &[u8],
    ) -> Result<usize, Error> {
        let Credential::Pair { secrets } = &caller.key.credential else {
            return Err(Error::WrongKey);
        };
        let canonical = Canonical::new(Parts {
            method: head.method.as_str(),
            path: head.uri.path(),
            query: head.uri.query().unwrap_or_default(),
            timestamp: self.timestamp,
            nonce: self.nonce,
            body,
        });
        for (at, sealed) in secrets.iter().enumerate() {
            let secret = master_key
                .open(self.access_key.as_bytes(), sealed)
                .map_err(|_| Error::wrong_master_key())?;
            if canonical.verify(&secret, &self.hmac) {
                return Ok(at);
            }
        }
        Err(Error::WrongSignature)
    }
}

/// Reads a header that must occur exactly once.
fn header<'a, T>(
    headers: &'a HeaderMap,
    name: &'static str,
    form: &'static str,
    read: impl Fn(&'a str) -> Option<T>,
) -> Result<T, Error> {
    let mut values = headers.get_all(name).iter();
    let only = values.next().filter(|_| values.next().is_none());
    only.and_then(|value| read(value.to_str().ok()?))
        .ok_or(Error::Unsigned { name, form })
}

fn time_ms(text: &str) -> Option<u64> {
    match text.parse::<u64>() {
        Ok(seconds) => seconds.checked_mul(1000),
        Err(_) => calendar::parse_time(text),
    }
}
