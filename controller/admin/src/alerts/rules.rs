//! The alert rules: what each one checks, and what it tells people. Pure.
//!
//! Every rule has a twin with the same name in `ansible/roles/monitoring/files/alerts.yml`, for Prometheus.
//! A test in `tests/alerts` causes its fault, and sees both fire.

use std::collections::BTreeMap;

use izar_admin_types::alerts::{Alarm, Neighbour, Severity, Threshold};
use izar_admin_types::sites::Report;
use izar_common::health::gpu::{State, View};
use izar_common::health::{Machine, WorkerState};
use izar_common::id::{NodeId, SiteId};
use izar_common::wire::agent::Troubles;
use izar_config::alerts::Settings;
use izar_scheduler::fleet::AgentView;
use izar_scheduler::planner;
use izar_state::Config;
use izar_state::cluster::alerts::{Alerts, Name};
use izar_state::reports::QuotaMeter;
use izar_state::sites::conflicts::RecentConflict;

use crate::monitor::Snapshot;
use crate::monitor::history::Traffic;

mod table;
pub use table::RULES;

/// The rule that cannot use the replicated state, because it fires when nothing can be replicated.
pub const NO_LEADER: &str = "IzarNoLeader";

/// The rules for which failures that recur count as one that lasts, beside those about neighbours.
const RECURRING: &[&str] = &[
    "IzarErrorRateHigh",
    "IzarQueueRefuses",
    "IzarControllerDown",
    "IzarControllerNotReady",
    "IzarElectionsRecur",
    "IzarAgentDown",
    "IzarWorkersFail",
    "IzarWorkerSlow",
    "IzarWorkerFailsRequests",
    "IzarGpuServerFault",
    "IzarPartnerUnreachable",
];

/// A disk is nearly full below this size, or below the rule's share.
const LOW_DISK_BYTES: u64 = 2 << 30;
/// On a quiet site, one or two errors are a high rate, but no reason to wake anybody.
const FEWEST_ERRORS: u64 = 5;
/// How long a conflict between the sites is reported.
const CONFLICT_MS: u64 = 3_600_000;
/// The longest detail that is stored.
const DETAIL_CHARACTERS: usize = 300;

