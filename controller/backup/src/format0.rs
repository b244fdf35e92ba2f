//! The types of the release before 0.1.0, and their conversion, for old backups and for `izar-migration`.

pub(crate) mod convert;
pub mod site;
pub mod trail;
pub mod types;

use anyhow::ensure;
use izar_common::wire::{self, WireMessage};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Wraps any value as a wire frame with the message type `TYPE`.
#[derive(Serialize, Deserialize)]
pub struct TypedFrame<const TYPE: u16, T>(pub T);

impl<const TYPE: u16, T: Serialize + DeserializeOwned> WireMessage for TypedFrame<TYPE, T> {
    const MESSAGE_TYPE: u16 = TYPE;
    /// The limit of rows and of batches, in both formats.
    const MAX_PAYLOAD_BYTES: usize = 8 << 20;
}

/// Decodes bytes that must be exactly one frame.
pub fn decode<const TYPE: u16, T: Serialize + DeserializeOwned>(bytes: &[u8]) -> anyhow::Result<T> {
    let (TypedFrame(value), length) = wire::decode::<TypedFrame<TYPE, T>>(bytes)?;
    ensure!(length == bytes.len(), "other bytes follow the frame");
    Ok(value)
}

pub fn encode<const TYPE: u16>(value: impl Serialize + DeserializeOwned) -> Vec<u8> {
    wire::to_bytes(&TypedFrame::<TYPE, _>(value)).into()
}
