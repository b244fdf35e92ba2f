//! Opens what the release before 0.1.0 stored ("format 0"): backups and data directories.
//!
//! That release also wrote `"format": 1`, so only the content tells the two apart: all its rows have one
//! frame type, which no later row has.
//!
//! A backup is converted while it is read (`backup`). A data directory first becomes a backup (`export`),
//! which then replaces it (`install`). The logs of stopped members may end differently, so all members
//! install the same export, and begin a new life of the cluster as after a restore.
//!
//! The result depends only on the input and the master key, never on a clock or on the member.

pub mod backup;
mod directory;
mod export;
mod install;
mod provisional;
mod replay;
mod site;
#[cfg(test)]
mod tests;
mod trail;
mod types;

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use izar_common::id::Hash;
use izar_common::seal::Pepper;
use izar_common::wire::{self, Wire};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::raft::Raft;
use crate::state::Credential;
use crate::state::command::Command;

pub use directory::{is_needed, require_done};
pub use export::export;
pub use install::{ORIGINAL, install};

/// Stands for the only pepper of format 0, which had no name. A migration does not need that secret.
const UNNAMED_PEPPER: Hash = Hash([0; 32]);
/// Pause before a key's pepper is proposed again.
const PROPOSE_AGAIN: Duration = Duration::from_millis(500);

/// Any value as a frame of a given type.
#[derive(Serialize, Deserialize)]
struct Frame<const TYPE: u16, T>(T);

impl<const TYPE: u16, T: Serialize + DeserializeOwned> Wire for Frame<TYPE, T> {
    const TYPE: u16 = TYPE;
    /// The limit of rows and of batches, in both formats.
    const LIMIT: usize = 8 << 20;
}

/// Records which pepper the migrated keys have, so that they survive a later change of the pepper.
/// Cancellation-safe.
pub async fn name_pepper(raft: Raft, pepper: Arc<Pepper>) {
    let previous = pepper.others().last().filter(|_| pepper.has_previous());
    let name = previous.unwrap_or(&pepper).name();
    let config = raft.config();
    let ids: Vec<_> = config.borrow().keys.keys().cloned().collect();

    for id in ids {
        // Another controller may name it first.
        let unnamed_hash = || match config.borrow().keys.get(&id)?.credential {
            Credential::Bearer {
                secret_hash,
                pepper: UNNAMED_PEPPER,
            } => Some(secret_hash),
            _ => None,
        };
        while let Some(secret_hash) = unnamed_hash() {
            let command = Command::RehashKey {
                key: id.clone(),
                secret_hash,
                pepper: name,
            };
            if raft.propose(command).await.is_ok() {
                break;
            }
            tokio::time::sleep(PROPOSE_AGAIN).await;
        }
    }
}

/// Decodes bytes that must be exactly one frame.
fn decode<const TYPE: u16, T: Serialize + DeserializeOwned>(bytes: &[u8]) -> anyhow::Result<T> {
    let (Frame(value), length) = wire::decode::<Frame<TYPE, T>>(bytes)?;
    ensure!(length == bytes.len(), "other bytes follow the frame");
    Ok(value)
}

fn encode<const TYPE: u16>(value: impl Serialize + DeserializeOwned) -> Vec<u8> {
    wire::to_bytes(&Frame::<TYPE, _>(value)).into()
}