/// A condition that needs a person.
#[derive(Debug, Clone)]
pub struct Rule {
    pub name: &'static str,
    pub severity: Severity,
    /// How long the condition must hold before the alert fires.
    pub for_s: u64,
    pub threshold: Threshold,
    /// What is wrong, in English and in Chinese.
    pub title: [&'static str; 2],
    /// What to do first, likewise.
    pub advice: [&'static str; 2],
    check: fn(&Facts<'_>, f64, &mut Findings),
}

/// Everything that rules look at.
pub struct Facts<'a> {
    pub now_ms: u64,
    pub site: &'a SiteId,
    pub node: &'a NodeId,
    pub has_leader: bool,
    /// The Raft term.
    pub term: u64,
    pub snapshot: &'a Snapshot,
    /// The site's recent traffic; `None` in the first seconds of a controller.
    pub traffic: Option<&'a Traffic>,
    pub config: &'a Config,
    pub partner: Option<&'a Report>,
    pub conflicts: &'a [RecentConflict],
    pub last_backup_ms: Option<u64>,
    pub quotas: &'a [QuotaMeter],
    /// The alerts that have fired so far.
    pub known: &'a Alerts,
}

/// The result of one rule. Subjects that appear nowhere are fine.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// The subjects for which the condition holds, each with its value or reason.
    pub holds: BTreeMap<String, String>,
    /// The subjects without data. They keep their state. A reason is given if an operator can fix it.
    pub unknown: BTreeMap<String, Option<&'static str>>,
    /// A number for each subject and process, which changes when that restarts. It reveals failures
    /// between two evaluations. A change to 0 is a fresh start, not a failure.
    pub runs: BTreeMap<(String, String), u64>,
}

impl Rule {
    pub fn evaluate(&self, facts: &Facts<'_>) -> Findings {
        let mut findings = Findings::default();
        let limit = match self.threshold {
            Threshold::None => 0.0,
            Threshold::Seconds(limit) | Threshold::Ratio(limit) => limit,
        };
        (self.check)(facts, limit, &mut findings);

        // An agent that is away has not recovered, even if this controller has never heard of it.
        for (name, alert) in &facts.known.alerts {
            let is_open = name.rule == self.name && alert.is_firing();
            if is_open && agent_of(name).is_some_and(|agent| facts.is_missing(agent)) {
                findings.unknown.insert(name.subject.clone(), None);
            }
        }
        findings
    }
}

/// The rules that are enabled, with their changes.
pub fn enabled(settings: &Settings) -> Vec<Rule> {
    let changed = |rule: &Rule| {
        let change = settings.rules.get(rule.name).cloned().unwrap_or_default();
        let mut rule = rule.clone();
        rule.for_s = change.for_s.unwrap_or(rule.for_s);
        if let Threshold::Seconds(limit) | Threshold::Ratio(limit) = &mut rule.threshold {
            *limit = change.threshold.unwrap_or(*limit);
        }
        change.enabled.unwrap_or(true).then_some(rule)
    };
    RULES.iter().filter_map(changed).collect()
}

/// Whether failures that recur make a rule fire, although none of them lasts.
pub fn counts_recurrences(rule: &str) -> bool {
    RECURRING.contains(&rule) || Neighbour::of_rule(rule).is_some()
}

/// The agent that an alert is about, if its subject is an agent or a GPU.
pub fn agent_of(name: &Name) -> Option<&str> {
    let is_about_one = name.rule.starts_with("IzarAgent") || name.rule.starts_with("IzarGpu");
    name.subject.split('/').next().filter(|_| is_about_one)
}

impl Findings {
    fn add(&mut self, subject: impl ToString, detail: impl AsRef<str>) {
        let detail = detail.as_ref().chars().take(DETAIL_CHARACTERS);
        let plain = detail.map(|c| if c.is_control() { ' ' } else { c });
        self.holds.insert(subject.to_string(), plain.collect());
    }

    fn add_run(&mut self, subject: impl ToString, process: impl ToString, run: u64) {
        self.runs
            .insert((subject.to_string(), process.to_string()), run);
    }
}

impl Facts<'_> {
    /// An agent that was cordoned or drained is in maintenance, and may be away.
    fn is_missing(&self, agent: &str) -> bool {
        let view = self.snapshot.fleet.agents.get(agent);
        !view.is_some_and(|view| view.connected) && !self.config.standings.contains_key(agent)
    }

    fn connected(&self) -> impl Iterator<Item = (&NodeId, &AgentView)> {
        let agents = self.snapshot.fleet.agents.iter();
        agents.filter(|(_, view)| view.connected)
    }

    /// Every GPU as it was last reported, and whether its agent is connected.
    fn gpus(&self) -> impl Iterator<Item = (&NodeId, &View, bool)> {
        self.snapshot.fleet.agents.iter().flat_map(|(agent, view)| {
            let gpus = view.report.iter().flat_map(|report| &report.health.gpus);
            gpus.map(move |gpu| (agent, gpu, view.connected))
        })
    }
}

fn percent(ratio: f64) -> String {
    format!("{:.1} %", ratio * 100.0)
}

fn gpu_name(agent: &NodeId, gpu: &View) -> String {
    format!("{agent}/gpu{}", gpu.index)
}

fn slow_first_token(facts: &Facts<'_>, limit_s: f64, found: &mut Findings) {
    for (deployment, latencies) in facts.traffic.iter().flat_map(|all| &all.first_token) {
        if let Some(p95) = latencies.quantile(0.95).filter(|p95| *p95 > limit_s) {
            found.add(deployment, format!("p95 {:.0} ms", p95 * 1000.0));
        }
    }
}

