//! Reads and writes the headers that every dialect shares.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use izar_inference::auth::ApiCaller;
use izar_inference::cacheable::CacheableRequest;
use izar_inference::error::Error;
use izar_inference::omissions::OmittedRequestFields;
use izar_inference::quota::QuotaAccounting;

/// Names what was left out of a request.
pub const OMITTED_REQUEST_PARTS_HEADER: &str = "x-izar-omitted";

/// `hit` or `miss`, in the response to a request that uses the cache.
const CACHE_RESULT_HEADER: HeaderName = HeaderName::from_static("x-izar-cache");

/// The limit, what remains of it, and when it resets: for calls, then for tokens.
pub const QUOTA_HEADERS: [[HeaderName; 3]; 2] = [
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
const MAX_API_KEY_BYTES: usize = 512;

/// Where Anthropic's clients send their key, unless they were given a bearer token.
pub const API_KEY_HEADER: HeaderName = HeaderName::from_static("x-api-key");

/// The key in `Authorization: Bearer`, or else in `x-api-key`.
pub fn api_key(headers: &HeaderMap) -> Result<&str, Error> {
    match (bearer_token(headers), headers.get(API_KEY_HEADER)) {
        (Err(Error::MissingApiKey), Some(key)) if key.len() <= MAX_API_KEY_BYTES => {
            key.to_str().map_err(|_| Error::InvalidApiKey)
        }
        (bearer, _) => bearer,
    }
}

/// The key or token in `Authorization: Bearer`.
pub fn bearer_token(headers: &HeaderMap) -> Result<&str, Error> {
    let value = headers
        .get(header::AUTHORIZATION)
        .ok_or(Error::MissingApiKey)?;
    let text = value.to_str().map_err(|_| Error::InvalidApiKey)?;
    let (scheme, key) = text.split_once(' ').ok_or(Error::MissingApiKey)?;
    let key = key.trim();
    if !scheme.eq_ignore_ascii_case("bearer") || key.is_empty() {
        Err(Error::MissingApiKey)
    } else if key.len() > MAX_API_KEY_BYTES {
        Err(Error::InvalidApiKey)
    } else {
        Ok(key)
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

/// Adds the quotas of calls and of tokens to a response: of each, the one that has the least left.
pub fn write_quotas(quotas: &QuotaAccounting, caller: &ApiCaller, headers: &mut HeaderMap) {
    let today = quotas.today(caller);
    let balances = quotas.balances(caller, today.day);
    for (counts_tokens, header_names) in [false, true].into_iter().zip(QUOTA_HEADERS) {
        let tightest = balances
            .iter()
            .filter(|quota| quota.unit.counts_tokens() == counts_tokens)
            .min_by_key(|quota| (quota.left(), !quota.unit.is_monthly(), quota.limit));
        if let Some(quota) = tightest {
            let reset_in_s = quotas.seconds_until_reset(&today, quota.unit);
            let reset = HeaderValue::try_from(format!("{reset_in_s}s")).expect("it is ASCII");
            let values = [quota.limit.into(), quota.left().into(), reset];
            headers.extend(header_names.into_iter().zip(values));
        }
    }
}

pub fn write_omitted(omissions: &OmittedRequestFields, headers: &mut HeaderMap) {
    let entries = omissions.entries();
    if !entries.is_empty()
        && let Ok(value) = HeaderValue::from_bytes(entries.join(", ").as_bytes())
    {
        headers.insert(HeaderName::from_static(OMITTED_REQUEST_PARTS_HEADER), value);
    }
}

pub fn write_cache_result(cacheable: &CacheableRequest, headers: &mut HeaderMap) {
    headers.insert(
        CACHE_RESULT_HEADER,
        HeaderValue::from_static(cacheable.result_label()),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bearer_token_of_a_sane_length_is_a_key() {
        let too_long = format!("Bearer {}", "x".repeat(MAX_API_KEY_BYTES + 1));
        for (value, expected) in [
            ("Bearer k", Ok("k")),
            ("bearer  k ", Ok("k")),
            (&too_long, Err(Error::InvalidApiKey)),
            ("Basic k", Err(Error::MissingApiKey)),
            ("Bearer ", Err(Error::MissingApiKey)),
            ("k", Err(Error::MissingApiKey)),
        ] {
            let headers = HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())]);
            assert_eq!(bearer_token(&headers), expected, "{value}");
        }
        assert_eq!(bearer_token(&HeaderMap::new()), Err(Error::MissingApiKey));
    }

    #[test]
    fn a_field_that_is_not_ascii_does_not_hide_the_omissions() {
        let mut omissions = OmittedRequestFields::default();
        omissions.add("参数", "unsupported");
        let mut headers = HeaderMap::new();
        write_omitted(&omissions, &mut headers);
        assert_eq!(headers[OMITTED_REQUEST_PARTS_HEADER], "参数=unsupported");
    }
}
