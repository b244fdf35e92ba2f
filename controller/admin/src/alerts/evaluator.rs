//! Decides when an alert fires and when it resolves. Pure.
//!
//! Every controller keeps track of how long each condition has held, so a change of leader restarts no
//! timer. Only the leader's decisions are replicated.

use std::collections::{BTreeMap, BTreeSet};

use izar_state::cluster::alerts::{AlertId, AlertTable};

use super::rules::{
    AlertRule, AlertRuleFindings, AlertRuleInputs, AlertSubjectProcess, counts_recurrences,
};
use super::streak::FailureStreak;

/// The most alerts that fire or resolve in one step, so that a Raft log entry stays small. The others follow later.
const MAX_ALERT_TRANSITIONS_PER_STEP: usize = 500;

/// Tracks the rules' conditions on one controller, and decides which alerts fire and resolve.
#[derive(Debug)]
pub struct AlertEvaluator {
    pub rules: Vec<AlertRule>,
    keep_firing_ms: u64,
    /// A condition may have held until now, so this controller resolves nothing right after its start.
    started_ms: u64,
    conditions: BTreeMap<AlertId, ObservedAlertCondition>,
    /// Subjects that had no data at the last evaluation.
    no_data: BTreeSet<AlertId>,
    /// By rule.
    recurrences: BTreeMap<String, RecurringFailures>,
    /// Why rules cannot be evaluated.
    pub problems: Vec<String>,
}

/// A rule's condition that holds for one subject, or did a moment ago.
#[derive(Debug, Clone)]
pub struct ObservedAlertCondition {
    /// `None` if it did not hold at the last evaluation.
    pub since_ms: Option<u64>,
    last_held_ms: u64,
    pub detail: String,
}

/// The recent failures of one rule's subjects.
#[derive(Debug, Default)]
struct RecurringFailures {
    /// [`AlertRuleFindings::run_ids`] of the last evaluation.
    run_ids: BTreeMap<AlertSubjectProcess, u64>,
    streaks: BTreeMap<String, FailureStreak>,
    recurring: Vec<RepeatedlyFailingSubject>,
}

/// A subject whose failures recur.
#[derive(Debug)]
struct RepeatedlyFailingSubject {
    subject: String,
    failures: u32,
}

/// The alerts that must fire, with their details, and those that must resolve.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AlertTransitions {
    pub fire: Vec<(AlertId, String)>,
    pub resolve: Vec<AlertId>,
}

impl AlertEvaluator {
    pub fn new(rules: Vec<AlertRule>, keep_firing_s: u64, now_ms: u64) -> Self {
        Self {
            rules,
            keep_firing_ms: keep_firing_s * 1000,
            started_ms: now_ms,
            conditions: BTreeMap::new(),
            no_data: BTreeSet::new(),
            recurrences: BTreeMap::new(),
            problems: Vec::new(),
        }
    }

    /// Evaluates every rule.
    pub fn evaluate_rules(&mut self, inputs: &AlertRuleInputs<'_>) {
        let evaluate = |rule: &AlertRule| (rule.name, rule.evaluate(inputs));
        self.update_conditions(self.rules.iter().map(evaluate).collect(), inputs.now_ms);
    }

    /// The conditions that hold now.
    pub fn active_conditions(&self) -> impl Iterator<Item = (&AlertId, &ObservedAlertCondition)> {
        let all = self.conditions.iter();
        all.filter(|(_, condition)| condition.since_ms.is_some())
    }

    /// The subjects whose failures recur, each with its number of failures.
    pub fn recurring_failures(&self) -> Vec<(AlertId, u32)> {
        let mut all = Vec::new();
        for (rule, recurrences) in &self.recurrences {
            for RepeatedlyFailingSubject { subject, failures } in &recurrences.recurring {
                let name = AlertId {
                    rule: rule.clone(),
                    subject: subject.clone(),
                };
                all.push((name, *failures));
            }
        }
        all
    }

