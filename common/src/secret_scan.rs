//! Recognizes the secrets of API keys in any text, so that one typed in the wrong place is refused or
//! redacted.
//!
//! It matches only their format, so it needs no state and also finds the keys of other clusters. A secret without its
//! prefix looks like any random text, and is not found.

use std::borrow::Cow;
use std::ops::Range;

/// The prefix of a bearer key.
pub const BEARER_KEY_PREFIX: &str = "sk-izar-";
/// The prefix of the secret key of a pair.
pub const KEY_PAIR_SECRET_PREFIX: &str = "SK_";

/// The fewest of a bearer key's 40 random characters that count as a secret.
const MIN_DETECTED_BEARER_KEY_CHARS: usize = 12;
/// The same for the secret key of a pair. Its prefix also ends words such as `RISK_`, so it needs more characters.
const MIN_DETECTED_KEY_PAIR_SECRET_CHARS: usize = 36;

const REDACTION_MARKER: &str = "(redacted)";

/// Whether `text` holds a secret, even percent-encoded or with JSON's escapes.
pub fn has_secret(text: &[u8]) -> bool {
    secret_ranges(text).next().is_some()
}

/// Replaces the random part of every secret. Call it before shortening a text.
pub fn redact(text: &str) -> Cow<'_, str> {
    let mut out = String::new();
    let mut copied = 0;
    for secret in secret_ranges(text.as_bytes()) {
        out.push_str(text.get(copied..secret.start).unwrap_or_default());
        out.push_str(REDACTION_MARKER);
        copied = copied.max(secret.end);
    }
    if copied == 0 {
        return Cow::Borrowed(text);
    }
    out.push_str(&text[copied..]);
    Cow::Owned(out)
}

/// The random parts of all secrets. They consist of ASCII only.
fn secret_ranges(text: &[u8]) -> impl Iterator<Item = Range<usize>> {
    (0..text.len())
        .filter(|&at| matches!(text[at], b's' | b'S' | b'%' | b'\\'))
        .filter_map(|at| secret_at(text, at))
}

fn secret_at(text: &[u8], at: usize) -> Option<Range<usize>> {
    let bearer = skip_prefix(text, at, BEARER_KEY_PREFIX);
    let start = bearer.or_else(|| skip_prefix(text, at, KEY_PAIR_SECRET_PREFIX))?;

    let mut end = start;
    let mut count = 0;
    let mut has_lower = false;
    let mut has_upper = false;
    while let Some((byte, next)) = decode_byte(text, end).filter(|(b, _)| b.is_ascii_alphanumeric())
    {
        has_lower |= byte.is_ascii_lowercase();
        has_upper |= byte.is_ascii_uppercase();
        count += 1;
        end = next;
    }
    let is_secret = match bearer {
        Some(_) => count >= MIN_DETECTED_BEARER_KEY_CHARS,
        // Hashes and UUIDs, as in `TASK_9f86…`, have letters of one case.
        None => count >= MIN_DETECTED_KEY_PAIR_SECRET_CHARS && has_lower && has_upper,
    };
    is_secret.then_some(start..end)
}

/// The position after `prefix`, if it stands at `at`.
fn skip_prefix(text: &[u8], at: usize, prefix: &str) -> Option<usize> {
    prefix.bytes().try_fold(at, |at, expected| {
        let (byte, next) = decode_byte(text, at)?;
        (byte == expected).then_some(next)
    })
}

/// The byte that is written at `at`, and the position after it.
fn decode_byte(text: &[u8], at: usize) -> Option<(u8, usize)> {
    let (high, low, length) = match *text.get(at..)? {
        [b'\\', b'u', b'0', b'0', high, low, ..] => (high, low, 6),
        // Encoded twice, as by a client and then a proxy.
        [b'%', b'2', b'5', high, low, ..] => (high, low, 5),
        [b'%', high, low, ..] => (high, low, 3),
        [byte, ..] => return Some((byte, at + 1)),
        [] => return None,
    };
    let digit = |byte: u8| char::from(byte).to_digit(16);
    Some(((digit(high)? * 16 + digit(low)?) as u8, at + length))
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANDOM: &str = "aB3dE6gH9jK2mN5pQ8sT1vW4yZ7bC0eF3hI6kL9n";

    #[test]
    fn a_secret_is_found_however_it_is_encoded() {
        for prefix in [BEARER_KEY_PREFIX, KEY_PAIR_SECRET_PREFIX] {
            let plain = format!("密钥/{prefix}{RANDOM}/吊销");
            assert_eq!(redact(&plain), format!("密钥/{prefix}(redacted)/吊销"));
            for escape in ["%", "%25", "\\u00"] {
                let encode = |text: &str| -> String {
                    text.bytes().map(|b| format!("{escape}{b:02x}")).collect()
                };
                let text = encode(prefix) + &encode(RANDOM);
                assert!(has_secret(text.as_bytes()));
                assert_eq!(redact(&text), encode(prefix) + REDACTION_MARKER);
            }
        }
    }

    #[test]
    fn a_secret_that_was_pasted_twice_is_redacted_twice() {
        let twice = format!("{BEARER_KEY_PREFIX}{RANDOM}").repeat(2);
        assert_eq!(redact(&twice), "sk-izar-(redacted)-izar-(redacted)");
    }

    #[test]
    fn other_texts_stay_as_they_are() {
        let hash = format!("TASK_{}", "9f86d081".repeat(8));
        for text in ["", "%", "s%6", "\\u00é", "sk-izar-…", "RISK_Report", &hash] {
            assert_eq!(redact(text), text);
        }
    }
}
