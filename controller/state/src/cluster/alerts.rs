//! Alerts that have fired, which receivers know about them, and silences.
//!
//! They are replicated so that a new leader neither repeats a notification nor drops one. They belong to
//! one site. Whether an alert should fire is decided elsewhere (`izar_admin::alerts`).

use std::collections::{BTreeMap, BTreeSet};

use izar_common::wire::{WireMessage, level};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::LocalSiteOperationalState;
use crate::base::journal::ApplyJournal;
use crate::base::rejection::{CommandRejection, check_capacity};
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedState};

/// How long a resolved alert stays in the list.
const RESOLVED_ALERT_RETENTION_MS: u64 = 86_400_000;
/// Silences per site. Operators create them by hand.
const MAX_ALERT_SILENCES: usize = 1_000;

/// A rule, and the thing that it is about: a deployment, a node, a GPU or a site.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct AlertId {
    pub rule: String,
    pub subject: String,
}

/// An alert that fires, or did within the last day. Times are Unix milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alert {
    pub name: AlertId,
    /// The value or the reason when it fired.
    pub detail: String,
    pub fired_ms: u64,
    pub resolved_ms: Option<u64>,
    /// It was silenced when it resolved, so nobody is notified any more.
    pub is_muted: bool,
    /// The receivers that know about its last change.
    pub notified: BTreeSet<String>,
}

/// Stops the notifications of a rule for some time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AlertSilence {
    /// An empty subject stands for all.
    pub name: AlertId,
    pub until_ms: u64,
    pub reason: String,
    /// The administrator who set it.
    pub author: String,
}

/// A change to the alerts. Repeating one has no further effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AlertCommand {
    /// The result of an evaluation: alerts that fire, with their details, and alerts that are over.
    Update {
        fire: Vec<(AlertId, String)>,
        resolve: Vec<AlertId>,
    },
    /// A receiver has accepted a notification. See [`Alert::last_change`].
    Notified {
        receiver: String,
        alerts: Vec<(AlertId, u64)>,
    },
    Silence(AlertSilence),
    Unsilence(AlertId),
}

/// The alerts and silences of a site.
#[derive(Debug, Clone, Default)]
pub struct AlertTable {
    pub alerts: BTreeMap<AlertId, Alert>,
    pub silences: BTreeMap<AlertId, AlertSilence>,
}

impl Alert {
    pub fn new(name: AlertId, detail: String, fired_ms: u64) -> Self {
        Self {
            name,
            detail,
            fired_ms,
            resolved_ms: None,
            is_muted: false,
            notified: BTreeSet::new(),
        }
    }

    pub fn is_firing(&self) -> bool {
        self.resolved_ms.is_none()
    }

    /// When it last fired or resolved.
    pub fn changed_ms(&self) -> u64 {
        self.resolved_ms.unwrap_or(self.fired_ms)
    }

    /// Identifies its last change.
    pub fn last_change(&self) -> (AlertId, u64) {
        (self.name.clone(), self.changed_ms())
    }
}

impl AlertCommand {
    /// The feature level that knows it.
    pub(crate) fn level(&self) -> u16 {
        match self {
            Self::Update { .. }
            | Self::Notified { .. }
            | Self::Silence(..)
            | Self::Unsilence(..) => level::FEATURE_LEVEL_5,
        }
    }

    /// See [`crate::command::Command::estimated_bytes`].
    pub(crate) fn estimated_bytes(&self) -> usize {
        /// A rule, a subject and a detail, or a reason and an author.
        const MAX_ALERT_BYTES: usize = 1_500;
        MAX_ALERT_BYTES
            * match self {
                Self::Update { fire, resolve } => fire.len() + resolve.len(),
                Self::Notified { alerts, .. } => alerts.len(),
                Self::Silence(_) | Self::Unsilence(_) => 1,
            }
    }
}

impl AlertTable {
    /// The silence that covers an alert for the longest time.
    pub fn active_silence(&self, name: &AlertId, now_ms: u64) -> Option<&AlertSilence> {
        let whole_rule = AlertId {
            rule: name.rule.clone(),
            subject: String::new(),
        };
        [name, &whole_rule]
            .into_iter()
            .filter_map(|name| self.silences.get(name))
            .filter(|silence| silence.until_ms > now_ms)
            .max_by_key(|silence| silence.until_ms)
    }

