//! The first line of `izar status`: whether all is well, and if not, what is wrong. Pure.
//!
//! It names faults as they are now, without the delay of their alerts. `Healthy` is never a guess: if a part could not
//! be checked and the rest is fine, the verdict is `Unknown`.

use std::collections::BTreeSet;

use izar_admin_types::alerts::AlertStatus;
use izar_admin_types::overview::DashboardOverview;
use izar_admin_types::site_standing::PartnerStanding;
use izar_admin_types::sites::PartnerSiteReport;
use izar_admin_types::{ControllerStatus, DeploymentView, ReplicaState};

use crate::printable;

/// A list names this many things and counts the others, so that the line stays short with 1,000 agents.
const MAX_LISTED_NAMES: usize = 3;

const BACKUP_RULE: &str = "IzarBackupOld";

/// What the verdict needs beyond the controller's own status.
#[derive(Debug, Default)]
pub struct SiteHealth {
    /// A follower's status misses some: it knows only about its own connections.
    unreachable_controllers: BTreeSet<String>,
    draining_controllers: BTreeSet<String>,
    /// Deployments whose missing replicas are all on their way.
    starting_deployments: BTreeSet<String>,
    firing_rules: BTreeSet<String>,
    silenced_rules: BTreeSet<String>,
    /// The alert about backups fires, but only because nobody has backed up `izar dev`.
    is_trial_without_backup: bool,
    /// Such as a full audit disk, or an outside service that cannot be reached.
    other_problems: Vec<String>,
    partner: Option<PartnerSiteReport>,
    partner_standing: Option<PartnerStanding>,
}

/// Something that is wrong, and the command that says more.
struct HealthProblem {
    text: String,
    command: &'static str,
    /// The site cannot do its work.
    is_critical: bool,
}

impl SiteHealth {
    /// A worker that loads again after a crash does not count as starting.
    pub fn note_starting(&mut self, deployments: &[DeploymentView]) {
        for deployment in deployments {
            let sound = deployment
                .workers
                .iter()
                .filter(|worker| match worker.state {
                    ReplicaState::Ready => !worker.outdated && !worker.retiring,
                    ReplicaState::Assigned | ReplicaState::Fetching | ReplicaState::Loading => {
                        worker.restarts == 0
                    }
                    ReplicaState::AgentAway | ReplicaState::Backoff | ReplicaState::Fenced => false,
                });
            if sound.count() >= deployment.wanted as usize {
                self.starting_deployments
                    .insert(deployment.name.to_string());
            }
        }
    }

    /// For a trial that never had a backup: that is mentioned, but is no fault.
    pub fn excuse_missing_backup(&mut self) {
        self.is_trial_without_backup = self.firing_rules.remove(BACKUP_RULE);
    }
}

impl From<DashboardOverview> for SiteHealth {
    fn from(overview: DashboardOverview) -> Self {
        let controllers = |state: &str| -> BTreeSet<String> {
            let rows = overview.controllers.iter().filter(|row| row.state == state);
            rows.map(|row| row.node.to_string()).collect()
        };
        // The rows are limited, but those that fire come first.
        let rules = |status: AlertStatus| -> BTreeSet<String> {
            let rows = overview
                .alerts
                .rows
                .iter()
                .filter(|row| row.status == status);
            rows.map(|row| row.name.rule.clone()).collect()
        };
        Self {
            unreachable_controllers: controllers("unreachable"),
            draining_controllers: controllers("draining"),
            starting_deployments: BTreeSet::new(),
            firing_rules: rules(AlertStatus::Firing),
            silenced_rules: rules(AlertStatus::Silenced),
            is_trial_without_backup: false,
            other_problems: overview.problems,
            partner: overview.partner,
            partner_standing: overview.site_standing.standing,
        }
    }
}

