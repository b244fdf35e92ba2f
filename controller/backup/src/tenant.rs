//! A backup of one tenant's conversations and items: each exchange or part, followed by its text.
//!
//! It is taken from a running cluster and restored into one, without affecting other tenants. The state
//! decides what comes back (`Command::ImportExchanges`). For that, the backup begins with the wipes that
//! are older than its data.

use std::collections::BTreeMap;
use std::io::{Read, Write};

use anyhow::{Context, ensure};
use bytes::Bytes;
use izar_common::id::{ProjectId, TenantId};
use izar_common::seal::MasterKey;
use izar_common::wire::{self, WireMessage};
use izar_state::ReplicatedState;
use izar_state::base::text::SealedTextId;
use izar_state::conversations::{ConversationExchange, head_branch_first};
use izar_state::erasures::ErasureRecord;
use izar_state::items::{ItemKind, ProjectItemPart};

use super::{file_name_timestamp, sealed_records};
use izar_consensus::raft::RaftHandle;

/// What one command restores, with the sealed texts.
pub enum TenantRestoreBatch {
    /// A wipe restores nothing, but the commands that follow must carry it.
    Wipe(ErasureRecord),
    Exchanges(Vec<(ConversationExchange, Vec<u8>)>),
    ItemPart(Box<ProjectItemPart>, Vec<u8>),
}

/// A batch has at most this many exchanges and bytes, unless one exchange alone is larger.
const MAX_EXCHANGES_PER_RESTORE_BATCH: usize = 500;
const MAX_RESTORE_BATCH_BYTES: usize = 512 << 10;

/// The extension of the file name of a tenant's backup.
pub const TENANT_BACKUP_EXTENSION: &str = ".izartenant";

/// The name of a backup's file. Those of a tenant sort by time.
pub fn file_name(tenant: &TenantId, now_ms: u64) -> String {
    format!(
        "{tenant}-{}-{:03}{TENANT_BACKUP_EXTENSION}",
        file_name_timestamp(now_ms),
        now_ms % 1000
    )
}

/// Writes the conversations of a tenant's projects as of now, except for what is erased meanwhile.
/// Blocks on the disk and on the receiver.
///
/// `full_text` adds what a part has in the object store.
pub fn write(
    raft: &RaftHandle,
    tenant: &TenantId,
    projects: &[ProjectId],
    key: &MasterKey,
    full_text: impl Fn(&ProjectItemPart, Bytes) -> anyhow::Result<Bytes>,
    out: impl Write,
) -> anyhow::Result<()> {
    let mut records = sealed_records::SealedRecordWriter::begin(out, key, &key_purpose(tenant))?;
    let snapshot = raft.state().read(ReplicatedState::detached_copy);
    let wipes: BTreeMap<_, _> = projects
        .iter()
        .flat_map(|project| snapshot.applied_wipes(tenant, project))
        .map(|wipe| (wipe.erasure_id(), wipe))
        .collect();
    for wipe in wipes.values() {
        records.push(&wire::to_bytes(wipe))?;
    }
    for chain in projects
        .iter()
        .flat_map(|project| snapshot.contexts(project, None))
    {
        records.keep_alive()?;
        if chain[0].tenant == *tenant {
            write_context(raft, &chain, &mut records)?;
        }
    }
    // Batch jobs come last: one that was restored before its results and its end would run again.
    for is_batch_pass in [false, true] {
        for part in projects
            .iter()
            .flat_map(|project| snapshot.exported_parts_of(project))
        {
            records.keep_alive()?;
            if part.item.tenant == *tenant
                && (part.item.kind == ItemKind::BatchJob) == is_batch_pass
            {
                write_part(raft, &part, &full_text, &mut records)?;
            }
        }
    }
    records.finish()?;
    Ok(())
}

fn write_context(
    raft: &RaftHandle,
    chain: &[ConversationExchange],
    records: &mut sealed_records::SealedRecordWriter<impl Write>,
) -> anyhow::Result<()> {
    let context = chain[0].link.context;
    let head = &chain[chain.len() - 1];
    let expires_ms = raft
        .state()
        .read(|state| state.context_expiry_unix_ms(head));
    for exchange in head_branch_first(chain).cloned() {
        let Some(sealed) = raft
            .text_store()
            .read(SealedTextId::exchange(exchange.turn))?
        else {
            let current_exchanges = raft.state().read(|state| {
                state
                    .context(&exchange.project, context, 0)
                    .unwrap_or_default()
            });
            ensure!(
                current_exchanges
                    .iter()
                    .all(|stored| stored.turn != exchange.turn),
                "this controller is missing part of {context}; use another controller, or restore or delete that conversation"
            );
            continue;
        };
        records.push(&wire::to_bytes(&ConversationExchange {
            expires_ms,
            ..exchange
        }))?;
        records.push(&sealed)?;
    }
    Ok(())
}

fn write_part(
    raft: &RaftHandle,
    part: &ProjectItemPart,
    full_text: impl Fn(&ProjectItemPart, Bytes) -> anyhow::Result<Bytes>,
    records: &mut sealed_records::SealedRecordWriter<impl Write>,
) -> anyhow::Result<()> {
    let (project, id) = part.item.qualified_id();
    let stored = raft.text_store().read(part.text_id())?.with_context(|| {
        format!("this controller is missing part of item {id}; use another controller, or restore or delete that item")
    });
    let was_removed = || {
        raft.state()
            .read(|state| state.item(&project, id).is_none())
    };
    let sealed = match stored.and_then(|sealed| full_text(part, sealed)) {
        Err(_) if was_removed() => return Ok(()),
        sealed => sealed?,
    };
    records.push(&wire::to_bytes(part))?;
    Ok(records.push(&sealed)?)
}

/// Reads a backup, and passes it to `sink` in batches that fit into a command.
pub fn read(
    input: impl Read,
    tenant: &TenantId,
    key: &MasterKey,
    mut sink: impl FnMut(TenantRestoreBatch) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut records = sealed_records::SealedRecordReader::open(input, key, &key_purpose(tenant))?;
    let mut next = || {
        records.next_record().context(
            "it is damaged, is not an .izartenant file, or belongs to another tenant or master key",
        )
    };
    let mut batch = Vec::new();
    let mut bytes = 0;
    while let Some(frame) = next()? {
        if wire::type_of(&frame)? == ErasureRecord::MESSAGE_TYPE {
            sink(TenantRestoreBatch::Wipe(wire::decode(&frame)?.0))?;
            continue;
        }
        let sealed = next()?.context("its last text is missing")?;
        if wire::type_of(&frame)? == ProjectItemPart::MESSAGE_TYPE {
            // An image can only be restored after its exchange.
            if !batch.is_empty() {
                sink(TenantRestoreBatch::Exchanges(std::mem::take(&mut batch)))?;
            }
            sink(TenantRestoreBatch::ItemPart(
                Box::new(wire::decode(&frame)?.0),
                sealed,
            ))?;
            continue;
        }
        if batch.len() == MAX_EXCHANGES_PER_RESTORE_BATCH
            || (bytes > 0 && bytes + sealed.len() > MAX_RESTORE_BATCH_BYTES)
        {
            sink(TenantRestoreBatch::Exchanges(std::mem::take(&mut batch)))?;
            bytes = 0;
        }
        bytes += sealed.len();
        batch.push((wire::decode(&frame)?.0, sealed));
    }
    sink(TenantRestoreBatch::Exchanges(batch))
}

fn key_purpose(tenant: &TenantId) -> String {
    format!("backup of tenant {tenant}")
}
