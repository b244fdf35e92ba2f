//! Decides when an alert fires and when it is over. Pure.
//!
//! Every controller keeps track of how long each condition has held, so a change of leader restarts no
//! timer. Only the leader's decisions are replicated.

use std::collections::{BTreeMap, BTreeSet};

use izar_state::cluster::alerts::{Alerts, Name};

use super::rules::{Facts, Findings, Rule, counts_recurrences};
use super::streak::Streak;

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
    /// By rule.
    recurrences: BTreeMap<String, Recurrences>,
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

/// The recent failures of one rule's subjects.
#[derive(Debug, Default)]
struct Recurrences {
    /// [`Findings::runs`] of the last evaluation.
    runs: BTreeMap<(String, String), u64>,
    streaks: BTreeMap<String, Streak>,
    /// The subjects whose failures recur, each with their number.
    recurring: Vec<(String, u32)>,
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
            recurrences: BTreeMap::new(),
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

    /// The subjects whose failures recur, each with their number.
    pub fn recurring(&self) -> Vec<(Name, u32)> {
        let mut all = Vec::new();
        for (rule, recurrences) in &self.recurrences {
            for (subject, failures) in &recurrences.recurring {
                let name = Name {
                    rule: rule.clone(),
                    subject: subject.clone(),
                };
                all.push((name, *failures));
            }
        }
        all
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
        for (rule, mut found) in results {
            if counts_recurrences(rule) {
                let recurrences = self.recurrences.entry(rule.to_owned()).or_default();
                recurrences.complete(&mut found, now_ms);
            }
            let Findings { holds, unknown, .. } = found;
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

impl Recurrences {
    /// Counts the failures in `found`, and adds the subjects that are between two recurring ones.
    fn complete(&mut self, found: &mut Findings, now_ms: u64) {
        let restarted = self.restarted(std::mem::take(&mut found.runs));
        self.streaks.retain(|_, streak| !streak.is_over(now_ms));
        for subject in found.holds.keys().chain(&restarted) {
            self.streaks.entry(subject.clone()).or_default();
        }

        self.recurring.clear();
        for (subject, streak) in &mut self.streaks {
            let has_restarted = restarted.contains(subject);
            let is_unknown = found.unknown.contains_key(subject);
            match found.holds.get(subject) {
                Some(detail) => {
                    streak.fail(has_restarted, now_ms);
                    streak.detail.clone_from(detail);
                }
                None if has_restarted => streak.fail(true, now_ms),
                None if is_unknown => streak.wait(now_ms),
                None => streak.work(now_ms),
            }

            let recurs = streak.recurs(now_ms);
            if recurs {
                self.recurring.push((subject.clone(), streak.failures));
            }
            // A worker that loads again may succeed this time, so only its next failure counts.
            let holds = if is_unknown { has_restarted } else { recurs };
            if holds {
                let detail = match streak.detail.as_str() {
                    "" => format!("failures in a row: {}", streak.failures),
                    detail => detail.to_owned(),
                };
                found.holds.insert(subject.clone(), detail);
            }
        }
    }

    /// The subjects that have restarted since the last evaluation.
    fn restarted(&mut self, runs: BTreeMap<(String, String), u64>) -> BTreeSet<String> {
        let before = std::mem::replace(&mut self.runs, runs);
        let mut restarted = BTreeSet::new();
        for (process, run) in &self.runs {
            if *run != 0 && before.get(process).is_some_and(|old| old != run) {
                restarted.insert(process.0.clone());
            }
        }
        restarted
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
        play_rule("IzarGpuBusy", 100_000, is_firing, inputs)
    }

    /// Here, `r` is a restart after which the subject works, and `l` one after which it still loads.
    fn play_rule(name: &str, step_ms: usize, is_firing: bool, inputs: &str) -> String {
        let rule = RULES.iter().find(|rule| rule.name == name).unwrap();
        let mut run = 0;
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
                'l' => drop(findings.unknown.insert(name.subject.clone(), None)),
                _ => {}
            }
            run += u64::from(matches!(input, 'r' | 'l'));
            findings
                .runs
                .insert((name.subject.clone(), String::new()), run);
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