/// Returns the verdict's line. If anything is wrong, a second line names the commands that say more.
pub fn format_verdict(status: &ControllerStatus, site: &anyhow::Result<SiteHealth>) -> String {
    let unknown = SiteHealth::default();
    let known = site.as_ref().unwrap_or(&unknown);
    let unreachable: BTreeSet<String> = status
        .members
        .iter()
        .filter(|member| {
            known.unreachable_controllers.contains(member.node.as_str())
                || status.away.iter().any(|away| away.node == member.node)
        })
        .map(|member| member.node.to_string())
        .collect();

    let mut problems = controller_problems(status, known, &unreachable);
    problems.extend(site_problems(status, known));
    problems.extend(serving_problems(status, known));
    problems.extend(alert_problems(status, known));
    // Without a model, no controller is ready, and nothing is wrong.
    if problems.is_empty() && !status.ready && wanted_models(status) > 0 {
        let text = format!("{} is not ready for requests", status.node);
        problems.push(degraded(text, "izar doctor"));
    }

    let word = if problems.is_empty() {
        if site.is_ok() { "Healthy" } else { "Unknown" }
    } else if problems.iter().any(|problem| problem.is_critical) {
        "Critical"
    } else {
        "Degraded"
    };
    let members = status.members.len();
    let mut line = format!(
        "{word}: {} of {members} controllers, {}",
        members - unreachable.len(),
        format_models(status)
    );
    let mut commands = Vec::new();
    for problem in &problems {
        line += &format!("; {}", problem.text);
        if !commands.contains(&problem.command) {
            commands.push(problem.command);
        }
    }
    if let Err(error) = site {
        line += &format!("; alerts and the other site could not be checked ({error:#})");
    }
    let deployments = status.deployments.iter();
    let outdated = deployments.filter(|one| one.serving_outdated > 0);
    let outdated: BTreeSet<String> = outdated.map(|one| one.name.to_string()).collect();
    if let Some(names) = format_names(&outdated) {
        line += &format!("; outdated replicas serve: {names}");
    }
    if known.is_trial_without_backup {
        line += "; this trial has no backup";
    }
    if let Some(rules) = format_names(&known.silenced_rules) {
        line += &format!("; alerts silenced: {rules}");
    }

    let mut text = printable::line(&line) + "\n";
    if !commands.is_empty() {
        text += &format!("For the causes, run: {}\n", commands.join("; "));
    }
    text
}

/// A model is ready if it can answer. One that is scaled to zero is not expected to.
fn format_models(status: &ControllerStatus) -> String {
    if status.deployments.is_empty() {
        return "no models deployed".to_owned();
    }
    let wanted = wanted_models(status);
    if wanted == 0 {
        return match status.deployments.len() {
            1 => "1 model scaled to zero".to_owned(),
            count => format!("{count} models scaled to zero"),
        };
    }
    let deployments = status.deployments.iter();
    let ready = deployments.filter(|one| one.wanted > 0 && one.serving() > 0);
    let mut text = format!("{} of {wanted} models ready", ready.count());
    if status.deployments.len() > wanted {
        text += &format!(", {} scaled to zero", status.deployments.len() - wanted);
    }
    text
}

fn wanted_models(status: &ControllerStatus) -> usize {
    status
        .deployments
        .iter()
        .filter(|one| one.wanted > 0)
        .count()
}

fn controller_problems(
    status: &ControllerStatus,
    site: &SiteHealth,
    unreachable: &BTreeSet<String>,
) -> Vec<HealthProblem> {
    const COMMAND: &str = "izar doctor";
    // The overview can be seconds older than the status.
    let mut draining = site.draining_controllers.clone();
    draining.remove(status.node.as_str());
    draining.extend(status.draining.then(|| status.node.to_string()));

    let mut problems = Vec::new();
    if status.leader.is_none() {
        problems.push(critical("no leader".to_owned(), COMMAND));
    }
    problems.extend(listed("controllers unreachable", unreachable, COMMAND));
    problems.extend(listed("controllers draining", &draining, COMMAND));
    problems
}

