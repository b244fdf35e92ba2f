//! Builds a Merkle inclusion proof, which shows that one record is in a site's trail without revealing any other.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use anyhow::Context;
use izar_admin_types::audit::AuditSearchEntry;
use izar_admin_types::audit::proof::{AuditCheckpointSignerKey, InclusionProof};
use izar_common::id::Hash;
use izar_consensus::store::{AuditSegment, StoreReader};
use izar_state::audit::{
    self, AuditCheckpoint, AuditEvent, AuditRecordLeadingFields, AuditTrailPosition,
};
use izar_state::base::merkle;
use izar_state::sites::SiteLife;

use super::index::AuditIndexStore;
use super::search::{self, AuditScanStart, AuditSearchQuery};

/// Tells the trails of a site's lives apart, whose records have the same name and the same numbers.
struct TrailLocator<'a> {
    segments: &'a [AuditSegment],
    /// The segment that was read last, with the end and the life of each of its records.
    loaded: Option<u64>,
    lives: Vec<(u64, Option<SiteLife>)>,
}

/// The hashes of records by their number, for each life of a site.
type LeavesByLife = BTreeMap<Option<SiteLife>, BTreeMap<u64, Hash>>;

/// Proves a record with the first checkpoint that signs it. Blocks on the disk.
pub fn prove(
    disk: &StoreReader,
    indexes: &AuditIndexStore,
    entry: &AuditSearchEntry,
) -> anyhow::Result<InclusionProof> {
    let trail = disk.audit_trail()?;
    let mut locator = TrailLocator {
        segments: &trail.segments,
        loaded: None,
        lives: Vec::new(),
    };
    let life = locator.life_at(entry.position)?;
    let query = AuditSearchQuery {
        site: Some(entry.site.clone()),
        event: Some("checkpoint".to_owned()),
        ..AuditSearchQuery::default()
    };
    let mut found = None;
    let after = AuditScanStart::After(entry.position);
    search::scan(disk, indexes, &query, after, |position, frame| {
        Ok(match frame.record()?.what {
            _ if position > trail.end() => ControlFlow::Break(()),
            AuditEvent::Checkpoint(checkpoint)
                if checkpoint.last >= entry.seq && locator.life_at(position)? == life =>
            {
                found = Some((position, checkpoint));
                ControlFlow::Break(())
            }
            _ => ControlFlow::Continue(()),
        })
    })?;
    let (position, checkpoint) = found.with_context(|| {
        format!(
            "no checkpoint of site {} signs record {} yet; try again in a minute",
            entry.site, entry.seq
        )
    })?;

    let query = AuditSearchQuery {
        event: None,
        ..query
    };
    let leaves = signed_leaves(disk, indexes, &query, &mut locator, position, &checkpoint)?;
    let leaves = leaves.filter(|_| checkpoint.before.size < entry.seq);
    let leaves = leaves.with_context(|| {
        format!(
            "other records that the checkpoint of record {} signs have expired or are missing",
            entry.seq
        )
    })?;
    Ok(InclusionProof {
        record: entry.record.get().to_owned(),
        path: checkpoint.before.inclusion_proof(&leaves, entry.seq - 1),
        checkpoint,
    })
}

/// Which of a site's `signers` the proofs of these records may rely on, and how far. Blocks on the disk.
pub fn signers_of(
    disk: &StoreReader,
    entries: &[AuditSearchEntry],
    signers: Vec<AuditCheckpointSignerKey>,
) -> anyhow::Result<Vec<AuditCheckpointSignerKey>> {
    let trail = disk.audit_trail()?;
    let mut locator = TrailLocator {
        segments: &trail.segments,
        loaded: None,
        lives: Vec::new(),
    };
    for entry in entries {
        let is_bounded = |signer: &AuditCheckpointSignerKey| {
            signer.until.keys().any(|site| site.as_str() == entry.site)
        };
        if signers.iter().any(is_bounded) && locator.life_at(entry.position)?.is_some() {
            return Ok(super::signers::for_copies(&signers));
        }
    }
    Ok(signers)
}

