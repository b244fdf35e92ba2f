//! Alerts, their rules and silences.

pub use izar_config::alerts::rules::AlertThreshold;
pub use izar_state::cluster::alerts::{AlertId, AlertSilence};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum AlertSeverity {
    Critical,
    Warning,
}

impl AlertSeverity {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
        }
    }
}

/// `GET /v1/alerts`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct AlertListing {
    /// The most urgent first.
    pub alerts: Vec<AlertView>,
    pub silences: Vec<AlertSilence>,
    pub receivers: Vec<String>,
    /// Rules that cannot be evaluated, and outside services that cannot be reached.
    pub problems: Vec<String>,
}

/// An alert and its state.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AlertView {
    #[serde(flatten)]
    pub name: AlertId,
    pub status: AlertStatus,
    pub severity: AlertSeverity,
    /// When it entered this status, in Unix milliseconds.
    pub since_ms: u64,
    /// The current value or reason, or the one with which it fired.
    pub detail: String,
    /// The receivers that know about this status.
    pub notified: Vec<String>,
}

#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum AlertStatus {
    Firing,
    /// It fires, but nobody is notified.
    Silenced,
    /// Its condition has not held for long enough yet.
    Pending,
    Resolved,
}

impl AlertStatus {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Firing => "firing",
            Self::Silenced => "silenced",
            Self::Pending => "pending",
            Self::Resolved => "resolved",
        }
    }
}

/// An element of `GET /v1/alerts/rules`. Texts are in English and in Chinese.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AlertRuleView {
    pub name: String,
    pub severity: AlertSeverity,
    pub for_s: u64,
    pub threshold: AlertThreshold,
    pub title: [String; 2],
    pub advice: [String; 2],
}

/// An element of `POST /v1/alerts/test`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AlertReceiverTestResult {
    pub receiver: String,
    pub error: Option<String>,
}

/// A fault that a controller detects in itself. Each has an alert rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ControllerAlarm {
    TaskFailing,
    DataDamaged,
    KmsFailing,
    DateUnconfirmed,
    DataOverdue,
    WrongClock,
    NotReady,
    RolledBack,
    WrongSecret,
    StorageRefused,
    PartnerLifeUnconfirmed,
    ForeignBackups,
    SiteNotSelfSufficient,
}

impl ControllerAlarm {
    /// Its name in metrics and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::TaskFailing => "task",
            Self::DataDamaged => "damage",
            Self::KmsFailing => "kms",
            Self::DateUnconfirmed => "date_unconfirmed",
            Self::DataOverdue => "data_overdue",
            Self::WrongClock => "wrong_clock",
            Self::NotReady => "not_ready",
            Self::RolledBack => "old_copy",
            Self::WrongSecret => "wrong_secret",
            Self::StorageRefused => "no_room",
            Self::PartnerLifeUnconfirmed => "partner_life",
            Self::ForeignBackups => "foreign_backups",
            Self::SiteNotSelfSufficient => "site_lacks",
        }
    }
}

/// A kind of external service that controllers call. Each has an alert rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExternalServiceKind {
    Guard,
    Provider,
    Syslog,
    Redis,
    Oidc,
    AlertReceiver,
    TraceCollector,
    ObjectStore,
    Kms,
}

impl ExternalServiceKind {
    /// The kind that an alert rule is about.
    pub fn of_rule(rule: &str) -> Option<Self> {
        Some(match rule {
            "IzarGuardDown" => Self::Guard,
            "IzarProviderDown" => Self::Provider,
            "IzarSyslogDown" => Self::Syslog,
            "IzarRedisDown" => Self::Redis,
            "IzarOidcDown" => Self::Oidc,
            "IzarReceiverDown" => Self::AlertReceiver,
            "IzarTraceCollectorDown" => Self::TraceCollector,
            "IzarObjectStoreFails" => Self::ObjectStore,
            "IzarKmsFails" => Self::Kms,
            _ => return None,
        })
    }

    /// Its name in metrics and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Guard => "guard",
            Self::Provider => "provider",
            Self::Syslog => "syslog",
            Self::Redis => "redis",
            Self::Oidc => "oidc",
            Self::AlertReceiver => "receiver",
            Self::TraceCollector => "traces",
            Self::ObjectStore => "object_store",
            Self::Kms => "kms",
        }
    }
}