fn site_problems(status: &ControllerStatus, site: &SiteHealth) -> Vec<HealthProblem> {
    const COMMAND: &str = "izar sites";
    let mut problems = Vec::new();
    if status.is_retired {
        problems.push(critical("this site is retired".to_owned(), COMMAND));
    }
    for (applies, text) in [
        (status.is_leaving, "this site is out of service"),
        (status.warming_up, "this site is warming up"),
        (status.retired_site_answers, "the retired site still runs"),
    ] {
        if applies {
            problems.push(degraded(text.to_owned(), COMMAND));
        }
    }

    let Some(partner) = &site.partner else {
        return problems;
    };
    let name = &partner.site;
    let state = if partner.catching_up {
        let text = format!("requests are refused until the data of site {name} has arrived");
        problems.push(critical(text, COMMAND));
        return problems;
    } else if site.partner_standing == Some(PartnerStanding::Away) {
        "is away for a planned stop"
    } else if !partner.connected && partner.declared_lost {
        "is declared lost"
    } else if !partner.connected {
        "is disconnected"
    } else if !partner.problems.is_empty() {
        "is connected, but the link has problems"
    } else {
        return problems;
    };
    problems.push(degraded(format!("site {name} {state}"), COMMAND));
    problems
}

fn serving_problems(status: &ControllerStatus, site: &SiteHealth) -> Vec<HealthProblem> {
    let disconnected: BTreeSet<String> = status
        .agents
        .iter()
        .filter(|agent| !agent.connected)
        .map(|agent| agent.agent.to_string())
        .collect();
    let incomplete = |is_starting: bool| -> BTreeSet<String> {
        status
            .deployments
            .iter()
            .filter(|one| one.serving() < one.wanted)
            .filter(|one| site.starting_deployments.contains(one.name.as_str()) == is_starting)
            .map(|one| format!("{} ({} of {} ready)", one.name, one.serving(), one.wanted))
            .collect()
    };

    let mut problems = Vec::new();
    problems.extend(listed(
        "agents disconnected",
        &disconnected,
        "izar agents list",
    ));
    for (label, is_starting) in [("replicas missing", false), ("starting", true)] {
        problems.extend(listed(label, &incomplete(is_starting), "izar models list"));
    }
    problems
}

fn alert_problems(status: &ControllerStatus, site: &SiteHealth) -> Vec<HealthProblem> {
    const COMMAND: &str = "izar alerts list";
    let alarms: BTreeSet<String> = status
        .alarms
        .keys()
        .map(|kind| kind.replace('_', " "))
        .collect();

    let mut problems = Vec::new();
    problems.extend(listed("alerts firing", &site.firing_rules, COMMAND));
    problems.extend(listed("alarms", &alarms, "izar doctor"));
    if status.cache.redis_up == Some(false) {
        problems.push(degraded("Redis is down".to_owned(), "izar doctor"));
    }
    // Each is a sentence, so one must do.
    if let Some((first, others)) = site.other_problems.split_first() {
        let text = match others.len() {
            0 => first.clone(),
            count => format!("{first} (and {count} more)"),
        };
        problems.push(degraded(text, COMMAND));
    }
    problems
}

/// `None` if there are no names.
fn listed(label: &str, names: &BTreeSet<String>, command: &'static str) -> Option<HealthProblem> {
    format_names(names).map(|names| degraded(format!("{label}: {names}"), command))
}

fn format_names(names: &BTreeSet<String>) -> Option<String> {
    let first: Vec<&str> = names
        .iter()
        .take(MAX_LISTED_NAMES)
        .map(String::as_str)
        .collect();
    match names.len() - first.len() {
        _ if first.is_empty() => None,
        0 => Some(first.join(", ")),
        others => Some(format!("{} and {others} more", first.join(", "))),
    }
}