/// The hashes of the records that the checkpoint at `position` signs, if they are all here.
///
/// The lives of a restored site share their first records, which are stored once. So a checkpoint may also sign records
/// of other trails, and those may have arrived before it or after it.
fn signed_leaves(
    disk: &StoreReader,
    indexes: &AuditIndexStore,
    of_site: &AuditSearchQuery,
    locator: &mut TrailLocator<'_>,
    position: AuditTrailPosition,
    checkpoint: &AuditCheckpoint,
) -> anyhow::Result<Option<Vec<Hash>>> {
    if !checkpoint.before.is_well_formed() {
        return Ok(None);
    }
    let own_life = locator.life_at(position)?;
    let signed = checkpoint.before.size + 1..=checkpoint.last;
    let mut trails = LeavesByLife::new();
    let mut found = None;
    for start in [
        AuditScanStart::Before(position),
        AuditScanStart::After(position),
    ] {
        search::scan(disk, indexes, of_site, start, |position, frame| {
            let fields = AuditRecordLeadingFields::parse(frame.payload());
            let Some(seq) = fields
                .map(|fields| fields.seq)
                .filter(|seq| signed.contains(seq))
            else {
                return Ok(ControlFlow::Continue(()));
            };
            let life = locator.life_at(position)?;
            let leaves = trails.entry(life).or_default();
            leaves.insert(seq, merkle::leaf_hash(frame.payload()));

            if life == own_life && leaves.len() as u64 == checkpoint.last - checkpoint.before.size {
                // A changed record is reported when the proof is verified.
                found = Some(leaves.values().copied().collect());
            } else if seq == *signed.start() || begins_at(&trails, seq + 1) {
                // The pieces may fit already, which spares reading the rest of the trail.
                found = join_trails(&trails, &[], checkpoint);
            }
            Ok(match found {
                Some(_) => ControlFlow::Break(()),
                None => ControlFlow::Continue(()),
            })
        })?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(join_trails(&trails, &[], checkpoint))
}

fn begins_at(trails: &LeavesByLife, seq: u64) -> bool {
    let mut trails = trails.values();
    trails.any(|leaves| leaves.keys().next() == Some(&seq))
}

/// Puts runs of records from any trails in front of `later`, until the checkpoint's root comes out.
fn join_trails(
    trails: &LeavesByLife,
    later: &[Hash],
    checkpoint: &AuditCheckpoint,
) -> Option<Vec<Hash>> {
    let last = checkpoint.last - later.len() as u64;
    if last == checkpoint.before.size {
        let mut tree = checkpoint.before.clone();
        later.iter().for_each(|leaf| tree.push(*leaf));
        return (tree.root() == checkpoint.root).then(|| later.to_vec());
    }
    let mut candidates = trails.values().filter(|trail| trail.contains_key(&last));
    candidates.find_map(|trail| {
        let run = (0..=last).rev().map_while(|seq| trail.get(&seq).copied());
        let mut leaves: Vec<_> = run.collect();
        leaves.reverse();
        leaves.extend(later);
        join_trails(trails, &leaves, checkpoint)
    })
}

impl TrailLocator<'_> {
    /// The life that wrote the record at a position; `None` for the site's own trail.
    fn life_at(&mut self, position: AuditTrailPosition) -> anyhow::Result<Option<SiteLife>> {
        let number = position.segment;
        if self.loaded != Some(number) {
            let mut segments = self.segments.iter();
            let segment = segments.find(|segment| segment.number() == number);
            let bytes = segment.context("the record has expired")?.read()?;
            self.lives.clear();
            audit::for_each_record(&bytes, |life, frame| {
                self.lives.push((frame.end() as u64, life));
                anyhow::Ok(())
            })?;
            self.loaded = Some(number);
        }
        let at = self
            .lives
            .partition_point(|(end, _)| *end < position.offset);
        Ok(self.lives.get(at).and_then(|(_, life)| *life))
    }
}