fn high_error_rate(facts: &Facts<'_>, limit: f64, found: &mut Findings) {
    if let Some(traffic) = facts.traffic {
        let rate = traffic.errors as f64 / traffic.answers.max(1) as f64;
        if rate > limit && traffic.errors >= FEWEST_ERRORS {
            found.add(facts.site, percent(rate.min(1.0)));
        }
    }
}

fn refusing_queue(facts: &Facts<'_>, _: f64, found: &mut Findings) {
    if facts.traffic.is_some_and(|traffic| traffic.refused > 0) {
        found.add(facts.site, "");
    }
}

fn busy_gpu(facts: &Facts<'_>, limit: f64, found: &mut Findings) {
    const UNREPORTED: &str =
        "the driver does not report its utilization; check it with nvidia-smi, or disable the rule";
    for (agent, gpu, _) in facts.gpus().filter(|(.., connected)| *connected) {
        match gpu.utilization_percent.map(|used| f64::from(used) / 100.0) {
            Some(used) if used > limit => found.add(gpu_name(agent, gpu), percent(used)),
            None if gpu.state == State::Healthy => {
                found.unknown.insert(gpu_name(agent, gpu), Some(UNREPORTED));
            }
            _ => {}
        }
    }
}

fn gpu_in(state: State, facts: &Facts<'_>, found: &mut Findings) {
    for (agent, gpu, _) in facts.gpus().filter(|(_, gpu, _)| gpu.state == state) {
        found.add(gpu_name(agent, gpu), &gpu.reason);
    }
}

fn faulty_server(facts: &Facts<'_>, _: f64, found: &mut Findings) {
    for (agent, view) in facts.connected() {
        let fault = view.report.as_ref().map(|report| &report.health.fault);
        if let Some(fault) = fault.filter(|fault| !fault.is_empty()) {
            found.add(agent, fault);
        }
    }
}

fn no_leader(facts: &Facts<'_>, _: f64, found: &mut Findings) {
    if !facts.has_leader {
        found.add(facts.node, "");
    }
}

/// No single election is a fault, so this holds only when they recur.
fn elections(facts: &Facts<'_>, _: f64, found: &mut Findings) {
    found.add_run(facts.site, "", facts.term);
}

fn silent_controller(facts: &Facts<'_>, _: f64, found: &mut Findings) {
    for (node, reading) in &facts.snapshot.controllers {
        match reading {
            Some(reading) => found.add_run(node, "", reading.incarnation),
            None => found.add(node, ""),
        }
    }
}

fn disconnected_agent(facts: &Facts<'_>, _: f64, found: &mut Findings) {
    for (agent, view) in facts.connected() {
        if let Some(report) = &view.report
            && !facts.config.standings.contains_key(agent)
        {
            found.add_run(agent, "", report.pid.into());
        }
    }
    let planned = facts.config.plan.agents();
    for agent in facts.snapshot.fleet.agents.keys().chain(planned) {
        if facts.is_missing(agent.as_str()) {
            found.add(agent, "");
        }
    }
}

fn missing_replicas(facts: &Facts<'_>, _: f64, found: &mut Findings) {
    for (deployment, ready) in planner::ready(facts.config, &facts.snapshot.fleet) {
        if ready < facts.config.min_replicas(deployment) {
            found.add(&deployment.id, format!("{ready} / {}", deployment.replicas));
        }
    }
}

/// A worker that keeps failing alternates between loading and waiting, and starts afresh after a move.
fn failing_workers(facts: &Facts<'_>, _: f64, found: &mut Findings) {
    for place in facts.config.plan.workers.values() {
        if facts.is_missing(place.agent.as_str()) {
            found.unknown.insert(place.deployment.to_string(), None);
        }
    }
    for (agent, view) in facts.connected() {
        for worker in view.workers() {
            let process = format!("{agent}/{}", worker.worker);
            found.add_run(&worker.deployment, process, worker.restarts.into());
            let is_starting = matches!(worker.state, WorkerState::Fetching | WorkerState::Loading);
            let mut setbacks = facts.snapshot.fleet.setbacks(&worker.deployment);
            if worker.state == WorkerState::Backoff {
                found.add(&worker.deployment, format!("{agent}: {}", worker.detail));
            } else if is_starting && (worker.restarts > 0 || setbacks.next().is_some()) {
                found.unknown.insert(worker.deployment.to_string(), None);
            }
        }
    }
}

