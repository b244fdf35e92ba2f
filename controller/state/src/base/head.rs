//! The first row of the state: its site, its feature level, and the progress of the Raft log and the audit trail.

use std::collections::BTreeMap;

use izar_common::clock::Hlc;
use izar_common::id::SiteId;
use izar_common::wire::WireMessage;
use izar_common::wire::level::{self, NEWEST_FEATURE_LEVEL};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::merkle::MerkleFrontier;
use super::names::SiteLife;
use super::rows::{Error, FIRST_ROW_WIRE_TYPE, MAX_ROW_BYTES, ReplicatedRow};
use super::trail::AuditTrailPosition;
use crate::ReplicatedState;

/// The first row: counters and log indices of the whole state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateCountersRow {
    pub site: SiteId,
    /// The number of the site's current life: 1 at first, and higher after each restore.
    #[serde(rename = "incarnation")]
    pub life_number: u64,
    /// The number of turns closed so far. A closed turn's number orders it by age.
    pub closed_turns: u64,
    pub audit: AuditTrailProgress,
    /// Time of the last entry in the feed of changes.
    #[serde(rename = "latest")]
    pub latest_change_time: Hlc,
    /// The latest version that was applied or merged ([`crate::sites::decisions`]).
    pub version: Hlc,
    /// Index of the entry that last changed the configuration.
    pub config_index: u64,
    /// Index through which the log may be dropped.
    #[serde(rename = "compacted")]
    pub compactable_index: u64,
    /// Index through which the log must be purged from every disk ([`crate::base::text`]).
    pub purged: u64,
    /// Index of the last entry that carried a text.
    #[serde(rename = "last_text")]
    pub last_text_index: u64,
    /// Index of the last entry that erased something.
    #[serde(rename = "last_erasure")]
    pub last_erasure_index: u64,
    /// The feature level that all controllers understand ([`crate::cluster::level`]).
    pub level: u16,
}

/// How far the trail is written, signed and sent to syslog.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditTrailProgress {
    pub written: MerkleFrontier,
    pub signed: MerkleFrontier,
    pub forwarded: AuditTrailPosition,
    /// For the copy of each life of the other site, the last record that a checkpoint in it signs.
    pub copies: BTreeMap<SiteLife, u64>,
}

/// The version of a controller's program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProgramVersion {
    pub version: String,
    /// The highest feature level that it knows. In a report, the highest that it agrees to.
    pub level: u16,
}

impl StateCountersRow {
    pub fn new(site: SiteId) -> Self {
        Self {
            site,
            life_number: 1,
            closed_turns: 0,
            audit: AuditTrailProgress::default(),
            latest_change_time: Hlc::default(),
            version: Hlc::default(),
            config_index: 0,
            compactable_index: 0,
            purged: 0,
            last_text_index: 0,
            last_erasure_index: 0,
            level: level::FEATURE_LEVEL_1,
        }
    }

    pub(crate) fn advance_purged(&mut self, through: u64) {
        self.purged = self.purged.max(through);
        self.advance_compacted(self.purged);
    }

    pub(crate) fn advance_compacted(&mut self, through: u64) {
        self.compactable_index = self.compactable_index.max(through);
    }
}

impl ProgramVersion {
    /// The program that is running here.
    pub fn current() -> Self {
        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            level: NEWEST_FEATURE_LEVEL,
        }
    }

    /// Returns why this program cannot be a member of a group at `level`, or `None` if it can.
    pub fn incompatibility(&self, level: u16) -> Option<String> {
        let Self {
            version,
            level: known_level,
        } = self;
        (level > *known_level).then(|| {
            format!(
                "the cluster is at feature level {level}, and this program (version {version}) knows up to {known_level}: \
                 install the version that the other controllers run (izar status there shows it)"
            )
        })
    }
}

impl ReplicatedState {
    /// Number of the last audit record.
    pub fn audit_seq(&self) -> u64 {
        self.head.audit.written.size
    }

    pub fn audit_progress(&self) -> &AuditTrailProgress {
        &self.head.audit
    }

    /// The feature level of this site.
    pub fn level(&self) -> u16 {
        self.head.level
    }

    pub fn site(&self) -> &SiteId {
        &self.head.site
    }

    /// The number of the site's current life, from 1. It orders lives; a `SiteLife` is their random id.
    pub fn life_number(&self) -> u64 {
        self.head.life_number
    }

    /// Index of the last applied entry.
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Index through which members may compact their logs. A member that lacks these entries installs a snapshot.
    pub fn compactable_index(&self) -> u64 {
        self.head.compactable_index
    }

    /// The latest time in the feed of changes.
    pub fn latest_change_time(&self) -> Hlc {
        self.head.latest_change_time
    }

    /// Index of the entry that last changed the configuration.
    pub fn config_index(&self) -> u64 {
        self.head.config_index
    }
}

impl WireMessage for StateCountersRow {
    const MESSAGE_TYPE: u16 = FIRST_ROW_WIRE_TYPE;
    const MAX_PAYLOAD_BYTES: usize = MAX_ROW_BYTES;
}

impl ReplicatedRow for StateCountersRow {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        visit(&state.head);
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), Error> {
        if self.site != state.head.site {
            return Err(Error::OtherSite(self.site));
        }
        // The head is loaded first: rows of a later version that follow might not even decode.
        if let Some(reason) = ProgramVersion::current().incompatibility(self.level) {
            return Err(Error::UnsupportedLevel(reason));
        }
        state.head = self;
        Ok(())
    }
}
