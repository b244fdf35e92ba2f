//! The end user for whom an application has sent a turn. The state knows only a keyed digest of the name.
//!
//! The record of a turn is a frozen format, so the digest is one of its parameters.

use std::fmt;

use izar_common::id::Hash;
use serde::{Deserialize, Serialize};

pub(super) const END_USER_DIGEST_PREFIX: &str = "user=";

/// The keyed digest of an end user's name, in one project and under one master key. With two more bytes, it is as long
/// as an id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndUserDigest(pub [u8; 14]);

impl EndUserDigest {
    /// Reads its hexadecimal form.
    pub(super) fn parse(digits: &str) -> Option<Self> {
        u128::from_str_radix(digits, 16).ok().map(Self::from_bits)
    }

    /// Adds it to `TurnRequestAuditDetails::parameters`.
    pub fn add_to(self, parameters: &mut String) {
        let space = if parameters.is_empty() { "" } else { " " };
        *parameters += &format!("{space}{END_USER_DIGEST_PREFIX}{self}");
    }

    /// Takes the lower 112 bits.
    pub(crate) fn from_bits(bits: u128) -> Self {
        let [_, _, bytes @ ..] = bits.to_be_bytes();
        Self(bytes)
    }

    pub(crate) fn bits(self) -> u128 {
        let mut bytes = [0; 16];
        bytes[2..].copy_from_slice(&self.0);
        u128::from_be_bytes(bytes)
    }
}

impl From<Hash> for EndUserDigest {
    fn from(hash: Hash) -> Self {
        Self(std::array::from_fn(|at| hash.0[at]))
    }
}

impl fmt::Display for EndUserDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:028x}", self.bits())
    }
}

/// Serializes an optional digest in hexadecimal, as the records of turns have it.
pub(super) mod as_text {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::EndUserDigest;

    pub fn serialize<S: Serializer>(
        user: &Option<EndUserDigest>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        user.map(|user| user.to_string()).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<EndUserDigest>, D::Error> {
        let parse = |digits: String| {
            EndUserDigest::parse(&digits).ok_or_else(|| D::Error::custom("not a user's digest"))
        };
        Option::<String>::deserialize(deserializer)?
            .map(parse)
            .transpose()
    }
}
