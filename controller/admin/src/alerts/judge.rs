//! Decides when an alert fires and when it is over. Pure.
//!
//! Every controller keeps track of how long each condition has held, so a change of leader restarts no
//! timer. Only the leader's decisions are replicated.

use std::collections::{BTreeMap, BTreeSet};

use izar_state::cluster::alerts::{Alerts, Name};

use super::rules::{Facts, Findings, Rule};

/// Alerts that fire or resolve in one step, so that a log entry stays small. The others follow.
const CHANGES_AT_ONCE: usize = 500;

/// The conditions that one controller has seen.
#[derive(Debug)]
pub struct Judge {
    pub rules: Vec<Rule>,
    keep_firing_ms: u64,
    /// A condition may have held until now, so this controller resolves nothing right after its start.
    started_ms: u64,
    conditions: BTreeMap<Name, Condition>,
    /// Subjects that had no data at the last evaluation.
    unknown: BTreeSet<Name>,
    /// Why rules cannot be evaluated.
    pub problems: Vec<String>,
}

/// A condition that holds, or did a moment ago.
#[derive(Debug, Clone)]
pub struct Condition {
    /// `None` if it did not hold at the last evaluation.
    pub since_ms: Option<u64>,
    last_ms: u64,
    pub detail: String,
}

/// What must change in the list of alerts.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    pub fire: Vec<(Name, String)>,
    pub resolve: Vec<Name>,
}

impl Judge {
    pub fn new(rules: Vec<Rule>, keep_firing_s: u64, now_ms: u64) -> Self {
        Self {
            rules,
            keep_firing_ms: keep_firing_s * 1000,
            started_ms: now_ms,
            conditions: BTreeMap::new(),
            unknown: BTreeSet::new(),
            problems: Vec::new(),
        }
    }

    /// Evaluates every rule.
    pub fn observe(&mut self, facts: &Facts<'_>) {
        let evaluate = |rule: &Rule| (rule.name, rule.evaluate(facts));
        self.note(self.rules.iter().map(evaluate).collect(), facts.now_ms);
    }

    /// The conditions that hold now.
    pub fn holding(&self) -> impl Iterator<Item = (&Name, &Condition)> {
        let all = self.conditions.iter();
        all.filter(|(_, condition)| condition.since_ms.is_some())
    }

    /// Compares the conditions of some rules with the alerts that are known.
    pub fn verdict(&self, known: &Alerts, now_ms: u64, of: impl Fn(&str) -> bool) -> Verdict {
        let is_firing = |name| known.alerts.get(name).is_some_and(|one| one.is_firing());
        let fire = self
            .holding()
            .filter(|(name, one)| of(&name.rule) && !is_firing(*name) && self.is_ripe(name, one))
            .map(|(name, condition)| (name.clone(), condition.detail.clone()));

        let has_settled = now_ms >= self.started_ms + self.keep_firing_ms;
        let is_over = |name: &&Name| {
            has_settled && !self.conditions.contains_key(name) && !self.unknown.contains(name)
        };
        let firing = known.alerts.keys().filter(|name| is_firing(name));
        Verdict {
            fire: fire.take(CHANGES_AT_ONCE).collect(),
            resolve: firing
                .filter(is_over)
                .take(CHANGES_AT_ONCE)
                .cloned()
                .collect(),
        }
    }

    fn is_ripe(&self, name: &Name, condition: &Condition) -> bool {
        let rule = self.rules.iter().find(|rule| rule.name == name.rule);
        rule.zip(condition.since_ms)
            .is_some_and(|(rule, since_ms)| condition.last_ms >= since_ms + rule.for_s * 1000)
    }

