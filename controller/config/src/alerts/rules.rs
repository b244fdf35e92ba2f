//! `[alerts.rules.NAME]`: the defaults of each rule, and how they may be changed.
//!
//! What a rule checks and says is in `alerts/rules/table.rs` of `izar-admin`, under the same name.

use anyhow::{Context, bail, ensure};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::MAX_ALERT_FIRE_OR_RESOLVE_DELAY_S;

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
pub enum AlertThreshold {
    None,
    Seconds(f64),
    /// From 0 to 1.
    Ratio(f64),
}

/// Every rule, with its default `for_s` and threshold.
pub const ALERT_RULE_DEFAULTS: &[(&str, u64, AlertThreshold)] = &[
    ("IzarFirstTokenSlow", 300, AlertThreshold::Seconds(0.5)),
    // Longer than the window, in which a single burst of errors stays visible.
    ("IzarErrorRateHigh", 90, AlertThreshold::Ratio(0.02)),
    ("IzarGpuBusy", 300, AlertThreshold::Ratio(0.9)),
    ("IzarQueueRefuses", 300, AlertThreshold::None),
    ("IzarNoLeader", 30, AlertThreshold::None),
    ("IzarControllerDown", 60, AlertThreshold::None),
    ("IzarAgentDown", 60, AlertThreshold::None),
    ("IzarAgentCloned", 0, AlertThreshold::None),
    ("IzarWorkersFail", 300, AlertThreshold::None),
    ("IzarChangeFailed", 0, AlertThreshold::None),
    ("IzarReplicasMissing", 900, AlertThreshold::None),
    ("IzarDeploymentDown", 300, AlertThreshold::None),
    ("IzarWorkerSlow", 300, AlertThreshold::None),
    ("IzarWorkerFailsRequests", 0, AlertThreshold::None),
    ("IzarRequestCrashesWorkers", 0, AlertThreshold::None),
    ("IzarServerAvoided", 60, AlertThreshold::None),
    ("IzarGpuQuarantined", 0, AlertThreshold::None),
    ("IzarGpuCordoned", 900, AlertThreshold::None),
    ("IzarGpuDegraded", 3600, AlertThreshold::None),
    ("IzarGpuServerFault", 120, AlertThreshold::None),
    ("IzarBackupOld", 7200, AlertThreshold::Seconds(7200.0)),
    (
        "IzarCertificateExpires",
        0,
        AlertThreshold::Seconds(1_209_600.0),
    ),
    (
        "IzarAgentCertificateExpires",
        0,
        AlertThreshold::Seconds(1_209_600.0),
    ),
    ("IzarDiskNearlyFull", 300, AlertThreshold::Ratio(0.05)),
    ("IzarAgentDiskNearlyFull", 300, AlertThreshold::Ratio(0.05)),
    ("IzarControllersDiffer", 0, AlertThreshold::None),
    ("IzarObjectStoreFails", 60, AlertThreshold::None),
    ("IzarClocksApart", 300, AlertThreshold::Seconds(0.5)),
    ("IzarPartnerUnreachable", 60, AlertThreshold::None),
    ("IzarPartnerLags", 120, AlertThreshold::Seconds(10.0)),
    (
        "IzarPartnerMissesWithdrawals",
        60,
        AlertThreshold::Seconds(10.0),
    ),
    ("IzarPartnerAwaited", 300, AlertThreshold::None),
    ("IzarPartnerClockDiffers", 300, AlertThreshold::Seconds(0.5)),
    ("IzarPartnerConflict", 0, AlertThreshold::None),
    ("IzarTaskFails", 0, AlertThreshold::None),
    ("IzarAgentTaskFails", 0, AlertThreshold::None),
    ("IzarDataDamaged", 0, AlertThreshold::None),
    ("IzarAgentDataDamaged", 0, AlertThreshold::None),
    ("IzarKmsFails", 30, AlertThreshold::None),
    ("IzarDateUnconfirmed", 0, AlertThreshold::None),
    ("IzarControllerClockWrong", 0, AlertThreshold::None),
    ("IzarControllerNotReady", 60, AlertThreshold::None),
    ("IzarControllerRolledBack", 0, AlertThreshold::None),
    ("IzarControllerSecretWrong", 0, AlertThreshold::None),
    ("IzarStorageRefused", 0, AlertThreshold::None),
    ("IzarPartnerLifeUnconfirmed", 0, AlertThreshold::None),
    ("IzarSiteCannotCarryOn", 30, AlertThreshold::None),
    ("IzarBackupsForeign", 0, AlertThreshold::None),
    ("IzarQuotaNearlyUsed", 60, AlertThreshold::Ratio(0.8)),
    ("IzarElectionsRecur", 60, AlertThreshold::None),
    ("IzarDataOverdue", 60, AlertThreshold::None),
    ("IzarGuardDown", 60, AlertThreshold::None),
    ("IzarProviderDown", 60, AlertThreshold::None),
    ("IzarSyslogDown", 60, AlertThreshold::None),
    ("IzarRedisDown", 60, AlertThreshold::None),
    ("IzarOidcDown", 60, AlertThreshold::None),
    ("IzarReceiverDown", 60, AlertThreshold::None),
    ("IzarTraceCollectorDown", 60, AlertThreshold::None),
];

/// The default `for_s` and threshold of a rule, if it exists.
pub fn rule_defaults(name: &str) -> Option<(u64, AlertThreshold)> {
    let (_, for_s, threshold) = ALERT_RULE_DEFAULTS
        .iter()
        .find(|(rule, ..)| *rule == name)?;
    Some((*for_s, *threshold))
}

impl Change {
    pub(super) fn check(&self, name: &str) -> anyhow::Result<()> {
        let (_, built_in) =
            rule_defaults(name).context("there is no such rule; see izar alerts rules")?;
        ensure!(
            self.for_s
                .is_none_or(|seconds| seconds <= MAX_ALERT_FIRE_OR_RESOLVE_DELAY_S),
            "for_s must be at most {MAX_ALERT_FIRE_OR_RESOLVE_DELAY_S}"
        );
        let Some(threshold) = self.threshold else {
            return Ok(());
        };
        match built_in {
            AlertThreshold::None => bail!("this rule has no threshold"),
            AlertThreshold::Seconds(_) => ensure!(
                (0.0..f64::INFINITY).contains(&threshold),
                "threshold is in seconds, and must be 0 or more"
            ),
            AlertThreshold::Ratio(default) => ensure!(
                (0.0..1.0).contains(&threshold),
                "threshold is a ratio below 1, such as {default}"
            ),
        }
        Ok(())
    }
}
