//! Finds the cause of a provider's error. Pure.
//!
//! Its code decides first, then its status, and then its message, which can quote the prompt. Statuses alone
//! mislead: an unpaid account is 400, 402, 403 or 429, depending on the provider.

use std::time::SystemTime;

use hyper::HeaderMap;
use serde_json::Value;

use crate::flavor::ProviderRequestQuirks;
use crate::{Error, body};

/// The wait after a rate limit that names none, and the longest wait that is accepted.
const DEFAULT_RETRY_AFTER_S: u32 = 2;
const MAX_RETRY_AFTER_S: u32 = 3_600;
/// The longest code or request id that is kept.
const MAX_ERROR_IDENTIFIER_BYTES: usize = 80;
/// A word of this length that also stands in the request counts as a quotation.
const MIN_ECHOED_REQUEST_WORD_BYTES: usize = 6;

const REQUEST_ID_HEADERS: [&str; 5] = [
    "x-request-id",
    "x-ds-trace-id",
    "x-siliconcloud-trace-id",
    "apim-request-id",
    "request-id",
];

/// Each cause with its codes, which may continue after a dot, and with phrases of its messages.
#[rustfmt::skip]
const PROVIDER_ERROR_PATTERNS: [(Error, &[&str], &[&str]); 6] = [
    (
        Error::Filtered,
        &["content_filter", "content_policy_violation", "data_inspection_failed", "datainspectionfailed",
          "sensitivecontentdetected", "inputtextsensitivecontentdetected", "inputimagesensitivecontentdetected",
          "outputtextsensitivecontentdetected", "inputtextriskdetection", "responsibleaipolicyviolation", "1301"],
        &["content exists risk", "inappropriate content", "content management policy", "sensitive information",
          "sensitive content", "considered high risk", "敏感内容"],
    ),
    (
        Error::ContextTooLong,
        &["context_length_exceeded", "exceed_context_size_error"],
        &["context length", "context_length", "context size", "context window", "range of input length",
          "model token limit", "maximum model length", "max_seq_len", "max_prompt_tokens", "max message tokens",
          "prompt is too long", "input is too long", "input length", "prompt exceeds", "input token count"],
    ),
    (
        Error::Unpaid,
        &["arrearage", "accountoverdueerror", "operationdenied.serviceoverdue", "insufficient_quota",
          "allocationquota.freetieronly", "exceeded_current_quota_error", "30001"],
        &["insufficient balance", "balance is insufficient", "overdue balance", "in good standing", "余额不足"],
    ),
    (
        Error::WrongKey,
        &["invalid_api_key", "invalidapikey", "authenticationerror", "authentication_error"],
        &["incorrect api key", "invalid api key"],
    ),
    (
        Error::UnknownModel,
        &["model_not_found", "modelnotfound", "modelnotopen", "model.accessdenied", "invalidendpointormodel",
          "invalidendpoint", "deploymentnotfound", "20012"],
        &["model not exist", "model does not exist", "model not found", "no such model", "unknown model",
          "invalid model", "supported api model names"],
    ),
    (
        Error::RateLimited(DEFAULT_RETRY_AFTER_S),
        &["rate_limit_exceeded", "rate_limit_error", "ratelimitexceeded", "throttling", "limit_requests", "429"],
        &["rate limit"],
    ),
];

/// Codes that say no more than their status.
const GENERIC_ERROR_CODES: [&str; 3] = [
    "invalid_request_error",
    "invalid_parameter_error",
    "invalidparameter",
];

/// A provider's error. It is not `Debug`, because it can quote the prompt or the key.
#[derive(Default)]
pub struct ProviderErrorResponse {
    code: Option<String>,
    kind: Option<String>,
    request_id: Option<String>,
    param: String,
    /// In lower case.
    message: String,
}

