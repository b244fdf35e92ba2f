//! Lets a struct inside a frame gain optional fields: it is encoded as a CBOR map with named fields.
//!
//! A field that is `None` is left out. So a new `Option` changes no stored byte, digest or audit
//! record until it is set. A field that the reader does not know is an error, because the reader
//! would drop it when it writes the value again. Set a new field only where its level allows.

use std::borrow::Cow;
use std::ops::Deref;

use ciborium::Value;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::{DeserializeOwned, Error as _};
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::peer::raw_bytes;

/// Wraps a struct with named fields, so that it can gain optional ones. Never rename, reorder or remove a field.
///
/// A nested struct that may grow needs an `Extensible` of its own. In JSON the wrapper is invisible, and fields that are
/// `None` are left out there too.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Extensible<T>(pub T);

impl<T> Deref for Extensible<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: JsonSchema> JsonSchema for Extensible<T> {
    fn schema_name() -> Cow<'static, str> {
        T::schema_name()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        generator.subschema_for::<T>()
    }
}

impl<T: Serialize> Serialize for Extensible<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !serializer.is_human_readable() {
            return raw_bytes::serialize(&encode(&self.0).map_err(S::Error::custom)?, serializer);
        }
        let mut json = serde_json::to_value(&self.0).map_err(S::Error::custom)?;
        if let Some(fields) = json.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
        }
        json.serialize(serializer)
    }
}

impl<'de, T: Serialize + DeserializeOwned> Deserialize<'de> for Extensible<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return T::deserialize(deserializer).map(Self);
        }
        let bytes = raw_bytes::deserialize(deserializer)?;
        decode(&bytes).map(Self).map_err(D::Error::custom)
    }
}

fn encode(value: &impl Serialize) -> anyhow::Result<Vec<u8>> {
    let Value::Map(mut fields) = Value::serialized(value)? else {
        anyhow::bail!("only a struct with named fields can be tagged");
    };
    fields.retain(|(_, value)| !value.is_null());

    let mut bytes = Vec::new();
    ciborium::into_writer(&Value::Map(fields), &mut bytes)?;
    Ok(bytes)
}

fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> anyhow::Result<T> {
    let value = ciborium::from_reader(bytes)?;
    // Serde skips unknown fields. Encoding again finds them at any depth, and trailing bytes too.
    anyhow::ensure!(
        encode(&value)? == bytes,
        "it has fields that this version does not know; install the version that wrote it"
    );
    Ok(value)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::id::{Hash, TurnId};
    use crate::wire::{self, WireMessage};

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Old {
        ids: (Hash, TurnId),
        limits: BTreeMap<String, Option<i64>>,
    }

    /// `Old` in a later version.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct New {
        ids: (Hash, TurnId),
        limits: BTreeMap<String, Option<i64>>,
        added: Option<Extensible<Old>>,
    }

    /// In a list, bincode alone would read a new field from the next element.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct List<T>(Vec<T>);

    impl<T: Serialize + DeserializeOwned> WireMessage for List<T> {
        const MESSAGE_TYPE: u16 = 0xfff1;
        const MAX_PAYLOAD_BYTES: usize = 1 << 20;
    }

    fn old() -> impl Strategy<Value = Extensible<Old>> {
        let limits = prop::collection::btree_map(".{0,8}", any::<Option<i64>>(), 0..4);
        (any::<[u8; 32]>(), any::<u128>(), limits).prop_map(|(hash, turn, limits)| {
            let ids = (Hash(hash), TurnId(turn));
            Extensible(Old { ids, limits })
        })
    }

    fn upgraded(old: &Old, added: Option<Extensible<Old>>) -> Extensible<New> {
        let Old { ids, limits } = old.clone();
        Extensible(New { ids, limits, added })
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(2), ..ProptestConfig::default() })]

        #[test]
        fn an_unset_new_field_changes_neither_bytes_nor_json(all in prop::collection::vec(old(), 0..4)) {
            let new = List(all.iter().map(|old| upgraded(old, None)).collect());
            let old = List(all);
            let bytes = wire::to_bytes(&old);

            prop_assert_eq!(&bytes, &wire::to_bytes(&new));
            prop_assert_eq!(serde_json::to_string(&old)?, serde_json::to_string(&new)?);
            prop_assert_eq!(wire::decode::<List<Extensible<Old>>>(&bytes)?.0, old);
            prop_assert_eq!(wire::decode::<List<Extensible<New>>>(&bytes)?.0, new);
        }

        #[test]
        fn an_older_reader_refuses_a_new_field_that_is_set(value in old(), added in old()) {
            let new = List(vec![upgraded(&value, Some(added))]);
            let bytes = wire::to_bytes(&new);

            let error = wire::decode::<List<Extensible<Old>>>(&bytes).unwrap_err();
            prop_assert!(error.to_string().contains("this version does not know"), "{}", error);
            prop_assert_eq!(wire::decode::<List<Extensible<New>>>(&bytes)?.0, new);
        }

        #[test]
        fn changed_bytes_never_read_as_the_original(value in old(), at: prop::sample::Index, flip in 1..=255_u8) {
            let mut bytes = encode(&value.0).unwrap();
            let at = at.index(bytes.len());
            prop_assert!(decode::<Old>(&bytes[..at]).is_err());
            prop_assert!(decode::<Old>(&[&bytes[..], &[flip]].concat()).is_err());

            bytes[at] ^= flip;
            prop_assert_ne!(decode::<Old>(&bytes).ok(), Some(value.0));
        }
    }
}
