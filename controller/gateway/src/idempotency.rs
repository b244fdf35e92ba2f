//! `Idempotency-Key`: a client can safely repeat a request, and gets the same answer.
//!
//! Only keyed hashes are recorded: one of the client's key together with its API key, and one of
//! the request. Pure.

use axum::http::{HeaderMap, HeaderName};
use izar_common::id::ApiKeyId;
use izar_common::seal::HmacPepper;
use izar_inference::error::Error;
use izar_state::turns::IdempotencyHashes;

const IDEMPOTENCY_KEY_HEADER: HeaderName = HeaderName::from_static("idempotency-key");

/// The longest key that is accepted. A UUID has 36 characters.
const MAX_IDEMPOTENCY_KEY_BYTES: usize = 255;

/// Hashes the `Idempotency-Key` header, if there is one. `route` and `body` identify the request.
pub fn read_hashes(
    headers: &HeaderMap,
    pepper: &HmacPepper,
    owner: &ApiKeyId,
    route: &str,
    body: &[u8],
) -> Result<Option<IdempotencyHashes>, Error> {
    let mut values = headers.get_all(IDEMPOTENCY_KEY_HEADER).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    let is_valid = (1..=MAX_IDEMPOTENCY_KEY_BYTES).contains(&value.len())
        && value.as_bytes().iter().all(u8::is_ascii_graphic);
    if !is_valid || values.next().is_some() {
        let message = format!(
            "`Idempotency-Key` must be one value of 1 to {MAX_IDEMPOTENCY_KEY_BYTES} visible ASCII characters"
        );
        return Err(Error::invalid("Idempotency-Key", message));
    }
    Ok(Some(IdempotencyHashes {
        key_hash: pepper.keyed_hash_of(&[
            b"idempotency key",
            owner.as_str().as_bytes(),
            value.as_bytes(),
        ]),
        request: pepper.keyed_hash_of(&[b"idempotent request", route.as_bytes(), body]),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHAT: &str = "/v1/chat/completions";

    fn once(
        key: &str,
        owner: &str,
        route: &str,
        body: &str,
    ) -> Result<Option<IdempotencyHashes>, Error> {
        let value = key.as_bytes().try_into().unwrap();
        let headers = HeaderMap::from_iter([(IDEMPOTENCY_KEY_HEADER, value)]);
        read_hashes(
            &headers,
            &HmacPepper::from_bytes([1; 32]),
            &ApiKeyId::new(owner).unwrap(),
            route,
            body.as_bytes(),
        )
    }

    #[test]
    fn the_name_depends_on_the_api_key_and_the_request_on_its_route_and_body() {
        let first = once("a", "k", CHAT, "{}").unwrap().unwrap();
        assert_eq!(once("a", "k", CHAT, "{}").unwrap(), Some(first));
        for (key, owner) in [("b", "k"), ("a", "l")] {
            let other = once(key, owner, CHAT, "{}").unwrap().unwrap();
            assert!(other.key_hash != first.key_hash && other.request == first.request);
        }
        for (route, body) in [("/v1/completions", "{}"), (CHAT, "{ }")] {
            let other = once("a", "k", route, body).unwrap().unwrap();
            assert!(other.key_hash == first.key_hash && other.request != first.request);
        }
    }

    #[test]
    fn the_header_must_be_a_single_visible_value() {
        assert!(once(&"x".repeat(MAX_IDEMPOTENCY_KEY_BYTES), "k", CHAT, "").is_ok());
        for bad in ["", "a b", "é", &"x".repeat(MAX_IDEMPOTENCY_KEY_BYTES + 1)] {
            let error = once(bad, "k", CHAT, "").unwrap_err();
            assert_eq!(error.field(), Some("Idempotency-Key"), "{bad}");
        }
        let mut headers = HeaderMap::new();
        let none = read_hashes(
            &headers,
            &HmacPepper::from_bytes([1; 32]),
            &ApiKeyId::new("k").unwrap(),
            CHAT,
            b"",
        );
        assert_eq!(none, Ok(None));
        headers.append(IDEMPOTENCY_KEY_HEADER, "a".parse().unwrap());
        headers.append(IDEMPOTENCY_KEY_HEADER, "b".parse().unwrap());
        let two = read_hashes(
            &headers,
            &HmacPepper::from_bytes([1; 32]),
            &ApiKeyId::new("k").unwrap(),
            CHAT,
            b"",
        );
        assert!(two.is_err());
    }
}