impl ProviderErrorResponse {
    pub fn parse(body: &[u8]) -> Self {
        let root: Value = serde_json::from_slice(body).unwrap_or_default();
        let error = root.get("error").unwrap_or(&root);
        let text = |value: &Value| match value {
            Value::String(text) => Some(text.clone()),
            Value::Number(number) => Some(number.to_string()),
            _ => None,
        };
        let message =
            text(&error["message"]).unwrap_or_else(|| String::from_utf8_lossy(body).into_owned());
        // Volcengine ends its messages with the id.
        let in_message = message
            .rsplit_once("Request id: ")
            .or(message.rsplit_once("Request ID: "))
            .map(|(_, id)| id.to_owned());
        Self {
            code: text(&error["code"]),
            kind: text(&error["type"]),
            request_id: text(&root["request_id"])
                .or(text(&error["request_id"]))
                .or(in_message),
            param: text(&error["param"]).unwrap_or_default(),
            message: message.to_lowercase(),
        }
    }

    /// Classifies the refusal. `status` is 200 for an error within a stream.
    pub fn classify(
        &self,
        rules: &ProviderRequestQuirks,
        status: u16,
        headers: &HeaderMap,
        now: SystemTime,
    ) -> Error {
        let by_code = || {
            self.code
                .iter()
                .chain(&self.kind)
                .find_map(|code| classify_code(rules, code))
        };
        let by_status = || match status {
            401 => Some(Error::WrongKey),
            402 => Some(Error::Unpaid),
            413 => Some(Error::ContextTooLong),
            451 => Some(Error::Filtered),
            _ => None,
        };
        let by_message = || {
            let says = |phrase: &&str| self.message.contains(phrase);
            let (cause, ..) = PROVIDER_ERROR_PATTERNS
                .into_iter()
                .find(|(.., phrases)| phrases.iter().any(says))?;
            (status != 429 || cause == Error::Unpaid).then_some(cause)
        };
        match by_code()
            .or_else(by_status)
            .or_else(by_message)
            .unwrap_or_else(|| self.classify_unrecognized(status))
        {
            Error::RateLimited(default_s) => {
                Error::RateLimited(retry_after_s(headers, now).unwrap_or(default_s))
            }
            cause => cause,
        }
    }

    /// The code and the request id that the provider's support asks for, as far as they quote none of the
    /// `private_texts`.
    pub fn support_reference(&self, headers: &HeaderMap, private_texts: &[&str]) -> String {
        let code = self
            .code
            .as_deref()
            .or(self.kind.as_deref())
            .filter(|code| {
                let lower = code.to_lowercase();
                let is_known = PROVIDER_ERROR_PATTERNS
                    .iter()
                    .any(|(_, codes, _)| codes.contains(&&*lower));
                is_known
                    || GENERIC_ERROR_CODES.contains(&&*lower)
                    || is_safe_identifier(code, private_texts)
            });
        let in_header = REQUEST_ID_HEADERS
            .iter()
            .find_map(|name| headers.get(*name)?.to_str().ok());
        let id = in_header
            .or(self.request_id.as_deref())
            .filter(|id| is_safe_identifier(id, private_texts));
        match (code, id) {
            (Some(code), Some(id)) => format!(" (its code: {code}, its request id: {id})"),
            (Some(code), None) => format!(" (its code: {code})"),
            (None, Some(id)) => format!(" (its request id: {id})"),
            (None, None) => String::new(),
        }
    }

    fn classify_unrecognized(&self, status: u16) -> Error {
        let words = || {
            self.message
                .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        };
        let has_word = |expected: &str| words().any(|word| word == expected);
        let fields = || body::REFUSABLE_REQUEST_FIELDS.iter().copied();
        let field = fields().find(|field| self.param.starts_with(field));
        let field = field.or_else(|| fields().find(|field| has_word(field)));
        let is_missing = ["exist", "found", "retired", "deprecated"]
            .into_iter()
            .any(has_word);
        match status {
            200 => crate::events::Error::ProviderFailed.into(),
            400 | 422
                if self.param == "model"
                    || (field.is_none() && has_word("model") && is_missing) =>
            {
                Error::UnknownModel
            }
            400 | 422 => Error::Invalid(field),
            403 => Error::WrongKey,
            404 => Error::UnknownModel,
            429 => Error::RateLimited(DEFAULT_RETRY_AFTER_S),
            status => Error::Status(status),
        }
    }
}

