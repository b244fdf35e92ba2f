//! Values of a request body that clients write in more than one way.
//!
//! They are deserialized by hand, because the errors of an untagged enum would not name the path of
//! the invalid value.

use std::collections::BTreeMap;
use std::fmt;

use schemars::JsonSchema;
use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

/// The value of `logprobs`. Chats send true or false, completions the number of alternatives.
#[derive(Debug, Clone, Copy, JsonSchema)]
#[schemars(untagged)]
pub enum LogprobsParam {
    Enabled(bool),
    Count(i128),
}

impl<'de> Deserialize<'de> for LogprobsParam {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct LogprobsParamVisitor;
        impl Visitor<'_> for LogprobsParamVisitor {
            type Value = LogprobsParam;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("true, false or a whole number")
            }
            fn visit_bool<E: de::Error>(self, is_enabled: bool) -> Result<LogprobsParam, E> {
                Ok(LogprobsParam::Enabled(is_enabled))
            }
            fn visit_i64<E: de::Error>(self, number: i64) -> Result<LogprobsParam, E> {
                Ok(LogprobsParam::Count(number.into()))
            }
            fn visit_u64<E: de::Error>(self, number: u64) -> Result<LogprobsParam, E> {
                Ok(LogprobsParam::Count(number.into()))
            }
            fn visit_f64<E: de::Error>(self, number: f64) -> Result<LogprobsParam, E> {
                exact_integer(number)
                    .map(LogprobsParam::Count)
                    .ok_or_else(|| E::invalid_type(de::Unexpected::Float(number), &self))
            }
        }
        deserializer.deserialize_any(LogprobsParamVisitor)
    }
}

/// A whole number. JSON does not distinguish 24 from 24.0, and some clients write all numbers with
/// a decimal point.
#[derive(Debug, Clone, Copy, JsonSchema)]
pub struct JsonInteger(pub i128);

/// Converts a number without a fraction that fits into 64 bits.
fn exact_integer(number: f64) -> Option<i128> {
    (number.fract() == 0.0 && number.abs() <= u64::MAX as f64).then_some(number as i128)
}

impl<'de> Deserialize<'de> for JsonInteger {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct JsonIntegerVisitor;
        impl Visitor<'_> for JsonIntegerVisitor {
            type Value = JsonInteger;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a whole number")
            }
            fn visit_i64<E: de::Error>(self, number: i64) -> Result<JsonInteger, E> {
                Ok(JsonInteger(number.into()))
            }
            fn visit_u64<E: de::Error>(self, number: u64) -> Result<JsonInteger, E> {
                Ok(JsonInteger(number.into()))
            }
            fn visit_f64<E: de::Error>(self, number: f64) -> Result<JsonInteger, E> {
                exact_integer(number)
                    .map(JsonInteger)
                    .ok_or_else(|| E::invalid_type(de::Unexpected::Float(number), &self))
            }
        }
        deserializer.deserialize_any(JsonIntegerVisitor)
    }
}

/// Biases by token id. An empty array means none, as in llama.cpp.
#[derive(Debug, Default, JsonSchema)]
pub struct LogitBiasParam(pub BTreeMap<String, f64>);

impl<'de> Deserialize<'de> for LogitBiasParam {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct LogitBiasVisitor;
        impl<'de> Visitor<'de> for LogitBiasVisitor {
            type Value = LogitBiasParam;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object of token ids and numbers")
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<LogitBiasParam, A::Error> {
                BTreeMap::deserialize(de::value::MapAccessDeserializer::new(map))
                    .map(LogitBiasParam)
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<LogitBiasParam, A::Error> {
                match seq.next_element::<de::IgnoredAny>()? {
                    None => Ok(LogitBiasParam::default()),
                    Some(_) => Err(de::Error::invalid_type(de::Unexpected::Seq, &self)),
                }
            }
        }
        deserializer.deserialize_any(LogitBiasVisitor)
    }
}

/// One stop string or several.
#[derive(Debug, Default, JsonSchema)]
#[schemars(with = "crate::content::TextOrParts<String>")]
pub struct StopStringsParam(pub Vec<String>);

impl<'de> Deserialize<'de> for StopStringsParam {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct StopStringsVisitor;
        impl<'de> Visitor<'de> for StopStringsVisitor {
            type Value = StopStringsParam;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or an array of strings")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<StopStringsParam, E> {
                Ok(StopStringsParam(vec![text.to_owned()]))
            }
            fn visit_seq<A: SeqAccess<'de>>(
                self,
                mut seq: A,
            ) -> Result<StopStringsParam, A::Error> {
                let mut stops = Vec::new();
                while let Some(text) = seq.next_element()? {
                    stops.push(text);
                }
                Ok(StopStringsParam(stops))
            }
        }
        deserializer.deserialize_any(StopStringsVisitor)
    }
}
