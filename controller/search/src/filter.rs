//! Conditions on the attributes of documents, such as a patient's number.
//!
//! A segment keeps the values of each attribute in order, so a comparison is two binary searches.

use std::cmp::Ordering::{self, Equal, Greater, Less};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use fixedbitset::FixedBitSet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// A missing attribute, or one of another type, satisfies only `ne` and `nin`.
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

/// For each attribute key, its values with the numbers of their documents.
#[derive(Default, Serialize, Deserialize)]
pub struct AttributeIndex(BTreeMap<String, Vec<(AttributeValue, usize)>>);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum AttributeValue {
    Bool(bool),
    /// The bits of the nearest float, in the order of its value, and what an integer has beyond that. Long patient
    /// numbers would be equal as floats.
    Number(i64, i16),
    Text(Box<str>),
}

impl AttributeIndex {
    pub fn add(&mut self, document: usize, attributes: &Map<String, Value>) {
        for (key, value) in attributes {
            self.push(
                key,
                AttributeValue::from_json(value).map(|value| (value, document)),
            );
        }
    }

    /// Adds the documents of another segment that have a new number.
    pub fn merge(&mut self, other: &Self, new_numbers: &[Option<usize>]) {
        for (key, values) in &other.0 {
            for (value, document) in values {
                self.push(
                    key,
                    new_numbers[*document].map(|number| (value.clone(), number)),
                );
            }
        }
    }

    pub fn sort(&mut self) {
        self.0.values_mut().for_each(|values| values.sort());
    }

    /// The documents, out of `count`, that satisfy a filter. The values must be sorted.
    pub fn matching_documents(&self, filter: &Filter, count: usize) -> FixedBitSet {
        let as_slice = std::slice::from_ref;
        let (key, values, orderings) = match filter {
            Filter::Eq { key, value } | Filter::Ne { key, value } => {
                (key, as_slice(value), Equal..=Equal)
            }
            Filter::In { key, value } | Filter::Nin { key, value } => {
                (key, &value[..], Equal..=Equal)
            }
            Filter::Gt { key, value } => (key, as_slice(value), Greater..=Greater),
            Filter::Gte { key, value } => (key, as_slice(value), Equal..=Greater),
            Filter::Lt { key, value } => (key, as_slice(value), Less..=Less),
            Filter::Lte { key, value } => (key, as_slice(value), Less..=Equal),
            Filter::And { filters } => return self.matching_compound(filters, count, true),
            Filter::Or { filters } => return self.matching_compound(filters, count, false),
        };
        let is_negated = matches!(filter, Filter::Ne { .. } | Filter::Nin { .. });
        let mut allowed = uniform_bitset(count, is_negated);
        for value in values.iter().filter_map(AttributeValue::from_json) {
            for (other, document) in self.values_in_range(key, &value, &orderings) {
                if std::mem::discriminant(other) == std::mem::discriminant(&value) {
                    allowed.set(*document, !is_negated);
                }
            }
        }
        allowed
    }

    fn matching_compound(&self, filters: &[Filter], count: usize, needs_all: bool) -> FixedBitSet {
        let mut allowed = uniform_bitset(count, needs_all);
        for filter in filters {
            if needs_all {
                allowed &= self.matching_documents(filter, count);
            } else {
                allowed |= self.matching_documents(filter, count);
            }
        }
        allowed
    }

    fn values_in_range(
        &self,
        key: &str,
        value: &AttributeValue,
        orderings: &RangeInclusive<Ordering>,
    ) -> &[(AttributeValue, usize)] {
        let values = self.0.get(key).map_or(&[][..], Vec::as_slice);
        let start = values.partition_point(|(other, _)| other.cmp(value) < *orderings.start());
        let end = values.partition_point(|(other, _)| other.cmp(value) <= *orderings.end());
        &values[start..end]
    }

    /// Without a value, not even the key is kept: it may be that of a removed document.
    fn push(&mut self, key: &str, entry: Option<(AttributeValue, usize)>) {
        if let Some(entry) = entry {
            self.0.entry(key.to_owned()).or_default().push(entry);
        }
    }
}

impl AttributeValue {
    fn from_json(value: &Value) -> Option<Self> {
        match value {
            Value::Bool(value) => Some(Self::Bool(*value)),
            Value::String(text) => Some(Self::Text(text.as_str().into())),
            Value::Number(number) => {
                let float = number.as_f64()?;
                let magnitude = float.abs().to_bits().cast_signed();
                let bits = if float < 0.0 { -magnitude } else { magnitude };
                let rest = number
                    .as_i128()
                    .map_or(0, |integer| integer - float as i128);
                Some(Self::Number(bits, rest as i16))
            }
            _ => None,
        }
    }
}

/// All of `count` documents, or none.
pub fn uniform_bitset(count: usize, has_all: bool) -> FixedBitSet {
    let mut set = FixedBitSet::with_capacity(count);
    set.set_range(.., has_all);
    set
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_compare_exactly_and_only_with_their_own_type() {
        let patient = 110_101_199_003_070_001_u64;
        let values = json!([
            -2.5,
            -0.0,
            2024,
            patient,
            patient + 1,
            "2024",
            "b",
            true,
            null
        ]);
        let mut attributes = AttributeIndex::default();
        for (document, value) in values.as_array().unwrap().iter().enumerate() {
            attributes.add(document, json!({"k": value}).as_object().unwrap());
        }
        attributes.sort();

        let is = |kind: &str, value: Value| json!({"type": kind, "key": "k", "value": value});
        let both = [is("gt", json!(-1)), is("lte", json!(2024))];
        for (filter, expected) in [
            (is("eq", json!(2024.0)), "..x......"),
            (is("eq", json!(patient)), "...x....."),
            (is("eq", json!(null)), "........."),
            (is("ne", json!(0)), "x.xxxxxxx"),
            (is("lt", json!(-2)), "x........"),
            (is("lt", json!("b")), ".....x..."),
            (is("gt", json!(patient)), "....x...."),
            (is("gte", json!(true)), ".......x."),
            (is("in", json!(["b", 0])), ".x....x.."),
            (is("nin", json!(["b", 0])), "x.xxxx.xx"),
            (json!({"type": "and", "filters": both}), ".xx......"),
            (json!({"type": "or", "filters": both}), "xxxxx...."),
            (
                json!({"type": "gte", "key": "bed", "value": 0}),
                ".........",
            ),
        ] {
            let allowed = attributes.matching_documents(&Filter::deserialize(&filter).unwrap(), 9);
            let expected: Vec<_> = expected.match_indices('x').map(|(at, _)| at).collect();
            assert_eq!(Vec::from_iter(allowed.ones()), expected, "{filter}");
        }
    }
}
