//! The alert rules: what each one checks, and what it tells people. Pure.
//!
//! Every rule has a twin with the same name in `ansible/roles/monitoring/files/alerts.yml`, for Prometheus.
//! A test in `tests/alerts` causes its fault, and sees both fire.

use std::collections::BTreeMap;

use izar_admin_types::alerts::{
    AlertSeverity, AlertThreshold, ControllerAlarm, ExternalServiceKind,
};
use izar_admin_types::sites::PartnerSiteReport;
use izar_common::health::gpu::{GpuState, GpuStatus};
use izar_common::health::{MachineStatus, WorkerState};
use izar_common::id::{NodeId, SiteId};
use izar_common::wire::agent::AgentIncidents;
use izar_config::alerts::AlertSettings;
use izar_scheduler::fleet::AgentView;
use izar_scheduler::planner;
use izar_state::ReplicatedConfig;
use izar_state::cluster::alerts::{AlertId, AlertTable};
use izar_state::reports::QuotaUsage;
use izar_state::sites::conflicts::RecentCrossSiteConflict;

use crate::monitor::SiteHealthSnapshot;
use crate::monitor::history::TrafficCounters;
use crate::monitor::latencies::LatencyBucketCounts;

mod table;
pub use table::ALERT_RULES;

/// The rule that cannot use the replicated state, because it fires when nothing can be replicated.
pub const NO_LEADER_ALERT_NAME: &str = "IzarNoLeader";

const SLOW_FIRST_TOKEN_RULE: &str = "IzarFirstTokenSlow";
const DEPLOYMENT_DOWN_RULE: &str = "IzarDeploymentDown";

/// The rules for which recurring failures count as one lasting failure, besides those about external services.
const RECURRING_FAILURE_ALERT_NAMES: &[&str] = &[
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
const LOW_DISK_ALERT_BYTES: u64 = 2 << 30;
/// On a quiet site, one or two errors are a high rate, but no reason to wake anybody.
const MIN_ERRORS_TO_ALERT: u64 = 5;
/// How long a conflict between the sites is reported.
const SITE_CONFLICT_ALERT_DURATION_MS: u64 = 3_600_000;
/// The longest detail that is stored.
const MAX_ALERT_DETAIL_CHARS: usize = 300;

/// An alert rule: a condition that needs a person's attention.
#[derive(Debug, Clone)]
pub struct AlertRule {
    pub name: &'static str,
    pub severity: AlertSeverity,
    /// How long the condition must hold before the alert fires.
    pub for_s: u64,
    pub threshold: AlertThreshold,
    /// What is wrong, in English and in Chinese.
    pub title: [&'static str; 2],
    /// What to do first, likewise.
    pub advice: [&'static str; 2],
    check: fn(&AlertRuleInputs<'_>, f64, &mut AlertRuleFindings),
}

/// Everything that rules look at.
pub struct AlertRuleInputs<'a> {
    pub now_ms: u64,
    pub site: &'a SiteId,
    pub node: &'a NodeId,
    pub has_leader: bool,
    /// The Raft term.
    pub term: u64,
    pub snapshot: &'a SiteHealthSnapshot,
    /// The site's recent traffic; `None` in the first seconds of a controller.
    pub traffic: Option<&'a TrafficCounters>,
    pub config: &'a ReplicatedConfig,
    pub partner: Option<&'a PartnerSiteReport>,
    pub conflicts: &'a [RecentCrossSiteConflict],
    pub last_backup_ms: Option<u64>,
    pub quotas: &'a [QuotaUsage],
    /// The alerts that have fired so far.
    pub alerts: &'a AlertTable,
}

/// The result of one rule. Subjects that appear nowhere are fine.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AlertRuleFindings {
    /// The subjects for which the condition holds, each with its value or reason.
    pub failing: BTreeMap<String, String>,
    /// The subjects without data. They keep their state. A reason is given if an operator can fix it.
    pub no_data: BTreeMap<String, Option<&'static str>>,
    /// A number for each subject and process, which changes when the process restarts. It reveals failures between two
    /// evaluations. A change to 0 is a fresh start, not a failure.
    pub run_ids: BTreeMap<AlertSubjectProcess, u64>,
}

/// One of the processes of a rule's subject.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AlertSubjectProcess {
    pub subject: String,
    pub process: String,
}

/// A GPU as its agent last reported it.
struct ReportedGpu<'a> {
    agent: &'a NodeId,
    gpu: &'a GpuStatus,
    is_agent_connected: bool,
}