fn failed_change(facts: &Facts<'_>, _: f64, found: &mut Findings) {
    for id in facts.config.deployments.keys() {
        if let Some(failure) = facts.config.failed_change(id) {
            found.add(id, &failure.reason);
        }
    }
}

fn cloned_agent(facts: &Facts<'_>, _: f64, found: &mut Findings) {
    for (agent, _) in facts.connected().filter(|(_, view)| view.is_cloned()) {
        found.add(agent, "");
    }
}

fn slow_worker(facts: &Facts<'_>, _: f64, found: &mut Findings) {
    for (worker, reason) in facts.connected().flat_map(|(_, view)| &view.slow) {
        found.add(worker, reason);
    }
}

fn erring_worker(facts: &Facts<'_>, _: f64, found: &mut Findings) {
    for (worker, reason) in facts.connected().flat_map(|(_, view)| &view.failing) {
        found.add(worker, reason);
    }
}

fn crashing_request(facts: &Facts<'_>, _: f64, found: &mut Findings) {
    let mut crashed: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (key, deployment) in facts.snapshot.fleet.suspects.refused() {
        crashed.entry(key).or_default().push(deployment.as_str());
    }
    for (key, deployments) in crashed {
        found.add(key, deployments.join(", "));
    }
}

fn avoided_server(facts: &Facts<'_>, _: f64, found: &mut Findings) {
    for (agent, view) in facts.connected() {
        let failed: Vec<_> = view.restarts.failed().map(|id| id.as_str()).collect();
        if !failed.is_empty() {
            found.add(agent, failed.join(", "));
        }
    }
}

fn old_backup(facts: &Facts<'_>, limit_s: f64, found: &mut Findings) {
    let age_ms = facts
        .now_ms
        .saturating_sub(facts.last_backup_ms.unwrap_or(0));
    if age_ms as f64 / 1000.0 > limit_s {
        found.add(facts.site, "");
    }
}

fn controllers_differ(facts: &Facts<'_>, _: f64, found: &mut Findings) {
    let comparison = facts.snapshot.compare();
    if !comparison.differences.is_empty() {
        found.add(facts.site, comparison.differences.join("; "));
    } else if !comparison.is_complete {
        found.unknown.insert(facts.site.to_string(), None);
    }
}

/// One alert for each neighbour, however many controllers cannot use it.
fn neighbour_down(kind: Neighbour, facts: &Facts<'_>, found: &mut Findings) {
    for (node, reading) in facts.snapshot.readings() {
        for outage in reading.outages_of(kind) {
            found.add(&outage.name, format!("{node}: {}", outage.cause));
        }
    }
}

/// One alert for each controller that cannot use a neighbour.
fn cut_off_controller(kind: Neighbour, facts: &Facts<'_>, found: &mut Findings) {
    for (node, reading) in &facts.snapshot.controllers {
        let Some(reading) = reading else {
            found.unknown.insert(node.to_string(), None);
            continue;
        };
        let causes: Vec<_> = reading
            .outages_of(kind)
            .into_iter()
            .map(|one| one.cause)
            .collect();
        if !causes.is_empty() {
            found.add(node, causes.join("; "));
        }
    }
}

fn controller_alarm(alarm: Alarm, facts: &Facts<'_>, found: &mut Findings) {
    for (node, reading) in &facts.snapshot.controllers {
        match reading
            .as_ref()
            .map(|reading| reading.alarms.get(alarm.name()))
        {
            Some(Some(cause)) => found.add(node, cause),
            Some(None) => {}
            None => drop(found.unknown.insert(node.to_string(), None)),
        }
    }
}

