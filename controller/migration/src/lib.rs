//! Migrates the data directories of the release before 0.1.0 ("format 0").
//!
//! That release also wrote `"format": 1`, so only the content tells the two apart: all its rows have one
//! frame type, which no later row has.
//!
//! A backup is converted while it is read (`izar_backup::format0`). A data directory first becomes a
//! backup (`export`), which then replaces it (`install`). The logs of stopped members may end
//! differently, so all members install the same export, and begin a new life of the cluster as after a
//! restore.
//!
//! The result depends only on the input and the master key, never on a clock or on the member.
//!
//! Uses `izar-backup` and the crates below it. Only the daemon and the command line use this crate.
#![forbid(unsafe_code)]

mod directory;
mod export;
mod install;
mod provisional;
mod replay;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use izar_common::seal::HmacPepper;
use izar_state::ApiKeyCredential;
use izar_state::command::Command;

pub use directory::{ensure_migrated, is_needed};
pub use export::export;
pub use install::{ORIGINAL_FILES_FOLDER, install};
use izar_consensus::raft::RaftHandle;
use izar_state::access::keys::FORMAT0_PEPPER_ID;

/// The wait before a key's pepper is proposed again.
const PROPOSE_RETRY_BACKOFF: Duration = Duration::from_millis(500);

/// Records which pepper the migrated keys have, so that they survive a later change of the pepper.
/// Cancellation-safe.
pub async fn record_pepper_id(raft: RaftHandle, pepper: Arc<HmacPepper>) {
    let previous = pepper.others().last().filter(|_| pepper.has_previous());
    let pepper_id = previous.unwrap_or(&pepper).fingerprint();
    let config = raft.config();
    let ids: Vec<_> = config.borrow().keys.keys().cloned().collect();

    for id in ids {
        // Another controller may record this key's pepper first.
        let hash_without_pepper_id = || match config.borrow().keys.get(&id)?.credential {
            ApiKeyCredential::Bearer {
                secret_hash,
                pepper: FORMAT0_PEPPER_ID,
            } => Some(secret_hash),
            _ => None,
        };
        while let Some(secret_hash) = hash_without_pepper_id() {
            let command = Command::RehashKey {
                key: id.clone(),
                secret_hash,
                pepper: pepper_id,
            };
            if raft.propose(command).await.is_ok() {
                break;
            }
            tokio::time::sleep(PROPOSE_RETRY_BACKOFF).await;
        }
    }
}
