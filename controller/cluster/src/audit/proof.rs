//! Builds a Merkle inclusion proof, which shows that one record is in a site's trail without revealing any other.

use std::ops::ControlFlow;

use anyhow::{Context, ensure};
use izar_admin_types::audit::AuditSearchEntry;
use izar_admin_types::audit::proof::InclusionProof;
use izar_consensus::store::StoreReader;
use izar_state::audit::{AuditEvent, AuditRecordLeadingFields};
use izar_state::base::merkle;

use super::index::AuditIndexStore;
use super::search::{self, AuditScanStart, AuditSearchQuery};

/// Proves a record with the first checkpoint that signs it. Blocks on the disk.
pub fn prove(
    disk: &StoreReader,
    indexes: &AuditIndexStore,
    entry: &AuditSearchEntry,
) -> anyhow::Result<InclusionProof> {
    let of_site = |event: Option<&str>| AuditSearchQuery {
        site: Some(entry.site.clone()),
        event: event.map(str::to_owned),
        ..AuditSearchQuery::default()
    };
    let mut found = None;
    let after = AuditScanStart::After(entry.position);
    search::scan(
        disk,
        indexes,
        &of_site(Some("checkpoint")),
        after,
        |position, frame| {
            Ok(match frame.record()?.what {
                AuditEvent::Checkpoint(checkpoint) if checkpoint.last >= entry.seq => {
                    found = Some((position, checkpoint));
                    ControlFlow::Break(())
                }
                _ => ControlFlow::Continue(()),
            })
        },
    )?;
    let (position, checkpoint) = found.with_context(|| {
        format!(
            "no checkpoint of site {} signs record {} yet; try again in a minute",
            entry.site, entry.seq
        )
    })?;

    let mut leaves = Vec::new();
    let mut next_seq = checkpoint.last;
    search::scan(
        disk,
        indexes,
        &of_site(None),
        AuditScanStart::Before(position),
        |_, frame| {
            if next_seq == checkpoint.before.size {
                return Ok(ControlFlow::Break(()));
            }
            if AuditRecordLeadingFields::parse(frame.payload())
                .is_some_and(|prefix| prefix.seq == next_seq)
            {
                leaves.push(merkle::leaf_hash(frame.payload()));
                next_seq -= 1;
            }
            Ok(ControlFlow::Continue(()))
        },
    )?;
    ensure!(
        next_seq == checkpoint.before.size
            && next_seq < entry.seq
            && checkpoint.before.is_well_formed(),
        "other records that the checkpoint of record {} signs have expired or are missing",
        entry.seq
    );
    leaves.reverse();
    Ok(InclusionProof {
        record: entry.record.get().to_owned(),
        path: checkpoint.before.inclusion_proof(&leaves, entry.seq - 1),
        checkpoint,
    })
}
