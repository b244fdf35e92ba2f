//! Conditions on the attributes of documents, such as a patient's number.

use std::cmp::Ordering;

use izar_inference::aside::at_length;
use izar_inference::error::Error;
use izar_inference::memory::Charge;
use serde::Deserialize;
use serde_json::{Map, Value};

/// The longest filter as JSON: some 3,000 numbers of patients. Every document is compared with all of it.
const FILTER_BYTES: usize = 64 << 10;

/// How deeply `and` and `or` may nest. Reading copies a condition once for each level above it.
const DEPTH_LIMIT: usize = 16;

/// Memory for each byte of a filter once it is parsed.
const PARSED_BYTES: usize = 64;

/// How many times longer a filter takes to parse than other JSON of its size, at least.
const PARSING_COST: usize = 8;

#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase", deny_unknown_fields)]
pub enum Filter {
    Eq { key: String, value: Value },
    Ne { key: String, value: Value },
    Gt { key: String, value: Value },
    Gte { key: String, value: Value },
    Lt { key: String, value: Value },
    Lte { key: String, value: Value },
    In { key: String, value: Vec<Value> },
    Nin { key: String, value: Vec<Value> },
    And { filters: Vec<Filter> },
    Or { filters: Vec<Filter> },
}

impl Filter {
    /// Checks the size of a filter before it parses any of it.
    pub fn read(json: &str, memory: &mut Charge) -> Result<Self, Error> {
        let invalid =
            |reason: String| Error::invalid("filters", format!("`filters`: {reason:.300}"));
        if json.len() > FILTER_BYTES {
            return Err(invalid(format!("it is longer than {FILTER_BYTES} bytes")));
        }
        memory.grow(PARSED_BYTES * json.len())?;
        at_length(PARSING_COST * json.len(), || {
            let value: Value =
                serde_json::from_str(json).map_err(|error| invalid(error.to_string()))?;
            if depth(&value) > DEPTH_LIMIT {
                return Err(invalid(format!("it has more than {DEPTH_LIMIT} levels")));
            }
            Self::deserialize(value).map_err(|error| invalid(error.to_string()))
        })
    }

    /// A missing attribute, or one of another type, satisfies only `ne` and `nin`.
    pub fn allows(&self, attributes: &Map<String, Value>) -> bool {
        let is = |key: &str, value: &Value, wanted: fn(Ordering) -> bool| {
            let order = match (attributes.get(key), value) {
                (Some(Value::Number(a)), Value::Number(b)) => match (a.as_i128(), b.as_i128()) {
                    // Long numbers of patients would be equal as floats.
                    (Some(a), Some(b)) => Some(a.cmp(&b)),
                    _ => a.as_f64().partial_cmp(&b.as_f64()),
                },
                (Some(Value::String(a)), Value::String(b)) => Some(a.cmp(b)),
                (Some(Value::Bool(a)), Value::Bool(b)) => Some(a.cmp(b)),
                _ => None,
            };
            order.is_some_and(wanted)
        };
        match self {
            Self::Eq { key, value } => is(key, value, Ordering::is_eq),
            Self::Ne { key, value } => !is(key, value, Ordering::is_eq),
            Self::Gt { key, value } => is(key, value, Ordering::is_gt),
            Self::Gte { key, value } => is(key, value, Ordering::is_ge),
            Self::Lt { key, value } => is(key, value, Ordering::is_lt),
            Self::Lte { key, value } => is(key, value, Ordering::is_le),
            Self::In { key, value } => value.iter().any(|one| is(key, one, Ordering::is_eq)),
            Self::Nin { key, value } => !value.iter().any(|one| is(key, one, Ordering::is_eq)),
            Self::And { filters } => filters.iter().all(|filter| filter.allows(attributes)),
            Self::Or { filters } => filters.iter().any(|filter| filter.allows(attributes)),
        }
    }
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
        Filter::read(&json.to_string(), &mut izar_inference::memory::plenty())
    }

    #[test]
    fn one_byte_or_level_too_many_is_refused() {
        let equal = |bytes| json!({"type": "eq", "key": "k", "value": "v".repeat(bytes)});
        let room = FILTER_BYTES - equal(0).to_string().len();
        assert!(read(&equal(room)).is_ok() && read(&equal(room + 1)).is_err());
        let nested = |levels| {
            (1..levels).fold(
                equal(0),
                |inner, _| json!({"type": "or", "filters": [inner]}),
            )
        };
        assert!(read(&nested(DEPTH_LIMIT)).is_ok() && read(&nested(DEPTH_LIMIT + 1)).is_err());
    }

    #[test]
    fn a_filter_matches_exactly_or_is_refused() {
        let attributes = json!({"patient": 110_101_199_003_070_001_u64, "year": 2024, "ward": "b"});
        let allows = |kind: &str, key: &str, value: Value| {
            let filter = read(&json!({"type": kind, "key": key, "value": value}));
            filter.unwrap().allows(attributes.as_object().unwrap())
        };
        assert!(allows("eq", "year", json!(2024.0)) && allows("in", "ward", json!(["a", "b"])));
        assert!(!allows("eq", "patient", json!(110_101_199_003_070_002_u64)));
        assert!(!allows("lt", "year", json!("2030")) && !allows("gte", "bed", json!(0)));
        assert!(read(&json!({"patient": 1})).is_err());
    }
}