    /// Compares the conditions with `alert_table`. Only the rules that `rule_filter` accepts can fire.
    pub fn transitions(
        &self,
        alert_table: &AlertTable,
        now_ms: u64,
        rule_filter: impl Fn(&str) -> bool,
    ) -> AlertTransitions {
        let is_firing = |name| {
            alert_table
                .alerts
                .get(name)
                .is_some_and(|one| one.is_firing())
        };
        let fire = self
            .active_conditions()
            .filter(|(name, one)| {
                rule_filter(&name.rule) && !is_firing(*name) && self.has_held_long_enough(name, one)
            })
            .map(|(name, condition)| (name.clone(), condition.detail.clone()));

        let has_settled = now_ms >= self.started_ms + self.keep_firing_ms;
        let is_resolved = |name: &&AlertId| {
            has_settled && !self.conditions.contains_key(name) && !self.no_data.contains(name)
        };
        let firing = alert_table.alerts.keys().filter(|name| is_firing(name));
        AlertTransitions {
            fire: fire.take(MAX_ALERT_TRANSITIONS_PER_STEP).collect(),
            resolve: firing
                .filter(is_resolved)
                .take(MAX_ALERT_TRANSITIONS_PER_STEP)
                .cloned()
                .collect(),
        }
    }

    fn has_held_long_enough(&self, name: &AlertId, condition: &ObservedAlertCondition) -> bool {
        let rule = self.rules.iter().find(|rule| rule.name == name.rule);
        rule.zip(condition.since_ms)
            .is_some_and(|(rule, since_ms)| condition.last_held_ms >= since_ms + rule.for_s * 1000)
    }

    fn update_conditions(&mut self, results: Vec<(&str, AlertRuleFindings)>, now_ms: u64) {
        let mut old_conditions = std::mem::take(&mut self.conditions);
        // The clock may have gone back. Nothing would fire or resolve until it had caught up.
        self.started_ms = self.started_ms.min(now_ms);
        for condition in old_conditions.values_mut() {
            condition.since_ms = condition.since_ms.map(|ms| ms.min(now_ms));
            condition.last_held_ms = condition.last_held_ms.min(now_ms);
        }
        self.no_data.clear();
        self.problems.clear();
        for (rule, mut findings) in results {
            if counts_recurrences(rule) {
                let recurrences = self.recurrences.entry(rule.to_owned()).or_default();
                recurrences.update_findings(&mut findings, now_ms);
            }
            let AlertRuleFindings {
                failing, no_data, ..
            } = findings;
            let name = |subject| AlertId {
                rule: rule.to_owned(),
                subject,
            };
            self.problems.extend(describe_missing_data(rule, &no_data));
            self.no_data.extend(no_data.into_keys().map(name));
            for (subject, detail) in failing {
                let name = name(subject);
                let since_ms = old_conditions.remove(&name).and_then(|old| old.since_ms);
                let condition = ObservedAlertCondition {
                    since_ms: since_ms.or(Some(now_ms)),
                    last_held_ms: now_ms,
                    detail,
                };
                self.conditions.insert(name, condition);
            }
        }
        for (name, mut condition) in old_conditions {
            if !self.no_data.contains(&name) {
                condition.since_ms = None;
                if now_ms >= condition.last_held_ms + self.keep_firing_ms {
                    continue;
                }
            }
            self.conditions.insert(name, condition);
        }
    }
}

impl RecurringFailures {
    /// Counts the failures in `findings`, and adds the subjects that are between two recurring failures.
    fn update_findings(&mut self, findings: &mut AlertRuleFindings, now_ms: u64) {
        let restarted = self.detect_restarts(std::mem::take(&mut findings.run_ids));
        self.streaks.retain(|_, streak| !streak.is_over(now_ms));
        for subject in findings.failing.keys().chain(&restarted) {
            self.streaks.entry(subject.clone()).or_default();
        }

        self.recurring.clear();
        for (subject, streak) in &mut self.streaks {
            let has_restarted = restarted.contains(subject);
            let has_no_data = findings.no_data.contains_key(subject);
            match findings.failing.get(subject) {
                Some(detail) => {
                    streak.record_failure(has_restarted, now_ms);
                    streak.detail.clone_from(detail);
                }
                None if has_restarted => streak.record_failure(true, now_ms),
                None if has_no_data => streak.record_no_data(now_ms),
                None => streak.record_success(now_ms),
            }

            let is_recurring = streak.is_recurring(now_ms);
            if is_recurring {
                self.recurring.push(RepeatedlyFailingSubject {
                    subject: subject.clone(),
                    failures: streak.failures,
                });
            }
            // A worker that loads again may succeed this time, so only its next failure counts.
            let is_failing = if has_no_data {
                has_restarted
            } else {
                is_recurring
            };
            if is_failing {
                let detail = match streak.detail.as_str() {
                    "" => format!("failures in a row: {}", streak.failures),
                    detail => detail.to_owned(),
                };
                findings.failing.insert(subject.clone(), detail);
            }
        }
    }

