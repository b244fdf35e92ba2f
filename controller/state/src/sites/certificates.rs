//! Shares revoked certificates, from feature level 5 on, so that a rebuilt or restored site gets its own back.
//!
//! Each site has its own list, because both may use the same node names. The later cutoff of a node wins a merge.

use izar_common::id::SiteId;
use izar_common::tls::{Revocation, RevocationList};
use izar_common::wire::{Extensible, WireMessage, level};
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::CrossSiteRowId;
use crate::base::rows::{self, ReplicatedRow};
use crate::partner::bugs::PlantedSiteBug;

/// The revoked certificates of one site's nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteRevocations {
    pub site: SiteId,
    pub revocations: Vec<Revocation>,
}

/// The list of another site than this one.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PartnerRevocationsRow(Extensible<SiteRevocations>);

impl SiteRevocations {
    fn new(site: &SiteId, list: &RevocationList) -> Extensible<Self> {
        Extensible(Self {
            site: site.clone(),
            revocations: list.iter().collect(),
        })
    }
}

impl ReplicatedState {
    /// The revoked certificates of a site's nodes, as far as this site knows them.
    pub fn revocations_of(&self, site: &SiteId) -> Option<&RevocationList> {
        if site == self.site() {
            Some(&self.config.revoked).filter(|list| !list.is_empty())
        } else {
            self.sites.revocations.get(site)
        }
    }

    pub(super) fn revocation_row_names(&self) -> impl Iterator<Item = CrossSiteRowId> {
        let sites = std::iter::once(self.site()).chain(self.sites.revocations.keys());
        sites
            .filter(|site| {
                self.level() >= level::FEATURE_LEVEL_5 && self.revocations_of(site).is_some()
            })
            .cloned()
            .map(CrossSiteRowId::Revocations)
    }

    /// `None` while the partner cannot read it. It is queued again when the partner's level changes.
    pub(super) fn shared_revocations(&self, site: &SiteId) -> Option<Extensible<SiteRevocations>> {
        let is_readable = self.partner()?.level >= level::FEATURE_LEVEL_5;
        let list = self.revocations_of(site).filter(|_| is_readable)?;
        Some(SiteRevocations::new(site, list))
    }

    pub(super) fn merge_revocations(
        &mut self,
        journal: &mut ApplyJournal,
        theirs: &SiteRevocations,
    ) {
        let SiteRevocations { site, revocations } = theirs;
        // The site that revoked them has already limited their times to its clock.
        if site == self.site() || PlantedSiteBug::RevocationsIgnoreSite.is_planted() {
            if !PlantedSiteBug::OwnRevocationsIgnored.is_planted() {
                self.add_revocations(journal, revocations, i64::MAX);
            }
            return;
        }
        let list = self.sites.revocations.entry(site.clone()).or_default();
        for revocation in revocations {
            list.add(revocation.clone(), i64::MAX);
        }
        let merged = SiteRevocations::new(site, list);
        if merged.0 != *theirs {
            journal.queue_for_partner(CrossSiteRowId::Revocations(site.clone()));
        }
        journal.save(&PartnerRevocationsRow(merged));
    }
}

impl WireMessage for PartnerRevocationsRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 61;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for PartnerRevocationsRow {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        self.0.site.as_str()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        for (site, list) in &state.sites.revocations {
            visit(&Self(SiteRevocations::new(site, list)));
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        let Extensible(SiteRevocations { site, revocations }) = self.0;
        let list = state.sites.revocations.entry(site).or_default();
        for revocation in revocations {
            list.add(revocation, i64::MAX);
        }
        Ok(())
    }
}
