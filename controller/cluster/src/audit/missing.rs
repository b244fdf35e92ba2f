//! Names the records that are known to have been written, and that this site lacks.
//!
//! The state knows what the other site has announced, and the gaps since feature level 5. The records themselves tell
//! of older gaps, and of every life that either site has met.

use std::collections::BTreeMap;

use izar_admin_types::audit::MissingAuditRecords;
use izar_common::id::SiteId;
use izar_state::ReplicatedState;
use izar_state::audit::{self, AuditEvent, AuditRecordFrame, AuditRecordLeadingFields};
use izar_state::sites::SiteLife;

/// Collects what the records of a trail say about other records.
#[derive(Debug, Default)]
pub struct MissingRecordFinder {
    sites: BTreeMap<SiteLife, SiteId>,
    gaps: Vec<(SiteLife, u64, u64)>,
}

impl MissingRecordFinder {
    /// `life` is set for a copied record.
    pub(super) fn add(
        &mut self,
        life: Option<SiteLife>,
        fields: &AuditRecordLeadingFields<'_>,
        frame: &AuditRecordFrame<'_>,
    ) -> Result<(), audit::Error> {
        if let Some(life) = life
            && !self.sites.contains_key(&life)
            && let Ok(site) = fields.site.parse()
        {
            self.sites.insert(life, site);
        }
        if !matches!(fields.event, "partner_met" | "trail_gap") {
            return Ok(());
        }
        match frame.record()?.what {
            AuditEvent::PartnerMet { site, life } => drop(self.sites.insert(life, site)),
            // A gap in the other site's copy says nothing about this site's.
            AuditEvent::TrailGap {
                life: of,
                first,
                last,
            } if life.is_none() => self.gaps.push((of, first, last)),
            _ => {}
        }
        Ok(())
    }

    /// `state` must be as old as the records.
    pub fn finish(self, state: &ReplicatedState) -> Vec<MissingAuditRecords> {
        let incomplete = state.incomplete_trails().into_iter();
        let ends = incomplete.map(|extent| (extent.life, extent.through + 1, extent.written));
        let extents = state.trail_extents();
        let lost = extents.iter().flat_map(|extent| {
            let ranges = state.lost_records(extent.life).into_iter();
            ranges.map(|(first, last)| (extent.life, first, last))
        });
        let ranges = self.gaps.into_iter().chain(lost).chain(ends);
        let mut missing: Vec<_> = ranges
            .map(|(life, first, last)| (life, Some((first, last))))
            .collect();

        let is_unknown = |life: &&SiteLife| {
            !extents
                .iter()
                .any(|extent| extent.life == **life && extent.written > 0)
        };
        missing.extend(
            self.sites
                .keys()
                .filter(is_unknown)
                .map(|life| (*life, None)),
        );
        missing.sort_unstable();
        missing.dedup();

        let describe = |(life, range): (SiteLife, _)| MissingAuditRecords {
            site: self.sites.get(&life).cloned(),
            life: Some(life.to_string()),
            range,
        };
        let is_uninformed = state.is_catching_up() || may_replace_a_site(state);
        let earlier = is_uninformed.then_some(MissingAuditRecords {
            site: None,
            life: None,
            range: None,
        });
        missing.into_iter().map(describe).chain(earlier).collect()
    }
}

/// Whether this may be a reinstalled site that knows nothing of its past yet. A first installation soon has keys.
fn may_replace_a_site(state: &ReplicatedState) -> bool {
    state.is_partner_expected()
        && state.may_lack_partner_keys()
        && state.config_snapshot().keys.is_empty()
}