impl AlertRule {
    pub fn evaluate(&self, inputs: &AlertRuleInputs<'_>) -> AlertRuleFindings {
        let mut findings = AlertRuleFindings::default();
        let limit = match self.threshold {
            AlertThreshold::None => 0.0,
            AlertThreshold::Seconds(limit) | AlertThreshold::Ratio(limit) => limit,
        };
        (self.check)(inputs, limit, &mut findings);

        // A disconnected agent has not recovered, even if this controller has never had a report from it.
        for (name, alert) in &inputs.alerts.alerts {
            let is_open = name.rule == self.name && alert.is_firing();
            if is_open && agent_of(name).is_some_and(|agent| inputs.is_agent_missing(agent)) {
                findings.no_data.insert(name.subject.clone(), None);
            }
        }
        findings
    }
}

/// The rules that are enabled, with the overrides from the settings.
pub fn enabled_rules(settings: &AlertSettings) -> Vec<AlertRule> {
    let with_overrides = |rule: &AlertRule| {
        let overrides = settings.rules.get(rule.name).cloned().unwrap_or_default();
        let mut rule = rule.clone();
        rule.for_s = overrides.for_s.unwrap_or(rule.for_s);
        if let AlertThreshold::Seconds(limit) | AlertThreshold::Ratio(limit) = &mut rule.threshold {
            *limit = overrides.threshold.unwrap_or(*limit);
        }
        if rule.name == SLOW_FIRST_TOKEN_RULE && !settings.allow_for_long_prompts {
            rule.check = slow_first_token;
        }
        overrides.enabled.unwrap_or(true).then_some(rule)
    };
    ALERT_RULES.iter().filter_map(with_overrides).collect()
}

/// Whether failures that recur make a rule fire, although none of them lasts.
pub fn counts_recurrences(rule: &str) -> bool {
    RECURRING_FAILURE_ALERT_NAMES.contains(&rule) || ExternalServiceKind::of_rule(rule).is_some()
}

/// The agent that an alert is about, if its subject is an agent or a GPU.
pub fn agent_of(name: &AlertId) -> Option<&str> {
    let is_about_agent = name.rule.starts_with("IzarAgent") || name.rule.starts_with("IzarGpu");
    name.subject.split('/').next().filter(|_| is_about_agent)
}

impl AlertRuleFindings {
    fn add(&mut self, subject: impl ToString, detail: impl AsRef<str>) {
        let detail = detail.as_ref().chars().take(MAX_ALERT_DETAIL_CHARS);
        let plain = detail.map(|c| if c.is_control() { ' ' } else { c });
        self.failing.insert(subject.to_string(), plain.collect());
    }

    fn add_run_id(&mut self, subject: impl ToString, process: impl ToString, run_id: u64) {
        let key = AlertSubjectProcess {
            subject: subject.to_string(),
            process: process.to_string(),
        };
        self.run_ids.insert(key, run_id);
    }
}

impl AlertRuleInputs<'_> {
    /// An agent that was cordoned or drained is in maintenance, and may be disconnected.
    fn is_agent_missing(&self, agent: &str) -> bool {
        let view = self.snapshot.fleet.agents.get(agent);
        !view.is_some_and(|view| view.connected) && !self.config.cordon_states.contains_key(agent)
    }

    fn connected_agents(&self) -> impl Iterator<Item = (&NodeId, &AgentView)> {
        let agents = self.snapshot.fleet.agents.iter();
        agents.filter(|(_, view)| view.connected)
    }

    /// Every GPU as it was last reported, even by an agent that is now disconnected.
    fn gpus(&self) -> impl Iterator<Item = ReportedGpu<'_>> {
        self.snapshot.fleet.agents.iter().flat_map(|(agent, view)| {
            let gpus = view.report.iter().flat_map(|report| &report.health.gpus);
            gpus.map(move |gpu| ReportedGpu {
                agent,
                gpu,
                is_agent_connected: view.connected,
            })
        })
    }
}

