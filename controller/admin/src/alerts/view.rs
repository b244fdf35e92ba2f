//! Alerts, silences and rules as the admin API shows them. Pure.

use izar_admin_types::alerts::{
    AlertListing, AlertRuleView, AlertSeverity, AlertStatus, AlertView,
};
use izar_state::cluster::alerts::{AlertId, AlertTable};

use super::evaluator::AlertEvaluator;
use super::rules::{ALERT_RULES, AlertRule};
use crate::monitor::SiteHealthSnapshot;

impl From<&AlertRule> for AlertRuleView {
    fn from(rule: &AlertRule) -> Self {
        Self {
            name: rule.name.to_owned(),
            severity: rule.severity,
            for_s: rule.for_s,
            threshold: rule.threshold,
            title: rule.title.map(str::to_owned),
            advice: rule.advice.map(str::to_owned),
        }
    }
}

pub(super) fn listing(
    evaluator: &AlertEvaluator,
    alert_table: &AlertTable,
    receivers: Vec<String>,
    snapshot: &SiteHealthSnapshot,
    now_ms: u64,
) -> AlertListing {
    let mut alerts = Vec::new();
    let mut active_conditions: std::collections::BTreeMap<_, _> =
        evaluator.active_conditions().collect();
    for (name, alert) in &alert_table.alerts {
        let status = match alert_table.active_silence(name, now_ms) {
            _ if !alert.is_firing() => AlertStatus::Resolved,
            Some(_) => AlertStatus::Silenced,
            None => AlertStatus::Firing,
        };
        let current = alert
            .is_firing()
            .then(|| active_conditions.remove(name))
            .flatten();
        alerts.push(AlertView {
            name: name.clone(),
            status,
            severity: severity(name),
            since_ms: alert.changed_ms(),
            detail: current
                .map_or(&alert.detail, |condition| &condition.detail)
                .clone(),
            notified: alert.notified.iter().cloned().collect(),
        });
    }
    alerts.extend(
        active_conditions
            .into_iter()
            .map(|(name, condition)| AlertView {
                name: name.clone(),
                status: AlertStatus::Pending,
                severity: severity(name),
                since_ms: condition.since_ms.unwrap_or(now_ms),
                detail: condition.detail.clone(),
                notified: Vec::new(),
            }),
    );
    alerts.sort_by_key(|alert| (alert.status, alert.severity));

    let mut problems = evaluator.problems.clone();
    for (node, reading) in snapshot.readings() {
        let node_problems = reading.problems.iter();
        problems.extend(node_problems.map(|problem| format!("{node}: {problem}")));
    }
    let silences = alert_table
        .silences
        .values()
        .filter(|silence| silence.until_ms > now_ms);
    AlertListing {
        alerts,
        silences: silences.cloned().collect(),
        receivers,
        problems,
    }
}

fn severity(name: &AlertId) -> AlertSeverity {
    let rule = ALERT_RULES.iter().find(|rule| rule.name == name.rule);
    rule.map_or(AlertSeverity::Warning, |rule| rule.severity)
}