    /// The alerts that a receiver must be notified of.
    pub fn pending_for(&self, receiver: &str, now_ms: u64) -> impl Iterator<Item = &Alert> {
        self.alerts.values().filter(move |alert| {
            !alert.is_muted
                && !alert.notified.contains(receiver)
                && self.active_silence(&alert.name, now_ms).is_none()
        })
    }

    pub(crate) fn has_expired(&self, now_ms: u64) -> bool {
        self.alerts
            .values()
            .any(|alert| is_past_retention(alert, now_ms))
            || self
                .silences
                .values()
                .any(|silence| silence.until_ms <= now_ms)
    }

    /// Fires and resolves alerts. Returns those that changed.
    pub fn update(
        &mut self,
        fire: &[(AlertId, String)],
        resolve: &[AlertId],
        now_ms: u64,
    ) -> Vec<Alert> {
        let mut changed = Vec::new();
        for (name, detail) in fire {
            if !self.alerts.get(name).is_some_and(Alert::is_firing) {
                changed.push(Alert::new(name.clone(), detail.clone(), now_ms));
            }
        }
        let known = resolve.iter().filter_map(|name| self.alerts.get(name));
        changed.extend(known.filter(|alert| alert.is_firing()).map(|alert| Alert {
            // The two times must differ, because they identify notifications.
            resolved_ms: Some(now_ms.max(alert.fired_ms + 1)),
            is_muted: self.active_silence(&alert.name, now_ms).is_some(),
            notified: BTreeSet::new(),
            ..alert.clone()
        }));
        for alert in &changed {
            self.alerts.insert(alert.name.clone(), alert.clone());
        }
        changed
    }

    /// Records that a receiver knows about some changes. Returns the alerts that have not changed again since.
    pub fn mark_notified(&mut self, receiver: &str, changes: &[(AlertId, u64)]) -> Vec<Alert> {
        let mark = |(name, changed_ms): &(AlertId, u64)| {
            let alert = self.alerts.get_mut(name)?;
            (alert.changed_ms() == *changed_ms).then(|| {
                alert.notified.insert(receiver.to_owned());
                alert.clone()
            })
        };
        changes.iter().filter_map(mark).collect()
    }

    /// Removes and returns old alerts and the silences that have ended.
    pub fn remove_expired(&mut self, now_ms: u64) -> Self {
        let alerts = self
            .alerts
            .extract_if(.., |_, silence| is_past_retention(silence, now_ms));
        let silences = self
            .silences
            .extract_if(.., |_, silence| silence.until_ms <= now_ms);
        Self {
            alerts: alerts.collect(),
            silences: silences.collect(),
        }
    }
}

impl LocalSiteOperationalState {
    pub(crate) fn expire_alerts(&mut self, journal: &mut ApplyJournal, now_ms: u64) {
        let AlertTable { alerts, silences } = self.alerts.remove_expired(now_ms);
        alerts.values().for_each(|alert| journal.delete(alert));
        silences
            .values()
            .for_each(|silence| journal.delete(silence));
    }
}

fn is_past_retention(alert: &Alert, now_ms: u64) -> bool {
    let resolved_ms = alert.resolved_ms;
    resolved_ms.is_some_and(|ms| ms.saturating_add(RESOLVED_ALERT_RETENTION_MS) <= now_ms)
}

impl ReplicatedState {
    pub fn alerts(&self) -> &AlertTable {
        &self.cluster.alerts
    }

    pub(crate) fn apply_alert_command(
        &mut self,
        journal: &mut ApplyJournal,
        command: &AlertCommand,
    ) -> Result<(), CommandRejection> {
        match command {
            AlertCommand::Update { fire, resolve } => {
                for alert in self
                    .cluster
                    .alerts
                    .update(fire, resolve, journal.proposed_at.ms())
                {
                    journal.save(&alert);
                    let event = match (alert.is_firing(), alert.name, alert.detail) {
                        (true, alert, detail) => AuditEvent::AlertFired { alert, detail },
                        (false, alert, _) => AuditEvent::AlertResolved { alert },
                    };
                    self.audit(journal, event);
                }
            }
            AlertCommand::Notified { receiver, alerts } => {
                for alert in self.cluster.alerts.mark_notified(receiver, alerts) {
                    journal.save(&alert);
                }
            }
            AlertCommand::Silence(silence) => {
                let silences = &mut self.cluster.alerts.silences;
                if !silences.contains_key(&silence.name) {
                    check_capacity(silences.len(), MAX_ALERT_SILENCES, "silences")?;
                }
                journal.save(silence);
                silences.insert(silence.name.clone(), silence.clone());
            }
            AlertCommand::Unsilence(name) => {
                let removed = self.cluster.alerts.silences.remove(name);
                journal.delete(&removed.ok_or(CommandRejection::UnknownSilence)?);
            }
        }
        Ok(())
    }

