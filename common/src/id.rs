//! Identifiers. Each kind has its own type, so that a tenant cannot be passed where a project is
//! expected.
//!
//! People choose names (`[a-z0-9][a-z0-9._-]*`, at most 63 characters; models may be called
//! `org/Name`, as on Hugging Face). Hashes follow from content, and turn ids are random.

use std::fmt;
use std::str::FromStr;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The longest name of a node, site, tenant or project. DNS labels have the same limit, so names
/// fit anywhere.
pub const MAX_ID_NAME_BYTES: usize = 63;

/// The longest name of a deployment or worker: Hugging Face's limit for a model, plus a worker's
/// number.
pub const MAX_MODEL_NAME_BYTES: usize = 96 + ".1999".len();

/// Why a text is not a valid id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("`{0}` is not a name: use 1 to 63 of a-z 0-9 . _ - and begin with a letter or digit")]
    Name(String),
    #[error(
        "`{0}` is not a model's name: use 1 to {MAX_MODEL_NAME_BYTES} of a-z A-Z 0-9 . _ - and begin with a letter or digit; / \
         stands between parts, as in org/Name"
    )]
    ModelName(String),
    #[error("`{0}` is not a hash: 64 hexadecimal digits are needed")]
    Hash(String),
    #[error("`{0}` is not a turn id: `turn_` and 32 hexadecimal digits are needed")]
    Turn(String),
    #[error("`{0}` is not a context id: `ctx_` and 32 hexadecimal digits are needed")]
    Context(String),
    #[error("`{0}` is not an item id: 32 hexadecimal digits are needed")]
    Item(String),
    #[error("`{0}` is not a numerics id: 16 hexadecimal digits are needed")]
    Numerics(String),
}

fn check_name(text: &str) -> Result<(), Error> {
    let starts_validly = text
        .bytes()
        .next()
        .is_some_and(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    let has_valid_bytes = text
        .bytes()
        .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b"._-".contains(&b));
    if starts_validly && has_valid_bytes && text.len() <= MAX_ID_NAME_BYTES {
        Ok(())
    } else {
        Err(Error::Name(text.to_owned()))
    }
}

/// Checks the name of a model, a deployment or a worker. Each part between slashes is a valid file
/// name and never `..`, so the name is safe as part of a path.
fn check_model_name(text: &str) -> Result<(), Error> {
    let is_valid_part = |part: &str| {
        part.bytes()
            .next()
            .is_some_and(|b| b.is_ascii_alphanumeric())
            && part
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
    };
    if text.len() <= MAX_MODEL_NAME_BYTES && text.split('/').all(is_valid_part) {
        Ok(())
    } else {
        Err(Error::ModelName(text.to_owned()))
    }
}

/// Reads exactly `N` bytes from their hexadecimal digits, in either case.
fn decode_hex<const N: usize>(digits: &str) -> Option<[u8; N]> {
    let bytes = HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()?;
    bytes.try_into().ok()
}

macro_rules! names {
    ($check:ident: $($(#[$doc:meta])* $name:ident;)*) => {$(
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
        #[serde(try_from = "String")]
        #[schemars(description = "")]
        $(#[$doc])*
        pub struct $name(std::sync::Arc<str>);

        impl $name {
            /// Checks a name.
            pub fn new(text: &str) -> Result<Self, Error> {
                $check(text)?;
                Ok(Self(text.into()))
            }
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
        impl FromStr for $name {
            type Err = Error;
            fn from_str(text: &str) -> Result<Self, Error> {
                Self::new(text)
            }
        }
        impl TryFrom<String> for $name {
            type Error = Error;
            fn try_from(text: String) -> Result<Self, Error> {
                Self::new(&text)
            }
        }
        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.0.as_ref().to_owned()
            }
        }
        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }
    )*};
}

names! {
    check_name:
    /// One deployment of Izar: one private CA, one set of sites.
    ClusterId;
    /// A location with its own Raft group.
    SiteId;
    /// A controller or an agent.
    NodeId;
    /// An organisation or department whose data is kept apart.
    TenantId;
    /// A part of a tenant that has keys, scopes and quotas.
    ProjectId;
    /// Names a key without revealing it.
    ApiKeyId;
    /// A legal hold on the audit trail.
    LegalHoldId;
    /// A GPU, by the identity that its driver reports, in lower case: `gpu-8a5b…`. It stays the
    /// same if the GPU moves to another slot.
    GpuId;
}

names! {
    check_model_name:
    /// A model that is served under a name.
    DeploymentId;
    /// One replica of a deployment on an agent, `<deployment>.<number>`.
    WorkerId;
}

/// SHA-256 of some content; identifies files and model revisions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, JsonSchema)]
#[schemars(with = "String", inline, description = "")]
pub struct Hash(pub [u8; 32]);

