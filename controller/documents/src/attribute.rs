//! Gives the attributes of documents a canonical form, so that equal attributes have equal hashes. Pure.
//!
//! Clients and controllers must agree on this, and stored tags are made from it.

use izar_common::blob;
use izar_common::id::Hash;
use serde_json::Value;

/// The SHA-256 of `KEY=VALUE`.
pub fn hash(key: &str, value: &Value) -> Hash {
    blob::hash(format!("{key}={}", canonical_text(value)).as_bytes())
}

/// Compares two values as a search filter does: 5 equals 5.0, but not "5".
pub fn is_same(one: &Value, other: &Value) -> bool {
    one.is_string() == other.is_string() && canonical_text(one) == canonical_text(other)
}

/// A string has no quotes, and a number has neither an exponent nor trailing zeros.
fn canonical_text(value: &Value) -> String {
    match (value, value.as_f64().filter(|_| value.is_f64())) {
        (Value::String(text), _) => text.clone(),
        // Also matches -0.0.
        (_, Some(0.0)) => "0".to_owned(),
        // With all digits, like the integer that it equals.
        (_, Some(whole)) if whole.fract() == 0.0 => format!("{whole:.0}"),
        (_, Some(float)) => float.to_string(),
        (other, None) => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_has_one_spelling_and_text_keeps_its_own() {
        for (json, spelled) in [
            ("4711.0", "4711"),
            ("1e3", "1000"),
            ("-0.0", "0"),
            ("-1.50", "-1.5"),
            ("1e-7", "0.0000001"),
            ("110101199003070001", "110101199003070001"),
            ("true", "true"),
            (r#""01.50""#, "01.50"),
        ] {
            assert_eq!(canonical_text(&json.parse().unwrap()), spelled);
        }
        assert!(is_same(&(1_u64 << 60).into(), &2_f64.powi(60).into()));
        assert!(!is_same(&5.into(), &"5".into()));
    }
}
