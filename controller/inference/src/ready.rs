//! Whether this controller can answer requests, and what is missing if not: for `/readyz`.

use izar_cluster::catalog::ModelPartFetchStatus;
use izar_consensus::raft::LeadershipStatus;
use izar_scheduler::fleet::FleetView;
use izar_scheduler::prefix_cache::PrefixCacheIndex;
use izar_scheduler::{idle, routing};
use izar_state::ReplicatedConfig;
use izar_state::sites::CrossSiteRejection;
use serde::Serialize;

/// The response of `/readyz`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ReadinessReport {
    pub ready: bool,
    /// Whether requests of projects that prefer availability (`available`) are answered. Without a
    /// quorum, only these are.
    pub available: bool,
    /// Deployments that can answer now.
    pub deployments: Vec<String>,
    /// What is missing. A controller can be ready although some deployments are not.
    pub reasons: Vec<String>,
}

impl ReadinessReport {
    /// Considers projects that are answered without a quorum. `may_log_turns`: whether the provisional log on the local
    /// disk accepts turns now.
    pub fn with_provisional_log(mut self, config: &ReplicatedConfig, may_log_turns: bool) -> Self {
        let any_prefers_availability = config.projects.values().any(|project| project.available);
        if !self.ready && may_log_turns && any_prefers_availability && !self.deployments.is_empty()
        {
            self.available = true;
            self.reasons.push(
                "there is no quorum; only projects that prefer availability are answered"
                    .to_owned(),
            );
        }
        self
    }

    /// The response of a controller whose disk has no room for records.
    pub fn with_full_disk(mut self, config: &ReplicatedConfig, may_log_turns: bool) -> Self {
        let any_prefers_availability = config.projects.values().any(|project| project.available);
        self.ready = false;
        self.available = may_log_turns && any_prefers_availability;
        let reason =
            "the audit trail's disk is full; only projects that prefer availability are answered";
        self.reasons.insert(0, reason.to_owned());
        self
    }

    /// The response of a controller that clients should leave.
    pub fn with_draining(self) -> Self {
        self.unavailable("this controller is draining; use another one".to_owned())
    }

    /// The response of a controller that no project should use.
    pub fn unavailable(mut self, reason: String) -> Self {
        self.ready = false;
        self.available = false;
        self.reasons.insert(0, reason);
        self
    }
}

/// Asks the scheduler about every deployment. `tokenizer_status`: whether this controller has the tokenizer of a
/// revision.
pub fn check_readiness(
    config: &ReplicatedConfig,
    fleet: &FleetView,
    leadership: &LeadershipStatus,
    tokenizer_status: impl Fn(&izar_common::id::Hash) -> ModelPartFetchStatus,
    now_ms: u64,
) -> ReadinessReport {
    let mut deployments = Vec::new();
    let mut reasons = Vec::new();
    if leadership.leader.is_none() {
        reasons.push("no leader is known".to_owned());
    }
    if config.deployments.is_empty() {
        reasons.push("no model is deployed".to_owned());
    }
    for deployment in config.deployments.values() {
        let revision = routing::serving_revision(fleet, config, deployment);
        if let Some(reason) =
            missing_tokenizer_reason(deployment.id.as_str(), tokenizer_status(&revision))
        {
            reasons.push(reason);
            continue;
        }
        let required = routing::JobRoutingRequirements::any(&deployment.id, revision, now_ms);
        // The contents of caches do not affect readiness.
        match routing::choose_worker(fleet, &PrefixCacheIndex::default(), config, &required) {
            // Full replicas are busy, not broken.
            Ok(_) | Err(routing::RoutingError::AllFull { .. }) => {
                deployments.push(deployment.id.to_string())
            }
            // A load balancer must keep sending the requests that wake it.
            Err(_) if idle::loads_on_demand(config, fleet, &deployment.id) => {
                deployments.push(deployment.id.to_string())
            }
            Err(routing_error) => reasons.push(routing_error.to_string()),
        }
    }
    if config.is_catching_up {
        deployments.clear();
        reasons.push(CrossSiteRejection::CatchingUp.to_string());
    }
    let ready = leadership.leader.is_some() && !deployments.is_empty();
    ReadinessReport {
        ready,
        available: ready,
        deployments,
        reasons,
    }
}