impl Hash {
    /// SHA-256.
    pub(crate) fn of(bytes: &[u8]) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
        Self(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// The first 64 bits, which are enough to tell some thousand files apart.
    pub fn short(&self) -> u64 {
        u64::from_be_bytes(*self.0.first_chunk().expect("a hash has 32 bytes"))
    }
}

impl fmt::Display for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER.encode_write(&self.0, f)
    }
}
impl fmt::Debug for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
impl FromStr for Hash {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        decode_hex(text)
            .map(Self)
            .ok_or_else(|| Error::Hash(text.to_owned()))
    }
}
impl Serialize for Hash {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            self.0.serialize(serializer)
        }
    }
}
impl<'de> Deserialize<'de> for Hash {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?
                .parse()
                .map_err(serde::de::Error::custom)
        } else {
            <[u8; 32]>::deserialize(deserializer).map(Self)
        }
    }
}

/// A request to a model and its answer. Also the `X-Request-Id` of the API.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, JsonSchema)]
#[schemars(with = "String", inline, description = "")]
pub struct TurnId(pub u128);

impl TurnId {
    /// Makes an id that sorts by time: 48 bits of `now_ms`, 80 random bits.
    pub fn random(now_ms: u64) -> Self {
        Self(u128::from(now_ms) << 80 | rand::random::<u128>() >> 48)
    }
    /// When it was made, Unix milliseconds.
    pub fn ms(self) -> u64 {
        (self.0 >> 80) as u64
    }
    /// A random number that belongs to this turn: 64 of its random bits.
    pub fn seed(self) -> u64 {
        self.0 as u64
    }

    fn from_hex(digits: &str) -> Option<Self> {
        decode_hex(digits).map(u128::from_be_bytes).map(Self)
    }
}
impl fmt::Display for TurnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "turn_{:032x}", self.0)
    }
}
impl fmt::Debug for TurnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
impl FromStr for TurnId {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        text.strip_prefix("turn_")
            .and_then(Self::from_hex)
            .ok_or_else(|| Error::Turn(text.to_owned()))
    }
}
impl Serialize for TurnId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            self.0.serialize(serializer)
        }
    }
}
impl<'de> Deserialize<'de> for TurnId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?
                .parse()
                .map_err(serde::de::Error::custom)
        } else {
            u128::deserialize(deserializer).map(Self)
        }
    }
}

/// A stored conversation. It is named after its first turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ContextId(pub TurnId);

impl fmt::Display for ContextId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ctx_{:032x}", self.0.0)
    }
}

impl FromStr for ContextId {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        text.strip_prefix("ctx_")
            .and_then(TurnId::from_hex)
            .map(Self)
            .ok_or_else(|| Error::Context(text.to_owned()))
    }
}

/// Something that a project stores, such as a file or an adapter. It is made like a turn's id, so that
/// an erasure can name either.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, JsonSchema)]
#[schemars(with = "String", inline, description = "")]
pub struct ItemId(pub TurnId);

impl ItemId {
    pub fn random(now_ms: u64) -> Self {
        Self(TurnId::random(now_ms))
    }
}

impl fmt::Display for ItemId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0.0)
    }
}

impl FromStr for ItemId {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        TurnId::from_hex(text)
            .map(Self)
            .ok_or_else(|| Error::Item(text.to_owned()))
    }
}

impl Serialize for ItemId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            self.0.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for ItemId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?
                .parse()
                .map_err(serde::de::Error::custom)
        } else {
            TurnId::deserialize(deserializer).map(Self)
        }
    }
}

/// Identifies everything that determines a worker's results bit for bit: model revision,
/// quantization, kernels, instruction set. Two workers with the same id compute the same logits for
/// the same tokens.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, JsonSchema)]
#[schemars(with = "String", inline, description = "")]
pub struct NumericsId(pub u64);

impl NumericsId {
    /// Marks an answer that cannot be recomputed exactly: workers with different numerics computed it together, or one
    /// whose results depend on its batches, as with external engines.
    pub const NOT_REPRODUCIBLE: Self = Self(u64::MAX);

    /// Whether a worker with the numerics `next` continues an answer exactly.
    pub fn continues_exactly(previous: Option<Self>, next: Option<Self>) -> bool {
        previous == next && next != Some(Self::NOT_REPRODUCIBLE)
    }