fn classify_code(rules: &ProviderRequestQuirks, code: &str) -> Option<Error> {
    if rules.rate_limit_code == Some(code) {
        return Some(Error::RateLimited(DEFAULT_RETRY_AFTER_S));
    }
    let code = code.to_lowercase();
    let matches_code = |known: &&str| code == *known || code.split('.').next() == Some(*known);
    let (cause, ..) = PROVIDER_ERROR_PATTERNS
        .into_iter()
        .find(|(_, codes, _)| codes.iter().any(matches_code))?;
    Some(cause)
}

fn retry_after_s(headers: &HeaderMap, now: SystemTime) -> Option<u32> {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    let number = |name: &str| text(name)?.parse::<f64>().ok();
    let until_date = || {
        let date = httpdate::parse_http_date(text("retry-after")?).ok()?;
        Some(date.duration_since(now).ok()?.as_secs_f64())
    };
    let seconds = number("retry-after").or(number("retry-after-ms").map(|ms| ms / 1e3));
    Some((seconds.or_else(until_date)?.ceil() as u32).clamp(1, MAX_RETRY_AFTER_S))
}

/// Whether a text looks like a code or an id, and quotes nothing.
fn is_safe_identifier(text: &str, private_texts: &[&str]) -> bool {
    let words = || text.split(['-', '_', '.']);
    let mut distinctive_words = words()
        .filter(|word| word.len() >= MIN_ECHOED_REQUEST_WORD_BYTES)
        .chain([text]);
    (1..=MAX_ERROR_IDENTIFIER_BYTES).contains(&text.len())
        && words().all(|word| word.bytes().all(|byte| byte.is_ascii_alphanumeric()))
        && !distinctive_words.any(|word| {
            private_texts
                .iter()
                .any(|private_texts| private_texts.contains(word))
        })
}

#[cfg(test)]
mod tests {
    use izar_config::providers::ProviderFlavor;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_wait_is_read_in_every_form_and_is_limited() {
        for (name, value, expected) in [
            ("retry-after", "45", 45),
            ("retry-after", "Thu, 01 Jan 1970 00:01:00 GMT", 60),
            ("retry-after-ms", "6500", 7),
            ("retry-after", "1e99", MAX_RETRY_AFTER_S),
            ("retry-after", "-3", 1),
            ("retry-after", "soon", DEFAULT_RETRY_AFTER_S),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().unwrap());
            let cause = ProviderErrorResponse::parse(b"").classify(
                &ProviderRequestQuirks::for_flavor(ProviderFlavor::Azure),
                429,
                &headers,
                SystemTime::UNIX_EPOCH,
            );
            assert_eq!(cause, Error::RateLimited(expected), "{value}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn nothing_of_a_request_is_repeated(text in "[a-z0-9]{8,20}|\\PC{8,20}", status in 200..600_u16, cut: prop::sample::Index) {
            let error = json!({"code": format!("Throttling.{text}"), "message": text, "param": text});
            let body = json!({"error": error, "request_id": text}).to_string().into_bytes();
            for body in [&body[..], &body[..cut.index(body.len())]] {
                let (refusal, headers) = (ProviderErrorResponse::parse(body), HeaderMap::new());
                let cause = refusal.classify(&ProviderRequestQuirks::for_flavor(ProviderFlavor::Bailian), status, &headers, SystemTime::UNIX_EPOCH);
                prop_assert!(!cause.to_string().contains(&text));
                prop_assert_eq!(refusal.support_reference(&headers, &[&text]), "");
            }
        }
    }
}
