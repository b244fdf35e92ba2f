//! Reads and writes the headers that every dialect shares.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::omitted::Omitted;
use izar_inference::quota::Quotas;
use izar_inference::reuse::Reuse;
use izar_state::calendar::Today;

/// Names what was left out of a request.
pub const OMITTED: &str = "x-izar-omitted";

/// `hit` or `miss`, in the response to a request that uses the cache.
const CACHE: HeaderName = HeaderName::from_static("x-izar-cache");

/// The limit, what remains of it, and when it resets: for calls, then for tokens.
pub const QUOTAS: [[HeaderName; 3]; 2] = [
    [
        HeaderName::from_static("x-ratelimit-limit-requests"),
        HeaderName::from_static("x-ratelimit-remaining-requests"),
        HeaderName::from_static("x-ratelimit-reset-requests"),
    ],
    [
        HeaderName::from_static("x-ratelimit-limit-tokens"),
        HeaderName::from_static("x-ratelimit-remaining-tokens"),
        HeaderName::from_static("x-ratelimit-reset-tokens"),
    ],
];

/// The longest key that is hashed. Ours have about 50 bytes.
const KEY_BYTES: usize = 512;

/// Where Anthropic's clients send their key, unless they were given a bearer token.
pub const API_KEY: HeaderName = HeaderName::from_static("x-api-key");

/// The key in `Authorization: Bearer`, or else in `x-api-key`.
pub fn key(headers: &HeaderMap) -> Result<&str, Error> {
    match (bearer(headers), headers.get(API_KEY)) {
        (Err(Error::NoKey), Some(key)) if key.len() <= KEY_BYTES => {
            key.to_str().map_err(|_| Error::WrongKey)
        }
        (bearer, _) => bearer,
    }
}

/// The key or token in `Authorization: Bearer`.
pub fn bearer(headers: &HeaderMap) -> Result<&str, Error> {
    let value = headers.get(header::AUTHORIZATION).ok_or(Error::NoKey)?;
    let text = value.to_str().map_err(|_| Error::WrongKey)?;
    let (scheme, key) = text.split_once(' ').ok_or(Error::NoKey)?;
    let key = key.trim();
    match scheme.eq_ignore_ascii_case("bearer") && !key.is_empty() {
        true if key.len() <= KEY_BYTES => Ok(key),
        true => Err(Error::WrongKey),
        false => Err(Error::NoKey),
    }
}

/// Whether a request's headers allow a cached answer.
pub fn allows_cache(headers: &HeaderMap) -> bool {
    let values = headers.get_all(header::CACHE_CONTROL).into_iter();
    let mut directives = values.flat_map(|value| value.to_str().unwrap_or_default().split(','));
    !directives.any(|directive| {
        ["no-store", "no-cache"]
            .iter()
            .any(|word| directive.trim().eq_ignore_ascii_case(word))
    })
}

/// Adds the daily quotas to a response: the key's or the project's, whichever has less left.
pub fn write_quotas(quotas: &Quotas, caller: &Caller, headers: &mut HeaderMap) {
    let (Today { day, .. }, left_s) = quotas.today(caller);
    let spent = quotas.spent(caller, day);
    let policies = caller.policies();
    let calls = [0, 1].map(|i| (policies[i].calls_per_day, spent[i].calls));
    let tokens = [0, 1].map(|i| (policies[i].tokens_per_day, spent[i].tokens()));

    for (quotas, names) in [calls, tokens].into_iter().zip(QUOTAS) {
        let left = |(limit, used): (Option<u64>, u64)| Some((limit?.saturating_sub(used), limit?));
        if let Some((remaining, limit)) = quotas.into_iter().filter_map(left).min() {
            let reset = HeaderValue::try_from(format!("{left_s}s")).expect("it is ASCII");
            headers.extend(
                names
                    .into_iter()
                    .zip([limit.into(), remaining.into(), reset]),
            );
        }
    }
}

pub fn write_omitted(omitted: &Omitted, headers: &mut HeaderMap) {
    let entries = omitted.entries();
    if !entries.is_empty()
        && let Ok(value) = HeaderValue::try_from(entries.join(", "))
    {
        headers.insert(HeaderName::from_static(OMITTED), value);
    }
}

pub fn write_cache(reuse: &Reuse, headers: &mut HeaderMap) {
    headers.insert(CACHE, HeaderValue::from_static(reuse.result()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bearer_token_of_a_sane_length_is_a_key() {
        let too_long = format!("Bearer {}", "x".repeat(KEY_BYTES + 1));
        for (value, expected) in [
            ("Bearer k", Ok("k")),
            ("bearer  k ", Ok("k")),
            (&too_long, Err(Error::WrongKey)),
            ("Basic k", Err(Error::NoKey)),
            ("Bearer ", Err(Error::NoKey)),
            ("k", Err(Error::NoKey)),
        ] {
            let headers = HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())]);
            assert_eq!(bearer(&headers), expected, "{value}");
        }
        assert_eq!(bearer(&HeaderMap::new()), Err(Error::NoKey));
    }
}
