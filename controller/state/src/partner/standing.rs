//! Where the partner stands, from the day it is named to the day it is retired, and what this site keeps about it
//! besides the link's progress: how recent its data is here, and which sites may never return.

use izar_common::id::SiteId;
use izar_common::wire::{Extensible, WireMessage, level};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::leaves::SiteLeaveReports;
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::rows::{self, ReplicatedRow};

/// Where the other site stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PartnerStanding {
    /// It is named in the settings, but has not joined yet.
    Expected,
    /// It takes part, whether or not it can be reached now.
    Joined,
    /// It has handed its work over for a planned stop.
    Away,
    /// An operator has declared that it is switched off.
    Lost,
    /// An operator has ended it for good.
    Retired,
}

/// How recent this site's copy of the other site's data is. Times are Unix milliseconds on this site's clocks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecoveryPoint {
    /// When the last data arrived. It may have been part of a backlog, so older changes can be missing.
    pub last_data_ms: Option<u64>,
    /// Every change and audit record that the other site had committed by this time is here, apart from model files.
    pub complete_ms: Option<u64>,
}

/// A site that may never return.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RetiredSite {
    pub site: SiteId,
    pub at_ms: u64,
}

/// What only this site knows about its partners and its own leave. It is empty below feature level 5.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SiteStandingNotes {
    pub recovery_point: RecoveryPoint,
    /// The beginning of the latest outage that an operator declared here. That can be a planned one.
    pub declared_outage_ms: Option<u64>,
    pub retired: Vec<RetiredSite>,
    /// The partner has retired this site. Declaring the partner lost ends that, for the day when no other copy is left.
    pub is_own_site_retired: bool,
    pub leave_reports: SiteLeaveReports,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SiteStandingRow(Extensible<SiteStandingNotes>);

impl ReplicatedState {
    /// `None` if this site has never had a partner.
    pub fn partner_standing(&self) -> Option<PartnerStanding> {
        let partner = self.partner.as_ref()?;
        Some(match self.ongoing_partner_loss() {
            _ if self.is_site_retired(&partner.site) => PartnerStanding::Retired,
            // The outage of its predecessor ends when it has caught up.
            Some(loss) if loss.site != partner.site => PartnerStanding::Expected,
            Some(loss) if self.is_planned_outage(loss) => PartnerStanding::Away,
            Some(_) => PartnerStanding::Lost,
            None if partner.met.is_empty() => PartnerStanding::Expected,
            None => PartnerStanding::Joined,
        })
    }

    /// How recent the data of the latest partner is here.
    pub fn recovery_point(&self) -> RecoveryPoint {
        self.standing.recovery_point
    }

    /// Like [`Self::recovery_point`], but empty unless `site` is the latest partner.
    pub fn recovery_point_of(&self, site: &SiteId) -> RecoveryPoint {
        match &self.partner {
            Some(partner) if partner.site == *site => self.recovery_point(),
            _ => RecoveryPoint::default(),
        }
    }

    /// Oldest first.
    pub fn retired_sites(&self) -> &[RetiredSite] {
        &self.standing.retired
    }

    pub fn is_site_retired(&self, site: &SiteId) -> bool {
        let mut retired = self.retired_sites().iter();
        retired.any(|retired| retired.site == *site)
    }

    pub(crate) fn update_standing(
        &mut self,
        journal: &mut ApplyJournal,
        update: impl FnOnce(&mut SiteStandingNotes),
    ) {
        if self.level() < level::FEATURE_LEVEL_5 {
            return;
        }
        update(&mut self.standing);
        let row = SiteStandingRow(Extensible(self.standing.clone()));
        if self.standing == SiteStandingNotes::default() {
            journal.delete(&row);
        } else {
            journal.save(&row);
        }
    }
}

impl std::fmt::Display for PartnerStanding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Expected => "expected",
            Self::Joined => "joined",
            Self::Away => "away",
            Self::Lost => "lost",
            Self::Retired => "retired",
        })
    }
}

impl WireMessage for SiteStandingRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 58;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for SiteStandingRow {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        if state.standing != SiteStandingNotes::default() {
            visit(&Self(Extensible(state.standing.clone())));
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.standing = self.0.0;
        Ok(())
    }
}