fn format_percent(ratio: f64) -> String {
    format!("{:.1} %", ratio * 100.0)
}

fn gpu_name(agent: &NodeId, gpu: &GpuStatus) -> String {
    format!("{agent}/gpu{}", gpu.index)
}

/// Reading a long prompt takes a healthy model minutes, so the limit applies to each 1,000 of its tokens.
fn slow_scaled_first_token(
    inputs: &AlertRuleInputs<'_>,
    limit_s: f64,
    findings: &mut AlertRuleFindings,
) {
    if let Some(traffic) = inputs.traffic {
        high_latencies(&traffic.scaled_first_token, limit_s, findings);
    }
}

fn slow_first_token(inputs: &AlertRuleInputs<'_>, limit_s: f64, findings: &mut AlertRuleFindings) {
    if let Some(traffic) = inputs.traffic {
        high_latencies(&traffic.first_token, limit_s, findings);
    }
}

fn high_latencies(
    by_deployment: &BTreeMap<String, LatencyBucketCounts>,
    limit_s: f64,
    findings: &mut AlertRuleFindings,
) {
    for (deployment, latencies) in by_deployment {
        if let Some(p95) = latencies.quantile(0.95).filter(|p95| *p95 > limit_s) {
            findings.add(deployment, format!("p95 {:.0} ms", p95 * 1000.0));
        }
    }
}

fn high_error_rate(inputs: &AlertRuleInputs<'_>, limit: f64, findings: &mut AlertRuleFindings) {
    if let Some(traffic) = inputs.traffic {
        let rate = traffic.errors as f64 / traffic.answers.max(1) as f64;
        if rate > limit && traffic.errors >= MIN_ERRORS_TO_ALERT {
            findings.add(inputs.site, format_percent(rate.min(1.0)));
        }
    }
}

fn refusing_queue(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    if inputs.traffic.is_some_and(|traffic| traffic.refused > 0) {
        findings.add(inputs.site, "");
    }
}

fn busy_gpu(inputs: &AlertRuleInputs<'_>, limit: f64, findings: &mut AlertRuleFindings) {
    const NO_GPU_UTILIZATION_REASON: &str =
        "the driver does not report its utilization; check it with nvidia-smi, or disable the rule";
    let connected = inputs.gpus().filter(|reported| reported.is_agent_connected);
    for ReportedGpu { agent, gpu, .. } in connected {
        match gpu.utilization_percent.map(|used| f64::from(used) / 100.0) {
            Some(used) if used > limit => findings.add(gpu_name(agent, gpu), format_percent(used)),
            None if gpu.state == GpuState::Healthy => {
                findings
                    .no_data
                    .insert(gpu_name(agent, gpu), Some(NO_GPU_UTILIZATION_REASON));
            }
            _ => {}
        }
    }
}

fn gpus_in_state(state: GpuState, inputs: &AlertRuleInputs<'_>, findings: &mut AlertRuleFindings) {
    let in_state = inputs.gpus().filter(|reported| reported.gpu.state == state);
    for ReportedGpu { agent, gpu, .. } in in_state {
        findings.add(gpu_name(agent, gpu), &gpu.reason);
    }
}

fn faulty_server(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    for (agent, view) in inputs.connected_agents() {
        let fault = view.report.as_ref().map(|report| &report.health.fault);
        if let Some(fault) = fault.filter(|fault| !fault.is_empty()) {
            findings.add(agent, fault);
        }
    }
}