    /// Derives the id from the parts; their order matters.
    pub fn of(parts: &[&str]) -> Self {
        let mut bytes = Vec::new();
        for part in parts {
            bytes.extend_from_slice(&(part.len() as u64).to_be_bytes());
            bytes.extend_from_slice(part.as_bytes());
        }
        let Hash(hash) = Hash::of(&bytes);
        Self(u64::from_be_bytes(
            *hash.first_chunk().expect("a hash has 32 bytes"),
        ))
    }
}
impl fmt::Display for NumericsId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
impl fmt::Debug for NumericsId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
impl FromStr for NumericsId {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        decode_hex(text)
            .map(u64::from_be_bytes)
            .map(Self)
            .ok_or_else(|| Error::Numerics(text.to_owned()))
    }
}
impl Serialize for NumericsId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            self.0.serialize(serializer)
        }
    }
}
impl<'de> Deserialize<'de> for NumericsId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?
                .parse()
                .map_err(serde::de::Error::custom)
        } else {
            u64::deserialize(deserializer).map(Self)
        }
    }
}

/// The role that a certificate grants its holder.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum NodeRole {
    Controller,
    Agent,
}

impl fmt::Display for NodeRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            NodeRole::Controller => "controller",
            NodeRole::Agent => "agent",
        })
    }
}
impl FromStr for NodeRole {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        match text {
            "controller" => Ok(NodeRole::Controller),
            "agent" => Ok(NodeRole::Agent),
            _ => Err(Error::Name(text.to_owned())),
        }
    }
}

/// The identity in a node's certificate: `izar://<cluster>/<site>/<role>/<node>`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeIdentity {
    pub cluster: ClusterId,
    pub site: SiteId,
    pub role: NodeRole,
    pub node: NodeId,
}

impl fmt::Display for NodeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "izar://{}/{}/{}/{}",
            self.cluster, self.site, self.role, self.node
        )
    }
}
impl FromStr for NodeIdentity {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self, Error> {
        let bad = || Error::Name(text.to_owned());
        let mut parts = text.strip_prefix("izar://").ok_or_else(bad)?.split('/');
        let mut next = || parts.next().ok_or_else(bad);
        let identity = Self {
            cluster: next()?.parse()?,
            site: next()?.parse()?,
            role: next()?.parse()?,
            node: next()?.parse()?,
        };
        if parts.next().is_some() {
            Err(bad())
        } else {
            Ok(identity)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked() {
        for good in ["a", "n1", "smollm2-135m", "a.b_c-d", &"x".repeat(63)] {
            assert!(NodeId::new(good).is_ok(), "{good}");
        }
        for bad in ["", "A", "-a", "a/b", "a b", "é", &"x".repeat(64)] {
            assert!(NodeId::new(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn models_may_have_the_names_under_which_they_are_published() {
        for good in [
            "smollm2-135m",
            "deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B",
            "a/b/c.0",
            &"x".repeat(101),
        ] {
            assert!(DeploymentId::new(good).is_ok(), "{good}");
        }
        for bad in [
            "",
            "/a",
            "a/",
            "a//b",
            "a/../b",
            "a/.b",
            "a b",
            "a%2Fb",
            "é/a",
            &"x".repeat(102),
        ] {
            assert!(DeploymentId::new(bad).is_err(), "{bad}");
        }
        assert!(NodeId::new("org/Name").is_err(), "nodes are also hosts");
    }

    #[test]
    fn identities_round_trip_and_invalid_ones_are_refused() {
        let text = "izar://bank/east/agent/a1";
        assert_eq!(text.parse::<NodeIdentity>().unwrap().to_string(), text);
        for bad in [
            "izar://bank/east/agent",
            "izar://bank/east/king/a1",
            "http://a/b/agent/c",
            "izar://a/b/agent/c/d",
        ] {
            assert!(bad.parse::<NodeIdentity>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_numerics_id_depends_on_every_part_and_round_trips() {
        let id = NumericsId::of(&["r", "int4", "avx2"]);
        assert_eq!(id.to_string().parse::<NumericsId>().unwrap(), id);
        for other in [
            &["r", "int4avx2"][..],
            &["r", "avx2", "int4"],
            &["", "r", "int4", "avx2"],
        ] {
            assert_ne!(NumericsId::of(other), id);
        }
        for bad in ["", "12", "+123456789012345", "00000000000000000"] {
            assert!(bad.parse::<NumericsId>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_hash_is_written_in_lower_case_and_read_in_either() {
        let text = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(Hash::of(b"abc").to_string(), text);
        assert_eq!(text.to_uppercase().parse(), Ok(Hash::of(b"abc")));
        for bad in [&text[1..], &text[2..], &text.replace("ba", "+a")] {
            assert!(bad.parse::<Hash>().is_err(), "{bad}");
        }
    }

    #[test]
    fn turn_ids_sort_by_time_and_round_trip() {
        let a = TurnId::random(1);
        let b = TurnId::random(2);
        assert!(a < b && (a.ms(), b.ms()) == (1, 2) && a.seed() != b.seed());
        assert_eq!(a.to_string().parse::<TurnId>().unwrap(), a);
        assert!("turn_12".parse::<TurnId>().is_err());
    }
}
