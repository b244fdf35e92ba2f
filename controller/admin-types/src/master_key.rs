//! The progress of a rotation of the master key.

use std::collections::BTreeSet;

use izar_common::id::{NodeId, SiteId};
use izar_config::secrets::HeldMasterKeyIds;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What a controller says about its master keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MasterKeyReport {
    pub held: HeldMasterKeyIds,
    /// Counts the steps that its site has taken.
    pub round: u64,
    /// The keys that its data may be sealed with.
    pub in_use: BTreeSet<String>,
    pub resealing: Option<ResealingProgress>,
}

/// How far a controller has moved its data to the new key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ResealingProgress {
    pub pass: ResealingStage,
    /// Texts on this controller.
    pub total: u64,
    /// Texts that this pass has read.
    pub checked: u64,
    /// Those of them that no key opens. They are left as they are.
    pub unreadable: u64,
    /// Texts that all passes have sealed again.
    pub resealed: u64,
    /// Why it makes no progress.
    pub problem: Option<String>,
}

/// A controller reseals, waits until all others have, and then checks that nothing is left.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum ResealingStage {
    #[default]
    First,
    Waiting,
    Checking,
    Done,
}

/// A controller of either site.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ControllerMasterKeyStatus {
    pub site: SiteId,
    pub node: NodeId,
    /// Absent if it did not answer.
    pub report: Option<MasterKeyReport>,
}

/// How far the replacement of the master key is, at both sites.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct MasterKeyRotationStatus {
    /// The key that the answering controller seals with.
    pub current: String,
    pub stage: MasterKeyRotationStage,
    /// What keeps any step from being taken.
    pub obstacle: Option<String>,
    pub controllers: Vec<ControllerMasterKeyStatus>,
}

/// The steps of a replacement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum MasterKeyRotationStage {
    /// There is only one key.
    Idle,
    /// There is an obstacle.
    Blocked,
    /// Not all controllers accept the new key yet.
    Accepting,
    /// All accept it, so each may start to use it.
    Switching,
    Resealing,
    /// Nothing needs the previous key.
    Removable,
}

impl MasterKeyReport {
    /// Whether the controller knows only one key.
    pub fn is_idle(&self) -> bool {
        self.held.next.is_none() && self.held.previous.is_none() && self.in_use.len() <= 1
    }

    /// Whether all its data is sealed with its current key.
    pub fn needs_only_current(&self) -> bool {
        self.in_use.iter().eq([&self.held.current])
    }
}

impl MasterKeyRotationStatus {
    /// Whether all controllers of both sites use one key, and are at least this far.
    pub fn have_reached(&self, pass: ResealingStage) -> bool {
        let has_reached = |report: &MasterKeyReport| {
            report.needs_only_current()
                || report
                    .resealing
                    .as_ref()
                    .is_some_and(|resealing| resealing.pass >= pass)
        };
        self.obstacle.is_none() && self.have_switched() && self.reports().all(has_reached)
    }

    /// Whether all controllers seal with one key, and have no next one.
    pub fn have_switched(&self) -> bool {
        self.sealing_keys().len() == 1
    }

    /// The keys that any controller seals with, now or soon.
    pub fn sealing_keys(&self) -> BTreeSet<String> {
        self.reports()
            .flat_map(|report| report.held.sealing_keys())
            .cloned()
            .collect()
    }

    /// The reports of the controllers that answered.
    pub fn reports(&self) -> impl Iterator<Item = &MasterKeyReport> {
        self.controllers.iter().flat_map(|holder| &holder.report)
    }
}
