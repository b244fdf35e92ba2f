//! Whether this controller can answer requests, and what is missing if not: for `/readyz`.

use izar_cluster::catalog::Part;
use izar_consensus::raft::Leadership;
use izar_scheduler::fleet::Fleet;
use izar_scheduler::prefixes::Prefixes;
use izar_scheduler::{idle, routing};
use izar_state::Config;
use izar_state::sites::Refusal;
use serde::Serialize;

/// The response of `/readyz`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Readiness {
    pub ready: bool,
    /// Whether requests of projects that prefer availability (`available`) are answered. Without a
    /// quorum, only these are.
    pub available: bool,
    /// Deployments that can answer now.
    pub deployments: Vec<String>,
    /// What is missing. A controller can be ready although some deployments are not.
    pub reasons: Vec<String>,
}

impl Readiness {
    /// Considers projects that are answered without a quorum. `admits`: whether turns can be noted
    /// on the local disk now.
    pub fn without_record(mut self, config: &Config, admits: bool) -> Self {
        let any = config.projects.values().any(|project| project.available);
        if !self.ready && admits && any && !self.deployments.is_empty() {
            self.available = true;
            self.reasons.push(
                "there is no quorum; only projects that prefer availability are answered"
                    .to_owned(),
            );
        }
        self
    }

    /// The response of a controller whose disk has no room for records.
    pub fn full(mut self, config: &Config, admits: bool) -> Self {
        let any = config.projects.values().any(|project| project.available);
        (self.ready, self.available) = (false, admits && any);
        let reason =
            "the audit trail's disk is full; only projects that prefer availability are answered";
        self.reasons.insert(0, reason.to_owned());
        self
    }

    /// The response of a controller that clients should leave.
    pub fn draining(self) -> Self {
        self.hindered("this controller is draining; use another one".to_owned())
    }

    /// The response of a controller that no project should use.
    pub fn hindered(mut self, reason: String) -> Self {
        (self.ready, self.available) = (false, false);
        self.reasons.insert(0, reason);
        self
    }
}

/// Asks the scheduler about every deployment. `text`: whether this controller has the tokenizer
/// of a revision.
pub fn readiness(
    config: &Config,
    fleet: &Fleet,
    leadership: &Leadership,
    text: impl Fn(&izar_common::id::Hash) -> Part,
    now_ms: u64,
) -> Readiness {
    let (mut deployments, mut reasons) = (Vec::new(), Vec::new());
    if leadership.leader.is_none() {
        reasons.push("no leader is known".to_owned());
    }
    if config.deployments.is_empty() {
        reasons.push("no model is deployed".to_owned());
    }
    for deployment in config.deployments.values() {
        let revision = routing::revision(fleet, config, deployment);
        if let Some(reason) = lack_of_text(deployment.id.as_str(), text(&revision)) {
            reasons.push(reason);
            continue;
        }
        let required = routing::Requirements::any(&deployment.id, revision, now_ms);
        // The contents of caches do not affect readiness.
        match routing::place(fleet, &Prefixes::default(), config, &required) {
            // Full replicas are busy, not broken.
            Ok(_) | Err(routing::NoPlace::AllFull { .. }) => {
                deployments.push(deployment.id.to_string())
            }
            // A load balancer must keep sending the requests that wake it.
            Err(_) if idle::loads_on_demand(config, fleet, &deployment.id) => {
                deployments.push(deployment.id.to_string())
            }
            Err(no_place) => reasons.push(no_place.to_string()),
        }
    }
    if config.is_catching_up {
        deployments.clear();
        reasons.push(Refusal::CatchingUp.to_string());
    }
    let ready = leadership.leader.is_some() && !deployments.is_empty();
    Readiness {
        ready,
        available: ready,
        deployments,
        reasons,
    }
}

