//! The groups in a backup, which the controller that took it remembers so that a later one can inherit
//! them.
//!
//! Inventories are sealed files in the data directory, and hold only hashes. Losing one costs a full
//! backup; a restore needs none.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use izar_common::seal::MasterKey;
use serde::{Deserialize, Serialize};

use super::archive::DedupGroupId;
use super::{BackupHeader, BaseBackupRef, chain, sealed_records};

const INVENTORY_FOLDER: &str = "inventories";
const INVENTORY_KEY_PURPOSE: &str = "backup inventory";
/// The inventories that are kept: enough for a daily backup to one location between hourly ones to another.
const MAX_RETAINED_INVENTORIES: usize = 32;
/// A full backup is split into about this many groups, unless they would be smaller than [`MIN_DEDUP_GROUP_BYTES`].
const TARGET_DEDUP_GROUP_COUNT: u64 = 1 << 18;
const MIN_DEDUP_GROUP_BYTES: u64 = 16 << 10;
/// The most group ids in an inventory, 16 MiB. Further groups are stored again by every backup.
const MAX_INVENTORY_DEDUP_GROUPS: usize = 1 << 20;
const DEDUP_GROUP_IDS_PER_INVENTORY_RECORD: usize = 4096;
/// A chain ends after this time, because erased data stays in its files until all are removed.
const MAX_CHAIN_AGE_DAYS: u64 = 7;

/// What one backup contains, by itself or through its bases.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackupInventory {
    pub header: BackupHeader,
    /// The average size of a group. It is the same along a chain, or no group would match.
    pub group_bytes: u64,
    /// The number of backups in the chain, and the time of the full one.
    length: usize,
    full_ms: u64,
    /// The round of the master keys, if its texts may be under more than one.
    pub key_round: Option<u64>,
    /// The bytes that were written for the backup and its bases.
    #[serde(default)]
    pub chain_bytes: u64,
    #[serde(skip)]
    group_ids: Vec<DedupGroupId>,
    /// The groups of its base, sorted.
    #[serde(skip)]
    base_group_ids: Vec<DedupGroupId>,
}

impl BackupInventory {
    /// Starts the inventory of a full backup of about `bytes`.
    pub fn new(header: BackupHeader, bytes: u64) -> Self {
        Self {
            group_bytes: (bytes / TARGET_DEDUP_GROUP_COUNT).max(MIN_DEDUP_GROUP_BYTES),
            length: 1,
            key_round: None,
            chain_bytes: 0,
            full_ms: header.taken_ms,
            header,
            group_ids: Vec::new(),
            base_group_ids: Vec::new(),
        }
    }

    /// Makes the backup incremental, or says why it must be a full one.
    pub fn continue_from(&mut self, base: Self) -> anyhow::Result<()> {
        let old = &base.header;
        let new = &self.header;
        // Texts are sealed again while their rows stay the same.
        ensure!(
            old.master_key == new.master_key && base.key_round == self.key_round,
            "the master key was replaced"
        );
        ensure!(
            old.life_number == new.life_number,
            "the cluster was restored"
        );
        ensure!(
            old.history.is_none() || old.history_id() == new.history_id(),
            "the site was rolled back or cloned, and has begun a new history"
        );
        ensure!(
            base.length < chain::MAX_CHAIN_LENGTH,
            "the chain has reached {} backups",
            chain::MAX_CHAIN_LENGTH
        );
        ensure!(
            new.taken_ms.abs_diff(base.full_ms) < MAX_CHAIN_AGE_DAYS * 86_400_000,
            "the last full backup is {MAX_CHAIN_AGE_DAYS} days old"
        );

        self.header.base = Some(BaseBackupRef {
            name: old.file_name(),
            nonce: old.nonce.clone(),
        });
        self.group_bytes = base.group_bytes;
        self.length = base.length + 1;
        self.full_ms = base.full_ms;
        self.chain_bytes = base.chain_bytes;
        self.base_group_ids = base.group_ids;
        self.base_group_ids.sort_unstable();
        Ok(())
    }

    pub fn can_inherit(&self, id: DedupGroupId) -> bool {
        self.base_group_ids.binary_search(&id).is_ok()
    }

    /// Records that the backup has a complete group.
    pub fn add(&mut self, id: DedupGroupId) {
        if self.group_ids.len() < MAX_INVENTORY_DEDUP_GROUPS {
            self.group_ids.push(id);
        }
    }

    /// Reads the first inventory that exists, of the backups with these comma-separated nonces.
    /// `NONCE:BYTES` also gives the stored size of that chain, which must be what was written.
    pub fn load(data_dir: &Path, nonces: &str, key: &MasterKey) -> anyhow::Result<Self> {
        let (file, stored_bytes) = nonces
            .split(',')
            .find_map(|base| {
                let (nonce, bytes) = base.split_once(':').unwrap_or((base, ""));
                let file = File::open(inventory_path(data_dir, nonce).ok()?).ok()?;
                Some((file, bytes))
            })
            .context("the place has no recent backup from this controller")?;
        let read = || {
            let mut list =
                sealed_records::SealedRecordReader::open(file, key, INVENTORY_KEY_PURPOSE)?;
            let mut inventory: Self =
                serde_json::from_slice(&list.next_record()?.unwrap_or_default())?;
            while let Some(ids) = list.next_record()? {
                inventory.group_ids.extend_from_slice(ids.as_chunks().0);
            }
            anyhow::Ok(inventory)
        };
        let inventory =
            read().context("the base has another master key, or its inventory is damaged")?;
        ensure!(
            stored_bytes.is_empty() || stored_bytes.parse::<u64>() == Ok(inventory.chain_bytes),
            "{} or one of its bases is damaged: {stored_bytes} bytes are stored, but {} were written",
            inventory.header.file_name(),
            inventory.chain_bytes
        );
        Ok(inventory)
    }

    /// Writes the inventory, and removes the oldest ones. A file that a crash has truncated does not open.
    pub fn save(&self, data_dir: &Path, key: &MasterKey) -> anyhow::Result<()> {
        let folder = data_dir.join(INVENTORY_FOLDER);
        fs::create_dir_all(&folder)?;
        let mut files = Vec::new();
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            files.push((entry.metadata()?.modified()?, entry.path()));
        }
        files.sort_unstable();
        for (_, old) in files.iter().rev().skip(MAX_RETAINED_INVENTORIES - 1) {
            fs::remove_file(old)?;
        }

        let file = File::create(inventory_path(data_dir, &self.header.nonce)?)?;
        let mut list = sealed_records::SealedRecordWriter::begin(file, key, INVENTORY_KEY_PURPOSE)?;
        list.push(&serde_json::to_vec(self)?)?;
        for ids in self.group_ids.chunks(DEDUP_GROUP_IDS_PER_INVENTORY_RECORD) {
            list.push(ids.as_flattened())?;
        }
        list.finish()?;
        Ok(())
    }
}

fn inventory_path(data_dir: &Path, nonce: &str) -> anyhow::Result<PathBuf> {
    let nonce = u128::from_str_radix(nonce, 16)?;
    Ok(data_dir
        .join(INVENTORY_FOLDER)
        .join(format!("{nonce:032x}")))
}
