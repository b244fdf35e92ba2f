//! The encrypted copy of a streamed request. Agents keep it together with the answer, so that
//! another controller can continue the stream even if the client does not send the request again.
//!
//! A sealed request contains the body as the client sent it, and is handled like a repeated request. It is bound to the
//! turn and the API key: for another key, it looks as if no agent had kept the request. Pure, except for the random
//! number that encryption needs.

use bytes::Bytes;
use izar_common::chat::MAX_SEALED_REQUEST_BYTES;
use izar_common::id::{ApiKeyId, TurnId};
use izar_common::seal::MasterKey;

/// How much longer encryption makes the content, at most.
const MAX_SEAL_OVERHEAD_BYTES: usize = 64;

/// The decrypted content of a sealed request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnsealedRequest {
    /// The route identifies the request's dialect.
    Request { route: String, body: Bytes },
    /// The request was too long to be kept.
    TooLong,
}

/// Seals a request: the length of its route, the route, the body. A request that is too long is replaced by empty
/// content, so that its client learns the reason.
pub fn seal(key: &MasterKey, turn: TurnId, owner: &ApiKeyId, route: &str, body: &[u8]) -> Vec<u8> {
    let route_len = u8::try_from(route.len()).expect("routes are short constants");
    let content_len = 1 + route.len() + body.len();
    if content_len + MAX_SEAL_OVERHEAD_BYTES > MAX_SEALED_REQUEST_BYTES {
        return key.seal(&associated_data(turn, owner), &[]);
    }
    let content = [&[route_len], route.as_bytes(), body].concat();
    key.seal(&associated_data(turn, owner), &content)
}

/// Opens a sealed request. Returns `None` if it belongs to another turn or key, or is damaged.
pub fn open(
    key: &MasterKey,
    turn: TurnId,
    owner: &ApiKeyId,
    sealed: &[u8],
) -> Option<UnsealedRequest> {
    let content = Bytes::from(key.open(&associated_data(turn, owner), sealed).ok()?);
    let Some(route_len) = content.first() else {
        return Some(UnsealedRequest::TooLong);
    };
    let route_end = 1 + usize::from(*route_len);
    let route = std::str::from_utf8(content.get(1..route_end)?)
        .ok()?
        .to_owned();
    let body = content.slice(route_end..);
    Some(UnsealedRequest::Request { route, body })
}

fn associated_data(turn: TurnId, owner: &ApiKeyId) -> Vec<u8> {
    [
        b"stream",
        turn.0.to_be_bytes().as_slice(),
        owner.as_str().as_bytes(),
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUTE: &str = "/v1/completions";

    #[test]
    fn a_capsule_opens_for_its_turn_and_key_alone() {
        let key = MasterKey::from_bytes([1; 32]);
        let owner = ApiKeyId::new("k").unwrap();
        let sealed = seal(&key, TurnId(1), &owner, ROUTE, b"{}");
        assert_eq!(
            open(&key, TurnId(1), &owner, &sealed),
            Some(UnsealedRequest::Request {
                route: ROUTE.into(),
                body: Bytes::from_static(b"{}")
            })
        );
        assert_eq!(open(&key, TurnId(2), &owner, &sealed), None);
        assert_eq!(
            open(&key, TurnId(1), &ApiKeyId::new("l").unwrap(), &sealed),
            None
        );
        assert_eq!(
            open(&MasterKey::from_bytes([2; 32]), TurnId(1), &owner, &sealed),
            None
        );
        assert_eq!(
            open(&key, TurnId(1), &owner, &sealed[..sealed.len() - 1]),
            None
        );
    }

    #[test]
    fn a_request_that_is_too_long_leaves_a_mark() {
        let key = MasterKey::from_bytes([1; 32]);
        let owner = ApiKeyId::new("k").unwrap();
        let long = |bytes: usize| {
            let sealed = seal(&key, TurnId(1), &owner, ROUTE, &vec![b'x'; bytes]);
            assert!(sealed.len() <= MAX_SEALED_REQUEST_BYTES);
            open(&key, TurnId(1), &owner, &sealed).unwrap() == UnsealedRequest::TooLong
        };
        assert!(
            long(MAX_SEALED_REQUEST_BYTES)
                && long(MAX_SEALED_REQUEST_BYTES - MAX_SEAL_OVERHEAD_BYTES - ROUTE.len())
                && !long(MAX_SEALED_REQUEST_BYTES - MAX_SEAL_OVERHEAD_BYTES - ROUTE.len() - 1)
        );
    }
}