fn degraded(text: String, command: &'static str) -> HealthProblem {
    HealthProblem {
        text,
        command,
        is_critical: false,
    }
}

fn critical(text: String, command: &'static str) -> HealthProblem {
    HealthProblem {
        text,
        command,
        is_critical: true,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// A healthy status, with some fields replaced.
    fn status(changes: Value) -> ControllerStatus {
        let members =
            ["c1", "c2", "c3"].map(|node| json!({"node": node, "address": "127.0.0.1:1"}));
        let mut status = json!({
            "node": "c1", "version": "0.5.0", "role": "leader", "leader": "c1", "term": 3, "applied": 9,
            "members": members, "api": {"endpoint": "https://127.0.0.1:8443"}, "agents": [],
            "deployments": [deployment("prod", 2, 2)], "running": 0, "refused": {}, "ready": true,
        });
        for (name, value) in changes.as_object().unwrap() {
            status[name] = value.clone();
        }
        serde_json::from_value(status).unwrap()
    }

    fn deployment(name: &str, ready: u32, wanted: u32) -> Value {
        json!({"name": name, "revision": "0".repeat(64), "ready": ready, "wanted": wanted})
    }

    fn verdict(changes: Value) -> String {
        format_verdict(&status(changes), &Ok(SiteHealth::default()))
    }

    fn site_verdict(site: SiteHealth) -> String {
        format_verdict(&status(json!({})), &Ok(site))
    }

    #[test]
    fn an_empty_or_idle_cluster_is_healthy() {
        assert_eq!(
            verdict(json!({})),
            "Healthy: 3 of 3 controllers, 1 of 1 models ready\n"
        );
        assert_eq!(
            verdict(json!({"deployments": [], "ready": false})),
            "Healthy: 3 of 3 controllers, no models deployed\n"
        );
        assert_eq!(
            verdict(json!({"deployments": [deployment("a", 1, 1), deployment("b", 0, 0)]})),
            "Healthy: 3 of 3 controllers, 1 of 1 models ready, 1 scaled to zero\n"
        );
    }

    #[test]
    fn models_that_are_all_scaled_to_zero_are_only_counted() {
        assert_eq!(
            verdict(json!({"deployments": [deployment("a", 0, 0), deployment("b", 0, 0)]})),
            "Healthy: 3 of 3 controllers, 2 models scaled to zero\n"
        );
    }

    #[test]
    fn replicas_that_load_are_starting_and_not_missing() {
        let status = status(json!({"deployments": [deployment("a", 0, 1), deployment("b", 1, 2)]}));
        let site = SiteHealth {
            starting_deployments: BTreeSet::from(["a".to_owned()]),
            ..SiteHealth::default()
        };
        let text = format_verdict(&status, &Ok(site));
        let expected = "; replicas missing: b (1 of 2 ready); starting: a (0 of 1 ready)\n";
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn an_outdated_replica_that_serves_is_ready() {
        let mut changing = deployment("a", 0, 1);
        changing["serving_outdated"] = json!(1);
        assert_eq!(
            verdict(json!({"deployments": [changing]})),
            "Healthy: 3 of 3 controllers, 1 of 1 models ready; outdated replicas serve: a\n"
        );
    }

    #[test]
    fn a_trial_needs_no_backup() {
        let mut site = SiteHealth {
            firing_rules: BTreeSet::from([BACKUP_RULE.to_owned()]),
            ..SiteHealth::default()
        };
        site.excuse_missing_backup();
        assert_eq!(
            site_verdict(site),
            "Healthy: 3 of 3 controllers, 1 of 1 models ready; this trial has no backup\n"
        );
    }

    #[test]
    fn a_lost_quorum_is_critical() {
        let away = json!([{"node": "c2", "for_ms": 1}, {"node": "c3", "for_ms": 1}]);
        assert_eq!(
            verdict(json!({"leader": null, "away": away})),
            "Critical: 1 of 3 controllers, 1 of 1 models ready; no leader; controllers unreachable: c2, c3\n\
             For the causes, run: izar doctor\n"
        );
    }

    #[test]
    fn every_fault_in_the_status_is_named() {
        let agent = |n: u32| json!({"agent": format!("a{n}"), "connected": false, "workers": 0, "ready": 0});
        let agents: Vec<Value> = (1..=5).map(agent).collect();
        let deployments = [deployment("a", 0, 1), deployment("b", 1, 2)];
        for (changes, expected) in [
            (
                json!({"agents": agents}),
                "agents disconnected: a1, a2, a3 and 2 more",
            ),
            (
                json!({"deployments": deployments}),
                "1 of 2 models ready; replicas missing: a (0 of 1 ready), b (1 of 2 ready)",
            ),
            (json!({"draining": true}), "draining: c1"),
            (json!({"is_leaving": true}), "out of service"),
            (
                json!({"alarms": {"no_room": "the disk is full"}}),
                "alarms: no room",
            ),
            (
                json!({"cache": {"hits": 0, "misses": 0, "redis_up": false}}),
                "Redis is down",
            ),
            (json!({"ready": false}), "c1 is not ready"),
        ] {
            let text = verdict(changes);
            assert!(
                text.starts_with("Degraded: ") && text.contains(expected),
                "{text}"
            );
        }
    }

    #[test]
    fn a_silenced_alert_is_named_but_only_a_firing_one_degrades() {
        let rules = BTreeSet::from(["IzarBackupOld".to_owned()]);
        let firing = site_verdict(SiteHealth {
            firing_rules: rules.clone(),
            ..SiteHealth::default()
        });
        assert!(
            firing.starts_with("Degraded") && firing.contains("firing: IzarBackupOld"),
            "{firing}"
        );
        let silenced = site_verdict(SiteHealth {
            silenced_rules: rules,
            ..SiteHealth::default()
        });
        assert!(
            silenced.starts_with("Healthy") && silenced.contains("silenced: IzarBackupOld"),
            "{silenced}"
        );
    }

    #[test]
    fn what_only_the_overview_knows_is_named_as_text() {
        let text = site_verdict(SiteHealth {
            unreachable_controllers: BTreeSet::from(["c3".to_owned(), "removed".to_owned()]),
            other_problems: vec!["c1: syslog: \x1b[2J".to_owned(), "c2: syslog".to_owned()],
            ..SiteHealth::default()
        });
        assert!(text.starts_with("Degraded: 2 of 3 controllers"), "{text}");
        assert!(
            text.contains(r"c3; c1: syslog: \u001b[2J (and 1 more)"),
            "{text}"
        );
    }

    #[test]
    fn the_other_site_counts() {
        for (connected, catching_up, word) in [
            (true, false, "Healthy"),
            (false, false, "Degraded"),
            (true, true, "Critical"),
        ] {
            let partner = json!({
                "site": "west", "connected": connected, "declared_lost": false, "catching_up": catching_up,
                "synchronous": true, "outgoing": {"rows": 0, "records": 0, "lag_ms": 0}, "pending_revocations": [],
                "pending_erasures": 0, "conflicts": 0, "repairs": 0, "clock_ahead_ms": 0, "problems": [],
            });
            let text = site_verdict(SiteHealth {
                partner: serde_json::from_value(partner).unwrap(),
                ..SiteHealth::default()
            });
            assert!(text.starts_with(word), "{text}");
            assert_eq!(text.contains("site west"), word != "Healthy", "{text}");
        }
    }

    #[test]
    fn what_could_not_be_checked_is_not_called_healthy() {
        let text = format_verdict(&status(json!({})), &Err(anyhow::anyhow!("too slow")));
        assert!(
            text.starts_with("Unknown") && text.contains("checked (too slow)"),
            "{text}"
        );
    }
}
