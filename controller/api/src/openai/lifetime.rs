//! `expires_after`: how long an upload or the output of a batch is kept.

use std::ops::RangeInclusive;

use izar_inference::error::Error;
use serde_json::Value;

/// Up to a hundred years. OpenAI allows 30 days, but records are kept for decades.
const FILE_EXPIRES_AFTER_RANGE_S: RangeInclusive<u64> = 1..=100 * 365 * 86_400;

/// Parses an `expires_after` object into seconds, if the client sent one.
pub fn parse(field: &str, expires_after: Option<Value>) -> Result<Option<u64>, Error> {
    let Some(expires_after) = expires_after.filter(|value| !value.is_null()) else {
        return Ok(None);
    };
    let is_anchored = expires_after["anchor"].is_null() || expires_after["anchor"] == "created_at";
    let seconds = expires_after["seconds"]
        .as_u64()
        .filter(|seconds_value| FILE_EXPIRES_AFTER_RANGE_S.contains(seconds_value));
    if !is_anchored || seconds.is_none() {
        let (min, max) = FILE_EXPIRES_AFTER_RANGE_S.into_inner();
        let message = format!(
            "`{field}` must have the `anchor` created_at, and `seconds` from {min} to {max}"
        );
        return Err(Error::invalid(field, message));
    }
    Ok(seconds)
}
