//! Who restored a member, and when.
//!
//! The record `cluster_rebuilt` cannot say that, because it must be the same on all members. So a restore
//! leaves a receipt in the data directory, and the controller records it as an act when it starts.

use std::path::PathBuf;

use anyhow::Context;
use izar_common::clock::wall_ms;
use izar_state::audit::acts::AdminCallActorAndRequest;
use izar_state::calendar::format_time;
use izar_state::command::{AdminCallEffect, Command};
use nix::unistd::{Uid, User};
use serde::{Deserialize, Serialize};

use super::BackupHeader;
use super::erasures::{propose_until_applied, read_if_present};
use izar_consensus::raft::RaftHandle;

pub(super) const RESTORE_RECEIPT_FILE: &str = "restored.json";

#[derive(Serialize, Deserialize)]
pub(super) struct RestoreReceipt {
    actor: String,
    backup: String,
    restored_ms: u64,
}

impl RestoreReceipt {
    /// The receipt of a restore that this process does now.
    pub fn new(backup: &BackupHeader) -> Self {
        let uid = Uid::current();
        let user = User::from_uid(uid).ok().flatten();
        let mut actor = format!(
            "unix:{} ({uid})",
            user.map_or_else(|| uid.to_string(), |user| user.name)
        );
        if let Ok(person) = std::env::var("SUDO_USER") {
            actor += &format!(", sudo by {person:.64}");
        }
        Self {
            actor,
            backup: backup.file_name(),
            restored_ms: wall_ms(),
        }
    }
}

/// Records the receipt of a data directory in the audit trail, if there is one. Waits for a quorum as long as it takes.
pub async fn record(raft: RaftHandle, data_dir: PathBuf) -> anyhow::Result<()> {
    let path = data_dir.join(RESTORE_RECEIPT_FILE);
    let Some(json) = read_if_present(&path)? else {
        return Ok(());
    };
    let receipt: RestoreReceipt =
        serde_json::from_slice(&json).with_context(|| format!("read {}", path.display()))?;
    let call = AdminCallActorAndRequest {
        actor: receipt.actor,
        request: "izar restore".into(),
    };
    let effect = AdminCallEffect::Local {
        before: String::new(),
        after: format!(
            "restored {} at {}",
            receipt.backup,
            format_time(receipt.restored_ms)
        ),
    };
    propose_until_applied(&raft, Command::Administer { call, effect }).await;
    std::fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))
}