/// Whether a controller that has just started has found everything that it is about to find: a
/// leader, and a replica of each deployment in the plan.
pub fn has_settled(config: &Config, readiness: &Readiness, leadership: &Leadership) -> bool {
    let mut planned = config
        .plan
        .workers
        .values()
        .map(|placement| placement.deployment.as_str());
    let ready = |name| {
        readiness
            .deployments
            .iter()
            .any(|deployment| deployment == name)
    };
    config.plan.workers.is_empty() || (leadership.leader.is_some() && planned.all(ready))
}

fn lack_of_text(deployment: &str, text: Part) -> Option<String> {
    let cause = match text {
        Part::Here => return None,
        Part::Missing => String::new(),
        Part::Failed(reason) => format!(": {reason}"),
    };
    Some(format!(
        "this controller has not received the tokenizer of {deployment} yet{cause}"
    ))
}

#[cfg(test)]
mod tests {
    use izar_common::id::NodeId;

    use super::*;

    fn led() -> Leadership {
        Leadership {
            leader: Some(NodeId::new("c1").unwrap()),
            term: 1,
            here: true,
            leaderless_since: None,
        }
    }

    #[test]
    fn a_controller_has_settled_when_all_planned_deployments_can_answer() {
        use izar_scheduler::fixture;
        let planned = fixture::config("m 1", "m.0@a1");
        let settled = |fleet: &Fleet, leadership: &Leadership| {
            has_settled(
                &planned,
                &readiness(&planned, fleet, leadership, |_| Part::Here, 0),
                leadership,
            )
        };
        let connected = fixture::fleet("a1 m.0 ready 0 0 0", 0);
        assert!(settled(&connected, &led()));
        assert!(
            !settled(&Fleet::default(), &led()),
            "the agent has not connected yet"
        );
        assert!(!settled(&connected, &Leadership::default()));
        let none = Config::default();
        let readiness = readiness(&none, &Fleet::default(), &led(), |_| Part::Here, 0);
        assert!(
            has_settled(&none, &readiness, &Leadership::default()),
            "without a plan, there is nothing to wait for"
        );
    }

    #[test]
    fn a_tokenizer_that_cannot_be_fetched_is_named_with_the_cause() {
        let config = izar_scheduler::fixture::config("m 1", "m.0@a1");
        let fleet = izar_scheduler::fixture::fleet("a1 m.0 ready 0 0 0", 0);
        let failed = Part::Failed("the disk is full".to_owned());
        let readiness = readiness(&config, &fleet, &led(), |_| failed.clone(), 0);
        assert!(!readiness.ready);
        assert_eq!(
            readiness.reasons,
            ["this controller has not received the tokenizer of m yet: the disk is full"]
        );
    }

    #[test]
    fn a_cluster_without_a_model_or_a_leader_is_not_ready_and_says_why() {
        let (config, fleet) = (Config::default(), Fleet::default());
        let readiness = readiness(&config, &fleet, &Leadership::default(), |_| Part::Here, 0);
        assert!(!readiness.ready);
        assert_eq!(
            readiness.reasons,
            ["no leader is known", "no model is deployed"]
        );
        assert!(!super::readiness(&config, &fleet, &led(), |_| Part::Here, 0).ready);
        let well = Readiness {
            ready: true,
            available: true,
            deployments: vec!["m".into()],
            reasons: Vec::new(),
        };
        assert!(
            !well.clone().draining().ready
                && well.clone().draining().reasons[0].contains("draining")
        );
        let lost = Readiness {
            ready: false,
            available: false,
            ..well
        };
        let mut config = Config::default();
        assert!(
            !lost.clone().without_record(&config, true).available,
            "no project prefers availability"
        );
        let mut project = izar_state::Project::new("p".parse().unwrap(), "t".parse().unwrap());
        project.available = true;
        config.projects.insert(project.id.clone(), project);
        let without = lost.clone().without_record(&config, true);
        assert!(
            without.available && !without.ready && !lost.without_record(&config, false).available
        );
    }
}
