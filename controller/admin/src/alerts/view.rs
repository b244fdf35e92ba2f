//! Alerts, silences and rules as the admin API shows them. Pure.

use izar_admin_types::alerts::{AlertView, Listing, RuleView, Severity, Status};
use izar_state::cluster::alerts::{Alerts, Name};

use super::judge::Judge;
use super::rules::{RULES, Rule};
use crate::monitor::Snapshot;

impl From<&Rule> for RuleView {
    fn from(rule: &Rule) -> Self {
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
    judge: &Judge,
    known: &Alerts,
    receivers: Vec<String>,
    snapshot: &Snapshot,
    now_ms: u64,
) -> Listing {
    let mut alerts = Vec::new();
    let mut holding: std::collections::BTreeMap<_, _> = judge.holding().collect();
    for (name, alert) in &known.alerts {
        let status = match known.silence(name, now_ms) {
            _ if !alert.is_firing() => Status::Resolved,
            Some(_) => Status::Silenced,
            None => Status::Firing,
        };
        let current = alert.is_firing().then(|| holding.remove(name)).flatten();
        alerts.push(AlertView {
            name: name.clone(),
            status,
            severity: severity(name),
            since_ms: alert.changed_ms(),
            detail: current.map_or(&alert.detail, |now| &now.detail).clone(),
            notified: alert.notified.iter().cloned().collect(),
        });
    }
    alerts.extend(holding.into_iter().map(|(name, condition)| AlertView {
        name: name.clone(),
        status: Status::Pending,
        severity: severity(name),
        since_ms: condition.since_ms.unwrap_or(now_ms),
        detail: condition.detail.clone(),
        notified: Vec::new(),
    }));
    alerts.sort_by_key(|alert| (alert.status, alert.severity));

    let mut problems = judge.problems.clone();
    for (node, reading) in snapshot.readings() {
        let own = reading.problems.iter();
        problems.extend(own.map(|problem| format!("{node}: {problem}")));
    }
    let silences = known.silences.values().filter(|one| one.until_ms > now_ms);
    Listing {
        alerts,
        silences: silences.cloned().collect(),
        receivers,
        problems,
    }
}

fn severity(name: &Name) -> Severity {
    let rule = RULES.iter().find(|rule| rule.name == name.rule);
    rule.map_or(Severity::Warning, |rule| rule.severity)
}