    /// Lowers the times of alerts from a clock that was ahead. Otherwise, such an alert would stay listed, and end for
    /// its receivers, only at that future time.
    pub(crate) fn correct_alert_times(&mut self, journal: &mut ApplyJournal) {
        let mut alerts = std::mem::take(&mut self.cluster.alerts.alerts);
        for alert in alerts.values_mut() {
            let changed_ms = self.site_date.clamp_future_ms(alert.changed_ms());
            if changed_ms < alert.changed_ms() {
                alert.fired_ms = alert.fired_ms.min(changed_ms.saturating_sub(1));
                alert.resolved_ms = alert.resolved_ms.map(|_| changed_ms);
                journal.save(alert);
            }
        }
        self.cluster.alerts.alerts = alerts;
    }
}

impl WireMessage for Alert {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 28;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for Alert {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        rows::json_id(&self.name)
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        rows::sorted_by_id(state.cluster.alerts.alerts.values()).for_each(visit);
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.cluster.alerts.alerts.insert(self.name.clone(), self);
        Ok(())
    }
}

impl WireMessage for AlertSilence {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 29;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for AlertSilence {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        rows::json_id(&self.name)
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        rows::sorted_by_id(state.cluster.alerts.silences.values()).for_each(visit);
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state
            .cluster
            .alerts
            .silences
            .insert(self.name.clone(), self);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::fixture::apply;
    use crate::tests::state;

    fn name(subject: &str) -> AlertId {
        AlertId {
            rule: "IzarAgentDown".into(),
            subject: subject.into(),
        }
    }

    fn order(state: &mut ReplicatedState, order: AlertCommand) {
        apply(state, vec![Command::Alerts(order)]);
    }

    fn update(state: &mut ReplicatedState, fire: &[&str], resolve: &[&str]) {
        let fire = fire.iter().map(|one| (name(one), String::new())).collect();
        let resolve = resolve.iter().copied().map(name).collect();
        order(state, AlertCommand::Update { fire, resolve });
    }

    fn due(state: &ReplicatedState, receiver: &str) -> Vec<(AlertId, u64)> {
        state
            .cluster
            .alerts
            .pending_for(receiver, 0)
            .map(Alert::last_change)
            .collect()
    }

    fn notified(state: &mut ReplicatedState, alerts: Vec<(AlertId, u64)>) {
        let receiver = "mail".into();
        order(state, AlertCommand::Notified { receiver, alerts });
    }

    #[test]
    fn each_receiver_is_notified_once_of_each_change() {
        let mut state = state();
        update(&mut state, &["a1"], &[]);
        let fired = due(&state, "mail");
        notified(&mut state, fired.clone());
        update(&mut state, &["a1"], &[]);
        assert_eq!(
            (due(&state, "mail"), due(&state, "chat")),
            (vec![], fired.clone())
        );

        update(&mut state, &[], &["a1"]);
        notified(&mut state, fired);
        let resolved = due(&state, "mail");
        assert_eq!(resolved.len(), 1, "a late confirmation is for the firing");
        notified(&mut state, resolved);
        assert_eq!(due(&state, "mail"), []);
        assert!(!state.has_expired(0) && state.has_expired(u64::MAX));
    }

    #[test]
    fn a_silence_delays_what_still_fires_and_swallows_what_resolves() {
        let mut state = state();
        let silence = AlertSilence {
            name: name(""),
            until_ms: u64::MAX,
            reason: "moving racks".into(),
            author: "alice".into(),
        };
        order(&mut state, AlertCommand::Silence(silence));
        update(&mut state, &["a1", "a2"], &[]);
        update(&mut state, &[], &["a1"]);
        assert_eq!(due(&state, "mail"), []);

        order(&mut state, AlertCommand::Unsilence(name("")));
        let names: Vec<_> = due(&state, "mail").into_iter().map(|due| due.0).collect();
        assert_eq!(names, [name("a2")]);
    }
}