    fn note(&mut self, results: Vec<(&str, Findings)>, now_ms: u64) {
        let mut before = std::mem::take(&mut self.conditions);
        // The clock may have gone back. Nothing would fire or resolve until it had caught up.
        self.started_ms = self.started_ms.min(now_ms);
        for condition in before.values_mut() {
            condition.since_ms = condition.since_ms.map(|ms| ms.min(now_ms));
            condition.last_ms = condition.last_ms.min(now_ms);
        }
        self.unknown.clear();
        self.problems.clear();
        for (rule, Findings { holds, unknown }) in results {
            let name = |subject| Name {
                rule: rule.to_owned(),
                subject,
            };
            self.problems.extend(describe(rule, &unknown));
            self.unknown.extend(unknown.into_keys().map(name));
            for (subject, detail) in holds {
                let name = name(subject);
                let since_ms = before.remove(&name).and_then(|old| old.since_ms);
                let condition = Condition {
                    since_ms: since_ms.or(Some(now_ms)),
                    last_ms: now_ms,
                    detail,
                };
                self.conditions.insert(name, condition);
            }
        }
        for (name, mut condition) in before {
            if !self.unknown.contains(&name) {
                condition.since_ms = None;
                if now_ms >= condition.last_ms + self.keep_firing_ms {
                    continue;
                }
            }
            self.conditions.insert(name, condition);
        }
    }
}

/// One sentence about the subjects for which a rule cannot be evaluated.
fn describe(rule: &str, unknown: &BTreeMap<String, Option<&str>>) -> Option<String> {
    let mut explained = unknown
        .iter()
        .filter_map(|(subject, reason)| Some((subject, (*reason)?)));
    let (subject, reason) = explained.next()?;
    let others = match explained.count() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    Some(format!(
        "{rule} cannot be evaluated for {subject}{others}: {reason}"
    ))
}

#[cfg(test)]
mod tests {
    use izar_state::cluster::alerts::Alert;

    use super::*;
    use crate::alerts::rules::RULES;

    /// Plays one evaluation every 100 s, of a rule that fires after 300 s and keeps firing for 150 s. In
    /// `inputs`, `x` means that the condition holds and `?` that there is no data. In the result, `F`
    /// means that the alert is firing.
    fn play(is_firing: bool, inputs: &str) -> String {
        let rule = RULES
            .iter()
            .find(|rule| rule.name == "IzarGpuBusy")
            .unwrap();
        let (mut judge, mut known) = (Judge::new(vec![rule.clone()], 150, 0), Alerts::default());
        let name = Name {
            rule: rule.name.into(),
            subject: "a1/gpu0".into(),
        };
        let alert = Alert::new(name.clone(), String::new(), 0);
        known
            .alerts
            .extend(is_firing.then(|| (name.clone(), alert.clone())));

        let step = |(now_ms, input)| {
            let mut findings = Findings::default();
            match input {
                'x' => drop(findings.holds.insert(name.subject.clone(), String::new())),
                '?' => drop(findings.unknown.insert(name.subject.clone(), Some("why"))),
                _ => {}
            }
            judge.note(vec![(rule.name, findings)], now_ms);
            assert_eq!(judge.problems.len(), usize::from(input == '?'));
            let Verdict { fire, resolve } = judge.verdict(&known, now_ms, |_| true);
            known
                .alerts
                .extend(fire.into_iter().map(|(name, _)| (name, alert.clone())));
            known.alerts.retain(|name, _| !resolve.contains(name));
            if known.alerts.is_empty() { '.' } else { 'F' }
        };
        (0..)
            .step_by(100_000)
            .zip(inputs.chars())
            .map(step)
            .collect()
    }

    #[test]
    fn an_alert_fires_only_after_an_unbroken_run_and_does_not_flap() {
        assert_eq!(play(false, "xxx.xxxx.x..."), ".......FFFF..");
    }

    #[test]
    fn missing_data_neither_fires_nor_resolves() {
        assert_eq!(play(false, "x????x????.."), ".....FFFFF..");
        assert_eq!(play(true, "????."), "FFFF.");
    }

    #[test]
    fn a_controller_that_just_started_keeps_an_alert_until_it_has_looked() {
        assert_eq!(play(true, ".xx..."), "FFFF..");
        assert_eq!(play(true, "..."), "FF.");
    }
}
