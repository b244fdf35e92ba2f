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
use izar_common::wire::{self, Wire};
use izar_state::State;
use izar_state::base::text::TextId;
use izar_state::conversations::{Exchange, head_branch_first};
use izar_state::erasures::Erasure;
use izar_state::items::{Kind, Part};

use super::{list, time_in_name};
use izar_consensus::raft::Raft;

/// What one command restores, with the sealed texts.
pub enum Batch {
    /// It restores nothing, but belongs in the commands that follow.
    Wipe(Erasure),
    Exchanges(Vec<(Exchange, Vec<u8>)>),
    Part(Box<Part>, Vec<u8>),
}

/// A batch has at most this many exchanges and bytes, unless one exchange alone is larger.
const BATCH: usize = 500;
const BATCH_BYTES: usize = 512 << 10;

/// How the name of a tenant's backup ends.
pub const ENDING: &str = ".izartenant";

/// The name of a backup's file. Those of a tenant sort by time.
pub fn file_name(tenant: &TenantId, now_ms: u64) -> String {
    format!(
        "{tenant}-{}-{:03}{ENDING}",
        time_in_name(now_ms),
        now_ms % 1000
    )
}

/// Writes the conversations of a tenant's projects as of now, except for what is erased meanwhile.
/// Blocks on the disk and on the receiver.
///
/// `full_text` adds what a part has in the object store.
pub fn write(
    raft: &Raft,
    tenant: &TenantId,
    projects: &[ProjectId],
    key: &MasterKey,
    full_text: impl Fn(&Part, Bytes) -> anyhow::Result<Bytes>,
    out: impl Write,
) -> anyhow::Result<()> {
    let mut list = list::Writer::begin(out, key, &purpose(tenant))?;
    let snapshot = raft.state().read(State::detached);
    let wipes: BTreeMap<_, _> = projects
        .iter()
        .flat_map(|project| snapshot.wipes(tenant, project))
        .map(|wipe| (wipe.name(), wipe))
        .collect();
    for wipe in wipes.values() {
        list.push(&wire::to_bytes(wipe))?;
    }
    for chain in projects
        .iter()
        .flat_map(|project| snapshot.contexts(project, None))
    {
        list.keep_alive()?;
        if chain[0].tenant == *tenant {
            write_context(raft, &chain, &mut list)?;
        }
    }
    // Batches come last: one that came back before its results and its end would run again.
    for batches in [false, true] {
        for part in projects
            .iter()
            .flat_map(|project| snapshot.lasting_parts_of(project))
        {
            list.keep_alive()?;
            if part.item.tenant == *tenant && (part.item.kind == Kind::BatchJob) == batches {
                write_part(raft, &part, &full_text, &mut list)?;
            }
        }
    }
    list.finish()?;
    Ok(())
}

fn write_context(
    raft: &Raft,
    chain: &[Exchange],
    list: &mut list::Writer<impl Write>,
) -> anyhow::Result<()> {
    let context = chain[0].link.context;
    let head = &chain[chain.len() - 1];
    let expires_ms = raft.state().read(|state| state.calendar_expiry_ms(head));
    for exchange in head_branch_first(chain).cloned() {
        let Some(sealed) = raft.texts().read(TextId::exchange(exchange.turn))? else {
            let now = raft.state().read(|state| {
                state
                    .context(&exchange.project, context, 0)
                    .unwrap_or_default()
            });
            ensure!(
                now.iter().all(|stored| stored.turn != exchange.turn),
                "this controller is missing part of {context}; use another controller, or restore or delete that conversation"
            );
            continue;
        };
        list.push(&wire::to_bytes(&Exchange {
            expires_ms,
            ..exchange
        }))?;
        list.push(&sealed)?;
    }
    Ok(())
}

fn write_part(
    raft: &Raft,
    part: &Part,
    full_text: impl Fn(&Part, Bytes) -> anyhow::Result<Bytes>,
    list: &mut list::Writer<impl Write>,
) -> anyhow::Result<()> {
    let (project, id) = part.item.name();
    let stored = raft.texts().read(part.text())?.with_context(|| {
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
    list.push(&wire::to_bytes(part))?;
    Ok(list.push(&sealed)?)
}

/// Reads a backup, and passes it to `sink` in batches that fit into a command.
pub fn read(
    input: impl Read,
    tenant: &TenantId,
    key: &MasterKey,
    mut sink: impl FnMut(Batch) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut list = list::Reader::open(input, key, &purpose(tenant))?;
    let mut next = || {
        list.next().context(
            "it is damaged, is not an .izartenant file, or belongs to another tenant or master key",
        )
    };
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while let Some(frame) = next()? {
        if wire::type_of(&frame)? == Erasure::TYPE {
            sink(Batch::Wipe(wire::decode(&frame)?.0))?;
            continue;
        }
        let sealed = next()?.context("its last text is missing")?;
        if wire::type_of(&frame)? == Part::TYPE {
            // An image comes back only after its exchange.
            if !batch.is_empty() {
                sink(Batch::Exchanges(std::mem::take(&mut batch)))?;
            }
            sink(Batch::Part(Box::new(wire::decode(&frame)?.0), sealed))?;
            continue;
        }
        if batch.len() == BATCH || (bytes > 0 && bytes + sealed.len() > BATCH_BYTES) {
            sink(Batch::Exchanges(std::mem::take(&mut batch)))?;
            bytes = 0;
        }
        bytes += sealed.len();
        batch.push((wire::decode(&frame)?.0, sealed));
    }
    sink(Batch::Exchanges(batch))
}

fn purpose(tenant: &TenantId) -> String {
    format!("backup of tenant {tenant}")
}