/// One alert for a condition that several controllers may report.
fn site_alarm(alarm: Alarm, facts: &Facts<'_>, found: &mut Findings) {
    let mut readings = facts.snapshot.readings();
    if let Some(cause) = readings.find_map(|(_, reading)| reading.alarms.get(alarm.name())) {
        found.add(facts.site, cause);
    }
}

fn troubled_agent(causes: fn(&Troubles) -> &[String], facts: &Facts<'_>, found: &mut Findings) {
    for (agent, view) in facts.connected() {
        let causes = causes(&view.troubles);
        if !causes.is_empty() {
            found.add(agent, causes.join("; "));
        }
    }
}

fn clocks_apart(facts: &Facts<'_>, limit_s: f64, found: &mut Findings) {
    let readings = facts.snapshot.readings();
    let most_ms = readings.map(|(_, reading)| reading.clock_ahead_ms).max();
    if let Some(ms) = most_ms.filter(|ms| *ms as f64 / 1000.0 > limit_s) {
        found.add(facts.site, format!("{ms} ms"));
    }
}

/// Returns the detail if a machine has a problem.
type MachineCheck = fn(&Machine, &Facts<'_>, f64) -> Option<String>;

fn of_controllers(check: MachineCheck, facts: &Facts<'_>, limit: f64, found: &mut Findings) {
    for (node, reading) in &facts.snapshot.controllers {
        match reading.as_ref().and_then(|reading| reading.machine) {
            Some(machine) => check(&machine, facts, limit)
                .into_iter()
                .for_each(|detail| found.add(node, detail)),
            None => drop(found.unknown.insert(node.to_string(), None)),
        }
    }
}

fn of_agents(check: MachineCheck, facts: &Facts<'_>, limit: f64, found: &mut Findings) {
    for (agent, view) in &facts.snapshot.fleet.agents {
        if let Some(detail) = view.machine.and_then(|one| check(&one, facts, limit)) {
            found.add(agent, detail);
        }
    }
}

fn expiring(machine: &Machine, facts: &Facts<'_>, limit_s: f64) -> Option<String> {
    let left_s = machine.certificate_expires as f64 - facts.now_ms as f64 / 1000.0;
    (left_s < limit_s).then(|| izar_common::tls::dates::day(machine.certificate_expires))
}

fn nearly_full(machine: &Machine, _: &Facts<'_>, limit: f64) -> Option<String> {
    let (free, size) = (machine.disk_free_bytes, machine.disk_bytes);
    let is_low = free < LOW_DISK_BYTES || (free as f64) < limit * size as f64;
    (size > 0 && is_low).then(|| format!("{} / {} MiB", free >> 20, size >> 20))
}

fn of_partner(facts: &Facts<'_>, found: &mut Findings, holds: impl Fn(&Report) -> bool) {
    if let Some(partner) = facts.partner.filter(|partner| holds(partner)) {
        found.add(&partner.site, "");
    }
}

fn recent_conflicts(facts: &Facts<'_>, _: f64, found: &mut Findings) {
    for conflict in facts.conflicts {
        if facts.now_ms.abs_diff(conflict.at_ms) < CONFLICT_MS {
            // The strings in its JSON are its kind and its names, as in `deployment/prod`.
            let json = serde_json::json!(conflict.subject).to_string();
            let names: Vec<_> = json.split('"').skip(1).step_by(2).collect();
            found.add(names.join("/"), &conflict.field);
        }
    }
}

fn lag_s(partner: &Report) -> f64 {
    partner.outgoing.lag_ms as f64 / 1000.0
}

fn nearly_used_quota(facts: &Facts<'_>, ratio: f64, found: &mut Findings) {
    for QuotaMeter {
        project,
        key,
        unit,
        used,
        limit,
        ..
    } in facts.quotas
    {
        // A quota of 0 blocks on purpose.
        if *limit > 0 && *used as f64 / *limit as f64 >= ratio {
            let subject = key
                .as_ref()
                .map_or(project.to_string(), |key| format!("{project}/{key}"));
            found.add(subject, format!("{unit}_per_day: {used} / {limit}"));
        }
    }
}

#[cfg(test)]
mod tests;