fn no_leader(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    if !inputs.has_leader {
        findings.add(inputs.node, "");
    }
}

/// No single election is a fault, so this rule fires only when elections recur.
fn recurring_elections(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    findings.add_run_id(inputs.site, "", inputs.term);
}

fn unreachable_controller(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    for (node, reading) in &inputs.snapshot.controllers {
        match reading {
            Some(reading) => findings.add_run_id(node, "", reading.incarnation),
            None => findings.add(node, ""),
        }
    }
}

fn disconnected_agent(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    for (agent, view) in inputs.connected_agents() {
        if let Some(report) = &view.report
            && !inputs.config.cordon_states.contains_key(agent)
        {
            findings.add_run_id(agent, "", report.pid.into());
        }
    }
    let planned = inputs.config.plan.agents();
    for agent in inputs.snapshot.fleet.agents.keys().chain(planned) {
        if inputs.is_agent_missing(agent.as_str()) {
            findings.add(agent, "");
        }
    }
}

fn missing_replicas(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    for (deployment, ready) in planner::ready_replica_counts(inputs.config, &inputs.snapshot.fleet)
    {
        if ready < inputs.config.min_replicas(deployment) {
            findings.add(&deployment.id, format!("{ready} / {}", deployment.replicas));
        }
    }
}

fn deployment_down(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    for (id, downtime) in &inputs.snapshot.downtimes {
        let Some(downtime) = downtime else { continue };
        let name = AlertId {
            rule: DEPLOYMENT_DOWN_RULE.to_owned(),
            subject: id.to_string(),
        };
        let alert = inputs.alerts.alerts.get(&name);
        if downtime.is_overdue {
            findings.add(id, format!("{} s", downtime.length.as_secs()));
        } else if alert.is_some_and(|alert| alert.is_firing()) {
            // Only a ready replica resolves the alert. New settings do not, nor a controller that counts afresh.
            findings.no_data.insert(name.subject, None);
        }
    }
}

/// A worker that keeps failing alternates between loading and waiting, and starts afresh after a move.
fn failing_workers(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    for placement in inputs.config.plan.workers.values() {
        if inputs.is_agent_missing(placement.agent.as_str()) {
            findings
                .no_data
                .insert(placement.deployment.to_string(), None);
        }
    }
    for (agent, view) in inputs.connected_agents() {
        for worker in view.workers() {
            let process = format!("{agent}/{}", worker.worker);
            findings.add_run_id(&worker.deployment, process, worker.restarts.into());
            let is_starting = matches!(worker.state, WorkerState::Fetching | WorkerState::Loading);
            let mut crash_loops = inputs
                .snapshot
                .fleet
                .crash_loop_histories(&worker.deployment);
            if worker.state == WorkerState::Backoff {
                findings.add(&worker.deployment, format!("{agent}: {}", worker.detail));
            } else if is_starting && (worker.restarts > 0 || crash_loops.next().is_some()) {
                findings.no_data.insert(worker.deployment.to_string(), None);
            }
        }
    }
}

fn failed_change(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    for id in inputs.config.deployments.keys() {
        if let Some(failure) = inputs.config.failed_change(id) {
            findings.add(id, &failure.reason);
        }
    }
}

fn cloned_agent(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    for (agent, _) in inputs
        .connected_agents()
        .filter(|(_, view)| view.is_cloned())
    {
        findings.add(agent, "");
    }
}

fn slow_worker(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    for (worker, reason) in inputs
        .connected_agents()
        .flat_map(|(_, view)| &view.slow_workers)
    {
        findings.add(worker, reason);
    }
}

fn worker_failing_requests(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    for (worker, reason) in inputs
        .connected_agents()
        .flat_map(|(_, view)| &view.failing_workers)
    {
        findings.add(worker, reason);
    }
}

fn crashing_request(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    let mut crashed: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (key, deployment) in inputs.snapshot.fleet.suspects.refused_keys() {
        crashed.entry(key).or_default().push(deployment.as_str());
    }
    for (key, deployments) in crashed {
        findings.add(key, deployments.join(", "));
    }
}