/// Whether a controller that has just started has found everything that it is about to find: a
/// leader, and a replica of each deployment in the plan.
pub fn has_finished_startup(
    config: &ReplicatedConfig,
    readiness: &ReadinessReport,
    leadership: &LeadershipStatus,
) -> bool {
    let mut planned = config
        .plan
        .workers
        .values()
        .map(|placement| placement.deployment.as_str());
    let is_ready = |name| {
        readiness
            .deployments
            .iter()
            .any(|deployment| deployment == name)
    };
    config.plan.workers.is_empty() || (leadership.leader.is_some() && planned.all(is_ready))
}

fn missing_tokenizer_reason(deployment: &str, status: ModelPartFetchStatus) -> Option<String> {
    let cause = match status {
        ModelPartFetchStatus::Here => return None,
        ModelPartFetchStatus::Missing => String::new(),
        ModelPartFetchStatus::Failed(reason) => format!(": {reason}"),
    };
    Some(format!(
        "this controller has not received the tokenizer of {deployment} yet{cause}"
    ))
}

#[cfg(test)]
mod tests {
    use izar_common::id::NodeId;

    use super::*;

    fn led() -> LeadershipStatus {
        LeadershipStatus {
            leader: Some(NodeId::new("c1").unwrap()),
            term: 1,
            is_leader: true,
            leaderless_since: None,
        }
    }

    #[test]
    fn a_controller_has_settled_when_all_planned_deployments_can_answer() {
        use izar_scheduler::fixture;
        let planned = fixture::config("m 1", "m.0@a1");
        let settled = |fleet: &FleetView, leadership: &LeadershipStatus| {
            has_finished_startup(
                &planned,
                &check_readiness(
                    &planned,
                    fleet,
                    leadership,
                    |_| ModelPartFetchStatus::Here,
                    0,
                ),
                leadership,
            )
        };
        let connected = fixture::fleet("a1 m.0 ready 0 0 0", 0);
        assert!(settled(&connected, &led()));
        assert!(
            !settled(&FleetView::default(), &led()),
            "the agent has not connected yet"
        );
        assert!(!settled(&connected, &LeadershipStatus::default()));
        let none = ReplicatedConfig::default();
        let readiness = check_readiness(
            &none,
            &FleetView::default(),
            &led(),
            |_| ModelPartFetchStatus::Here,
            0,
        );
        assert!(
            has_finished_startup(&none, &readiness, &LeadershipStatus::default()),
            "without a plan, there is nothing to wait for"
        );
    }

    #[test]
    fn a_tokenizer_that_cannot_be_fetched_is_named_with_the_cause() {
        let config = izar_scheduler::fixture::config("m 1", "m.0@a1");
        let fleet = izar_scheduler::fixture::fleet("a1 m.0 ready 0 0 0", 0);
        let failed = ModelPartFetchStatus::Failed("the disk is full".to_owned());
        let readiness = check_readiness(&config, &fleet, &led(), |_| failed.clone(), 0);
        assert!(!readiness.ready);
        assert_eq!(
            readiness.reasons,
            ["this controller has not received the tokenizer of m yet: the disk is full"]
        );
    }

    #[test]
    fn a_cluster_without_a_model_or_a_leader_is_not_ready_and_says_why() {
        let config = ReplicatedConfig::default();
        let fleet = FleetView::default();
        let readiness = check_readiness(
            &config,
            &fleet,
            &LeadershipStatus::default(),
            |_| ModelPartFetchStatus::Here,
            0,
        );
        assert!(!readiness.ready);
        assert_eq!(
            readiness.reasons,
            ["no leader is known", "no model is deployed"]
        );
        assert!(
            !super::check_readiness(&config, &fleet, &led(), |_| ModelPartFetchStatus::Here, 0)
                .ready
        );
        let well = ReadinessReport {
            ready: true,
            available: true,
            deployments: vec!["m".into()],
            reasons: Vec::new(),
        };
        assert!(
            !well.clone().with_draining().ready
                && well.clone().with_draining().reasons[0].contains("draining")
        );
        let lost = ReadinessReport {
            ready: false,
            available: false,
            ..well
        };
        let mut config = ReplicatedConfig::default();
        assert!(
            !lost.clone().with_provisional_log(&config, true).available,
            "no project prefers availability"
        );
        let mut project = izar_state::Project::new("p".parse().unwrap(), "t".parse().unwrap());
        project.available = true;
        config.projects.insert(project.id.clone(), project);
        let without = lost.clone().with_provisional_log(&config, true);
        assert!(
            without.available
                && !without.ready
                && !lost.with_provisional_log(&config, false).available
        );
    }
}
