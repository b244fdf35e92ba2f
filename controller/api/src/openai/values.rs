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
pub enum Logprobs {
    Enabled(bool),
    Count(i128),
}

impl<'de> Deserialize<'de> for Logprobs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct YesOrNumber;
        impl Visitor<'_> for YesOrNumber {
            type Value = Logprobs;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("true, false or a whole number")
            }
            fn visit_bool<E: de::Error>(self, wanted: bool) -> Result<Logprobs, E> {
                Ok(Logprobs::Enabled(wanted))
            }
            fn visit_i64<E: de::Error>(self, number: i64) -> Result<Logprobs, E> {
                Ok(Logprobs::Count(number.into()))
            }
            fn visit_u64<E: de::Error>(self, number: u64) -> Result<Logprobs, E> {
                Ok(Logprobs::Count(number.into()))
            }
            fn visit_f64<E: de::Error>(self, number: f64) -> Result<Logprobs, E> {
                whole(number)
                    .map(Logprobs::Count)
                    .ok_or_else(|| E::invalid_type(de::Unexpected::Float(number), &self))
            }
        }
        deserializer.deserialize_any(YesOrNumber)
    }
}

/// A whole number. JSON does not distinguish 24 from 24.0, and some clients write all numbers with
/// a decimal point.
#[derive(Debug, Clone, Copy, JsonSchema)]
pub struct Whole(pub i128);

/// Converts a number without a fraction that fits into 64 bits.
fn whole(number: f64) -> Option<i128> {
    (number.fract() == 0.0 && number.abs() <= u64::MAX as f64).then_some(number as i128)
}

impl<'de> Deserialize<'de> for Whole {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Number;
        impl Visitor<'_> for Number {
            type Value = Whole;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a whole number")
            }
            fn visit_i64<E: de::Error>(self, number: i64) -> Result<Whole, E> {
                Ok(Whole(number.into()))
            }
            fn visit_u64<E: de::Error>(self, number: u64) -> Result<Whole, E> {
                Ok(Whole(number.into()))
            }
            fn visit_f64<E: de::Error>(self, number: f64) -> Result<Whole, E> {
                whole(number)
                    .map(Whole)
                    .ok_or_else(|| E::invalid_type(de::Unexpected::Float(number), &self))
            }
        }
        deserializer.deserialize_any(Number)
    }
}

/// Biases by token id. An empty array means none, as in llama.cpp.
#[derive(Debug, Default, JsonSchema)]
pub struct Biases(pub BTreeMap<String, f64>);

impl<'de> Deserialize<'de> for Biases {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ByToken;
        impl<'de> Visitor<'de> for ByToken {
            type Value = Biases;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object of token ids and numbers")
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Biases, A::Error> {
                BTreeMap::deserialize(de::value::MapAccessDeserializer::new(map)).map(Biases)
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Biases, A::Error> {
                match seq.next_element::<de::IgnoredAny>()? {
                    None => Ok(Biases::default()),
                    Some(_) => Err(de::Error::invalid_type(de::Unexpected::Seq, &self)),
                }
            }
        }
        deserializer.deserialize_any(ByToken)
    }
}

/// One stop string or several.
#[derive(Debug, Default, JsonSchema)]
#[schemars(with = "crate::content::Content<String>")]
pub struct Stop(pub Vec<String>);

impl<'de> Deserialize<'de> for Stop {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Strings;
        impl<'de> Visitor<'de> for Strings {
            type Value = Stop;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or an array of strings")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Stop, E> {
                Ok(Stop(vec![text.to_owned()]))
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Stop, A::Error> {
                let mut all = Vec::new();
                while let Some(text) = seq.next_element()? {
                    all.push(text);
                }
                Ok(Stop(all))
            }
        }
        deserializer.deserialize_any(Strings)
    }
}
