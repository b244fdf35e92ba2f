//! `expires_after`: how long an upload or the output of a batch is kept.

use std::ops::RangeInclusive;

use izar_common::wire::level;
use izar_inference::error::Error;
use izar_inference::items::Items;
use serde_json::Value;

/// Up to a hundred years. OpenAI allows 30 days, but records are kept for decades.
const SECONDS: RangeInclusive<u64> = 1..=100 * 365 * 86_400;

/// Reads the seconds of such a field, if it is there.
pub fn read(items: &Items, field: &str, given: Option<Value>) -> Result<Option<u64>, Error> {
    let Some(given) = given.filter(|value| !value.is_null()) else {
        return Ok(None);
    };
    let is_anchored = given["anchor"].is_null() || given["anchor"] == "created_at";
    let seconds = given["seconds"].as_u64().filter(|it| SECONDS.contains(it));
    if !is_anchored || seconds.is_none() {
        let (least, most) = SECONDS.into_inner();
        let message = format!(
            "`{field}` must have the `anchor` created_at, and `seconds` from {least} to {most}"
        );
        return Err(Error::invalid(field, message));
    }
    items.check_level(field, level::THIRD)?;
    Ok(seconds)
}