fn avoided_server(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    for (agent, view) in inputs.connected_agents() {
        let failed: Vec<_> = view
            .restarts
            .failed_deployments()
            .map(|id| id.as_str())
            .collect();
        if !failed.is_empty() {
            findings.add(agent, failed.join(", "));
        }
    }
}

fn old_backup(inputs: &AlertRuleInputs<'_>, limit_s: f64, findings: &mut AlertRuleFindings) {
    let age_ms = inputs
        .now_ms
        .saturating_sub(inputs.last_backup_ms.unwrap_or(0));
    if age_ms as f64 / 1000.0 > limit_s {
        findings.add(inputs.site, "");
    }
}

fn controllers_differ(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    let comparison = inputs.snapshot.compare_fingerprints();
    if !comparison.differences.is_empty() {
        findings.add(inputs.site, comparison.differences.join("; "));
    } else if !comparison.is_complete {
        findings.no_data.insert(inputs.site.to_string(), None);
    }
}

/// One alert for each external service, however many controllers cannot use it.
fn external_service_down(
    kind: ExternalServiceKind,
    inputs: &AlertRuleInputs<'_>,
    findings: &mut AlertRuleFindings,
) {
    for (node, reading) in inputs.snapshot.readings() {
        for outage in reading.outages_of(kind) {
            findings.add(&outage.name, format!("{node}: {}", outage.cause));
        }
    }
}

/// One alert for each controller that cannot use an external service.
fn controller_lacks_service(
    kind: ExternalServiceKind,
    inputs: &AlertRuleInputs<'_>,
    findings: &mut AlertRuleFindings,
) {
    for (node, reading) in &inputs.snapshot.controllers {
        let Some(reading) = reading else {
            findings.no_data.insert(node.to_string(), None);
            continue;
        };
        let causes: Vec<_> = reading
            .outages_of(kind)
            .into_iter()
            .map(|outage| outage.cause)
            .collect();
        if !causes.is_empty() {
            findings.add(node, causes.join("; "));
        }
    }
}

fn controller_alarm(
    alarm: ControllerAlarm,
    inputs: &AlertRuleInputs<'_>,
    findings: &mut AlertRuleFindings,
) {
    for (node, reading) in &inputs.snapshot.controllers {
        match reading
            .as_ref()
            .map(|reading| reading.alarms.get(alarm.name()))
        {
            Some(Some(cause)) => findings.add(node, cause),
            Some(None) => {}
            None => drop(findings.no_data.insert(node.to_string(), None)),
        }
    }
}

/// One alert for a condition that several controllers may report.
fn site_alarm(
    alarm: ControllerAlarm,
    inputs: &AlertRuleInputs<'_>,
    findings: &mut AlertRuleFindings,
) {
    let mut readings = inputs.snapshot.readings();
    if let Some(cause) = readings.find_map(|(_, reading)| reading.alarms.get(alarm.name())) {
        findings.add(inputs.site, cause);
    }
}

fn agent_incidents(
    causes: fn(&AgentIncidents) -> &[String],
    inputs: &AlertRuleInputs<'_>,
    findings: &mut AlertRuleFindings,
) {
    for (agent, view) in inputs.connected_agents() {
        let causes = causes(&view.troubles);
        if !causes.is_empty() {
            findings.add(agent, causes.join("; "));
        }
    }
}

fn clock_skew(inputs: &AlertRuleInputs<'_>, limit_s: f64, findings: &mut AlertRuleFindings) {
    let readings = inputs.snapshot.readings();
    let max_skew_ms = readings.map(|(_, reading)| reading.clock_ahead_ms).max();
    if let Some(ms) = max_skew_ms.filter(|ms| *ms as f64 / 1000.0 > limit_s) {
        findings.add(inputs.site, format!("{ms} ms"));
    }
}