    /// The subjects that have restarted since the last evaluation.
    fn detect_restarts(&mut self, run_ids: BTreeMap<AlertSubjectProcess, u64>) -> BTreeSet<String> {
        let before = std::mem::replace(&mut self.run_ids, run_ids);
        let mut restarted = BTreeSet::new();
        for (process, run_id) in &self.run_ids {
            if *run_id != 0 && before.get(process).is_some_and(|old| old != run_id) {
                restarted.insert(process.subject.clone());
            }
        }
        restarted
    }
}

/// One sentence about the subjects for which a rule cannot be evaluated.
fn describe_missing_data(rule: &str, no_data: &BTreeMap<String, Option<&str>>) -> Option<String> {
    let mut explained = no_data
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
    use crate::alerts::rules::ALERT_RULES;

    /// Plays one evaluation every 100 s, of a rule that fires after 300 s and keeps firing for 150 s. In
    /// `inputs`, `x` means that the condition holds and `?` that there is no data. In the result, `F`
    /// means that the alert is firing.
    fn play(is_firing: bool, inputs: &str) -> String {
        play_rule("IzarGpuBusy", 100_000, is_firing, inputs)
    }

    /// Here, `r` is a restart after which the subject works, and `l` one after which it still loads.
    fn play_rule(name: &str, step_ms: usize, is_firing: bool, inputs: &str) -> String {
        let rule = ALERT_RULES.iter().find(|rule| rule.name == name).unwrap();
        let mut run = 0;
        let mut evaluator = AlertEvaluator::new(vec![rule.clone()], 150, 0);
        let mut known = AlertTable::default();
        let name = AlertId {
            rule: rule.name.into(),
            subject: "a1/gpu0".into(),
        };
        let alert = Alert::new(name.clone(), String::new(), 0);
        known
            .alerts
            .extend(is_firing.then(|| (name.clone(), alert.clone())));

        let step = |(now_ms, input)| {
            let mut findings = AlertRuleFindings::default();
            match input {
                'x' => drop(findings.failing.insert(name.subject.clone(), String::new())),
                '?' => drop(findings.no_data.insert(name.subject.clone(), Some("why"))),
                'l' => drop(findings.no_data.insert(name.subject.clone(), None)),
                _ => {}
            }
            run += u64::from(matches!(input, 'r' | 'l'));
            findings.run_ids.insert(
                AlertSubjectProcess {
                    subject: name.subject.clone(),
                    process: String::new(),
                },
                run,
            );
            evaluator.update_conditions(vec![(rule.name, findings)], now_ms);
            assert_eq!(evaluator.problems.len(), usize::from(input == '?'));
            let AlertTransitions { fire, resolve } =
                evaluator.transitions(&known, now_ms, |_| true);
            known
                .alerts
                .extend(fire.into_iter().map(|(name, _)| (name, alert.clone())));
            known.alerts.retain(|name, _| !resolve.contains(name));
            if known.alerts.is_empty() { '.' } else { 'F' }
        };
        (0..)
            .step_by(step_ms)
            .zip(inputs.chars())
            .map(step)
            .collect()
    }

    #[test]
    fn an_alert_fires_only_after_an_unbroken_run_and_does_not_flap() {
        assert_eq!(play(false, "xxx.xxxx.x..."), ".......FFFF..");
    }

    #[test]
    fn failures_that_recur_fire_once_and_resolve() {
        for period in ["x.", "x.....", "r", "r..", "l?..", "l????????", "x?"] {
            let inputs = period.repeat(60) + &".".repeat(30);
            let played = play_rule("IzarWorkersFail", 20_000, false, &inputs);
            let firing = played.trim_matches('.');
            assert!(
                !firing.is_empty() && !firing.contains('.'),
                "{period}: {played}"
            );
            assert!(played.ends_with('.'), "{period}: {played}");
        }
    }

    #[test]
    fn single_failures_short_bursts_and_a_long_start_do_not_fire() {
        let rare = "r................".repeat(9);
        let long_start = format!(".l{}", "?".repeat(60));
        for inputs in [
            ".r",
            ".xx",
            ".r............rrr",
            rare.as_str(),
            long_start.as_str(),
        ] {
            let inputs = inputs.to_owned() + &".".repeat(30);
            let played = play_rule("IzarWorkersFail", 20_000, false, &inputs);
            assert!(!played.contains('F'), "{inputs}: {played}");
        }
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
