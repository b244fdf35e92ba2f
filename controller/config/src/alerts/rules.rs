//! `[alerts.rules.NAME]`: the defaults of each rule, and how they may be changed.
//!
//! What a rule checks and says is in `alerts/rules/table.rs` of `izar-admin`, under the same name.

use anyhow::{Context, bail, ensure};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::LONGEST_S;

/// What is different from a rule's defaults.
#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Change {
    /// Whether the rule is evaluated.
    pub enabled: Option<bool>,
    /// Seconds for which its condition must hold before it fires.
    pub for_s: Option<u64>,
    /// In seconds, or a ratio from 0 to 1.
    pub threshold: Option<f64>,
}

/// What a rule compares its value with.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "admin_types.alerts.Threshold")]
pub enum Threshold {
    None,
    Seconds(f64),
    /// From 0 to 1.
    Ratio(f64),
}

/// Every rule, with its default `for_s` and threshold.
pub const DEFAULTS: &[(&str, u64, Threshold)] = &[
    ("IzarFirstTokenSlow", 300, Threshold::Seconds(0.5)),
    // Longer than the window, in which a single burst of errors stays visible.
    ("IzarErrorRateHigh", 90, Threshold::Ratio(0.02)),
    ("IzarGpuBusy", 300, Threshold::Ratio(0.9)),
    ("IzarQueueRefuses", 300, Threshold::None),
    ("IzarNoLeader", 30, Threshold::None),
    ("IzarControllerDown", 60, Threshold::None),
    ("IzarAgentDown", 60, Threshold::None),
    ("IzarAgentCloned", 0, Threshold::None),
    ("IzarWorkersFail", 300, Threshold::None),
    ("IzarChangeFailed", 0, Threshold::None),
    ("IzarReplicasMissing", 900, Threshold::None),
    ("IzarWorkerSlow", 300, Threshold::None),
    ("IzarWorkerFailsRequests", 0, Threshold::None),
    ("IzarRequestCrashesWorkers", 0, Threshold::None),
    ("IzarServerAvoided", 60, Threshold::None),
    ("IzarGpuQuarantined", 0, Threshold::None),
    ("IzarGpuCordoned", 900, Threshold::None),
    ("IzarGpuDegraded", 3600, Threshold::None),
    ("IzarGpuServerFault", 120, Threshold::None),
    ("IzarBackupOld", 7200, Threshold::Seconds(7200.0)),
    ("IzarCertificateExpires", 0, Threshold::Seconds(1_209_600.0)),
    (
        "IzarAgentCertificateExpires",
        0,
        Threshold::Seconds(1_209_600.0),
    ),
    ("IzarDiskNearlyFull", 300, Threshold::Ratio(0.05)),
    ("IzarAgentDiskNearlyFull", 300, Threshold::Ratio(0.05)),
    ("IzarControllersDiffer", 0, Threshold::None),
    ("IzarObjectStoreFails", 60, Threshold::None),
    ("IzarClocksApart", 300, Threshold::Seconds(0.5)),
    ("IzarPartnerUnreachable", 60, Threshold::None),
    ("IzarPartnerLags", 120, Threshold::Seconds(10.0)),
    ("IzarPartnerMissesWithdrawals", 60, Threshold::Seconds(10.0)),
    ("IzarPartnerAwaited", 300, Threshold::None),
    ("IzarPartnerClockDiffers", 300, Threshold::Seconds(0.5)),
    ("IzarPartnerConflict", 0, Threshold::None),
    ("IzarTaskFails", 0, Threshold::None),
    ("IzarAgentTaskFails", 0, Threshold::None),
    ("IzarDataDamaged", 0, Threshold::None),
    ("IzarAgentDataDamaged", 0, Threshold::None),
    ("IzarKmsFails", 30, Threshold::None),
    ("IzarDateUnconfirmed", 0, Threshold::None),
    ("IzarControllerClockWrong", 0, Threshold::None),
    ("IzarControllerNotReady", 60, Threshold::None),
    ("IzarControllerRolledBack", 0, Threshold::None),
    ("IzarControllerSecretWrong", 0, Threshold::None),
    ("IzarStorageRefused", 0, Threshold::None),
    ("IzarPartnerLifeUnconfirmed", 0, Threshold::None),
    ("IzarBackupsForeign", 0, Threshold::None),
    ("IzarQuotaNearlyUsed", 60, Threshold::Ratio(0.8)),
    ("IzarElectionsRecur", 60, Threshold::None),
    ("IzarDataOverdue", 60, Threshold::None),
    ("IzarGuardDown", 60, Threshold::None),
    ("IzarProviderDown", 60, Threshold::None),
    ("IzarSyslogDown", 60, Threshold::None),
    ("IzarRedisDown", 60, Threshold::None),
    ("IzarOidcDown", 60, Threshold::None),
    ("IzarReceiverDown", 60, Threshold::None),
    ("IzarTraceCollectorDown", 60, Threshold::None),
];

/// The default `for_s` and threshold of a rule, if it exists.
pub fn defaults(name: &str) -> Option<(u64, Threshold)> {
    let (_, for_s, threshold) = DEFAULTS.iter().find(|(rule, ..)| *rule == name)?;
    Some((*for_s, *threshold))
}

impl Change {
    pub(super) fn check(&self, name: &str) -> anyhow::Result<()> {
        let (_, built_in) =
            defaults(name).context("there is no such rule; see izar alerts rules")?;
        ensure!(
            self.for_s.is_none_or(|seconds| seconds <= LONGEST_S),
            "for_s must be at most {LONGEST_S}"
        );
        let Some(threshold) = self.threshold else {
            return Ok(());
        };
        match built_in {
            Threshold::None => bail!("this rule has no threshold"),
            Threshold::Seconds(_) => ensure!(
                (0.0..f64::INFINITY).contains(&threshold),
                "threshold is in seconds, and must be 0 or more"
            ),
            Threshold::Ratio(default) => ensure!(
                (0.0..1.0).contains(&threshold),
                "threshold is a ratio below 1, such as {default}"
            ),
        }
        Ok(())
    }
}