/// Returns the detail if a machine has a problem.
type MachineAlertRuleFn = fn(&MachineStatus, &AlertRuleInputs<'_>, f64) -> Option<String>;

fn check_controllers(
    check: MachineAlertRuleFn,
    inputs: &AlertRuleInputs<'_>,
    limit: f64,
    findings: &mut AlertRuleFindings,
) {
    for (node, reading) in &inputs.snapshot.controllers {
        match reading.as_ref().and_then(|reading| reading.machine) {
            Some(machine) => check(&machine, inputs, limit)
                .into_iter()
                .for_each(|detail| findings.add(node, detail)),
            None => drop(findings.no_data.insert(node.to_string(), None)),
        }
    }
}

fn check_agents(
    check: MachineAlertRuleFn,
    inputs: &AlertRuleInputs<'_>,
    limit: f64,
    findings: &mut AlertRuleFindings,
) {
    for (agent, view) in &inputs.snapshot.fleet.agents {
        if let Some(detail) = view
            .machine
            .and_then(|machine| check(&machine, inputs, limit))
        {
            findings.add(agent, detail);
        }
    }
}

fn certificate_expiring(
    machine: &MachineStatus,
    inputs: &AlertRuleInputs<'_>,
    limit_s: f64,
) -> Option<String> {
    let left_s = machine.certificate_expires as f64 - inputs.now_ms as f64 / 1000.0;
    (left_s < limit_s).then(|| izar_common::tls::dates::format_date(machine.certificate_expires))
}

fn disk_nearly_full(
    machine: &MachineStatus,
    _: &AlertRuleInputs<'_>,
    limit: f64,
) -> Option<String> {
    let free = machine.disk_free_bytes;
    let size = machine.disk_bytes;
    let is_low = free < LOW_DISK_ALERT_BYTES || (free as f64) < limit * size as f64;
    (size > 0 && is_low).then(|| format!("{} / {} MiB", free >> 20, size >> 20))
}

fn check_partner(
    inputs: &AlertRuleInputs<'_>,
    findings: &mut AlertRuleFindings,
    is_failing: impl Fn(&PartnerSiteReport) -> bool,
) {
    if let Some(partner) = inputs.partner.filter(|partner| is_failing(partner)) {
        findings.add(&partner.site, "");
    }
}

fn recent_conflicts(inputs: &AlertRuleInputs<'_>, _: f64, findings: &mut AlertRuleFindings) {
    for conflict in inputs.conflicts {
        if inputs.now_ms.abs_diff(conflict.at_ms) < SITE_CONFLICT_ALERT_DURATION_MS {
            // The strings in its JSON are its kind and its names, as in `deployment/prod`.
            let json = serde_json::json!(conflict.subject).to_string();
            let names: Vec<_> = json.split('"').skip(1).step_by(2).collect();
            findings.add(names.join("/"), &conflict.field);
        }
    }
}

fn replication_lag_s(partner: &PartnerSiteReport) -> f64 {
    partner.outgoing.lag_ms as f64 / 1000.0
}

fn nearly_used_quota(inputs: &AlertRuleInputs<'_>, ratio: f64, findings: &mut AlertRuleFindings) {
    for quota in inputs.quotas {
        let QuotaUsage {
            unit,
            period,
            used,
            limit,
            ..
        } = quota;
        // A quota of 0 blocks on purpose.
        if *limit == 0 || (*used as f64 / *limit as f64) < ratio {
            continue;
        }
        let mut subject = match (&quota.tenant, &quota.project, &quota.key) {
            (_, Some(project), Some(key)) => format!("{project}/{key}"),
            (_, Some(project), None) => project.to_string(),
            (Some(tenant), None, _) => format!("tenant/{tenant}"),
            (None, None, _) => continue,
        };
        // It lasts longer than the alert of a daily quota, which it must not hide.
        if period == "month" {
            subject += "/month";
        }
        let mut detail = format!("{unit}_per_{period}: {used} / {limit}");
        if used >= limit {
            detail += "; used up, so requests are refused";
        }
        findings.add(subject, detail);
    }
}

#[cfg(test)]
mod tests;
