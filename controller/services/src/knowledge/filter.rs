//! Parses the attribute filter of a search, within limits on its size.

use izar_inference::error::Error;
use izar_inference::memory::MemoryReservation;
use izar_inference::offload::offload_if_large;
use izar_search::Filter;
use serde::Deserialize;
use serde_json::Value;

/// The longest filter as JSON: some 3,000 patient numbers.
const MAX_ATTRIBUTE_FILTER_BYTES: usize = 64 << 10;

/// How deeply `and` and `or` may nest. Parsing copies a condition once for each level above it.
const MAX_ATTRIBUTE_FILTER_DEPTH: usize = 16;

/// Memory for each byte of a filter once it is parsed.
const ATTRIBUTE_FILTER_MEMORY_FACTOR: usize = 64;

/// How many times longer a filter takes to parse than other JSON of its size, at least.
const SEARCH_FILTER_PARSE_TIME_FACTOR: usize = 8;

/// Parses a filter, after checking its size.
pub fn parse(json: &str, memory: &mut MemoryReservation) -> Result<Filter, Error> {
    let invalid = |reason: String| Error::invalid("filters", format!("`filters`: {reason:.300}"));
    if json.len() > MAX_ATTRIBUTE_FILTER_BYTES {
        return Err(invalid(format!(
            "it is longer than {MAX_ATTRIBUTE_FILTER_BYTES} bytes"
        )));
    }
    memory.grow(ATTRIBUTE_FILTER_MEMORY_FACTOR * json.len())?;
    offload_if_large(SEARCH_FILTER_PARSE_TIME_FACTOR * json.len(), || {
        let value: Value =
            serde_json::from_str(json).map_err(|error| invalid(error.to_string()))?;
        if depth(&value) > MAX_ATTRIBUTE_FILTER_DEPTH {
            return Err(invalid(format!(
                "it has more than {MAX_ATTRIBUTE_FILTER_DEPTH} levels"
            )));
        }
        Filter::deserialize(value).map_err(|error| invalid(error.to_string()))
    })
}

/// Some clients send `{}` for no condition.
pub fn is_empty(json: &str) -> bool {
    json.chars().filter(|c| !c.is_whitespace()).eq(['{', '}'])
}

fn depth(filter: &Value) -> usize {
    let inner = filter["filters"].as_array().into_iter().flatten();
    1 + inner.map(depth).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(json: &Value) -> Result<Filter, Error> {
        super::parse(
            &json.to_string(),
            &mut izar_inference::memory::large_test_reservation(),
        )
    }

    #[test]
    fn one_byte_or_level_too_many_is_refused() {
        let equal = |bytes| json!({"type": "eq", "key": "k", "value": "v".repeat(bytes)});
        let room = MAX_ATTRIBUTE_FILTER_BYTES - equal(0).to_string().len();
        assert!(read(&equal(room)).is_ok() && read(&equal(room + 1)).is_err());
        let nested = |levels| {
            (1..levels).fold(
                equal(0),
                |inner, _| json!({"type": "or", "filters": [inner]}),
            )
        };
        assert!(
            read(&nested(MAX_ATTRIBUTE_FILTER_DEPTH)).is_ok()
                && read(&nested(MAX_ATTRIBUTE_FILTER_DEPTH + 1)).is_err()
        );
    }

    #[test]
    fn a_condition_without_a_type_is_refused() {
        assert!(read(&json!({"patient": 1})).is_err());
    }
}
