//! Tests how long a retiring worker is awaited. It is always `m.0` on `a1`, and began to retire at time 0.

use std::sync::Arc;

use izar_common::wire::external::{ExternalEngineKind, ExternalEngineSpec};
use izar_common::wire::work::WorkerWork;

use super::*;

const HOUR_MS: u64 = 3_600_000;

struct Site {
    config: ReplicatedConfig,
    fleet: FleetView,
}

impl Site {
    /// Every worker of the plan is ready. `m.0` has two answers, one of them structured.
    fn new(wanted: &str, plan: &str) -> Self {
        let config = config(wanted, plan);
        let mut reports = Vec::new();
        for (id, placement) in &config.plan.workers {
            reports.push(format!("{} {id} ready 2 0 0", placement.agent));
        }
        let fleet = fleet(&reports.join("\n"), 0);

        let mut site = Self { config, fleet };
        site.report_answers(2, 1);
        site
    }

    /// `a1` is being drained, and `m.1` has replaced `m.0`.
    fn draining(standing: Standing) -> Self {
        let mut site = Self::new("m 1", "m.0@a1! m.1@a2");
        let agent = "a1".parse().unwrap();
        site.config.cordon_states.insert(agent, standing);
        site
    }

    fn with_external_engine(mut self) -> Self {
        let external = Some(Box::new(ExternalEngineSpec {
            name: "vllm".into(),
            kind: ExternalEngineKind::Vllm,
            attached: false,
            options: BTreeMap::new(),
            nodes: 1,
            group: None,
        }));
        for deployment in self.config.deployments.values_mut() {
            deployment.engine.external.clone_from(&external);
        }
        for placement in self.config.plan.workers.values_mut() {
            placement.engine.external.clone_from(&external);
        }
        self
    }

    fn with_room_for_one_worker_each(mut self) -> Self {
        for deployment in self.config.deployments.values_mut() {
            deployment.constraints.gpus = 1;
        }
        for view in self.fleet.agents.values_mut() {
            Arc::make_mut(view.report.as_mut().unwrap()).gpus = 1;
        }
        self
    }

    fn agent(&mut self) -> &mut AgentView {
        self.fleet.agents.get_mut("a1").unwrap()
    }

    fn report_answers(&mut self, requests: u32, structured_requests: u32) {
        let work = WorkerWork {
            requests,
            structured_requests,
            ..WorkerWork::default()
        };
        let id = "m.0".parse().unwrap();
        self.agent().work.entry(id).or_default().work = work;
    }

    fn awaited_answers(&self) -> u32 {
        let (id, placement) = self.config.plan.workers.first_key_value().unwrap();
        immovable_answers(&self.config, &self.fleet, id, placement)
    }

    fn is_kept_at(&self, now_ms: u64) -> bool {
        let times = PlannerTimestamps {
            now_ms,
            leader_since_ms: 0,
        };
        let plan = next_plan(&self.config, &self.fleet, times);
        plan.is_none_or(|plan| plan.workers.contains_key("m.0"))
    }

    fn stops_at(&self, now_ms: u64) -> bool {
        self.is_kept_at(now_ms - 1) && !self.is_kept_at(now_ms)
    }
}

#[test]
fn a_new_revision_and_a_removal_wait_for_running_answers() {
    for (wanted, plan) in [("m 1", "m.0@a1-9! m.1@a2"), ("", "m.0@a1!")] {
        let mut site = Site::new(wanted, plan);
        assert_eq!(site.awaited_answers(), 2);
        assert!(site.is_kept_at(48 * HOUR_MS), "{plan}");
        assert!(!can_drain_agent(
            &site.config,
            &site.fleet,
            &"a1".parse().unwrap()
        ));

        site.report_answers(0, 0);
        assert!(!site.is_kept_at(HOUR_MS), "{plan}");
    }
}

#[test]
fn answers_that_can_move_are_not_awaited_beyond_the_timeouts() {
    let surplus = Site::new("m 1", "m.0@a1! m.1@a2");
    assert_eq!(surplus.awaited_answers(), 0);
    assert!(surplus.stops_at(WORKER_RETIRING_TIMEOUT_MS));
    assert!(Site::draining(Standing::DRAINING_WITHOUT_LIMIT).stops_at(30_000));
}

#[test]
fn a_drain_waits_for_structured_output_of_an_external_engine() {
    let mut site = Site::draining(Standing::DRAINING_WITHOUT_LIMIT).with_external_engine();
    assert_eq!(site.awaited_answers(), 1);
    assert!(site.is_kept_at(48 * HOUR_MS));

    site.report_answers(1, 0);
    assert!(site.stops_at(30_000));
}

#[test]
fn a_limit_that_the_operator_gave_cuts_every_answer() {
    for within_ms in [5_000, 30_000, HOUR_MS] {
        let mut site = Site::draining(Standing::Draining { within_ms }).with_external_engine();
        assert!(site.stops_at(within_ms), "{within_ms}");

        site.config.plan.workers.get_mut("m.0").unwrap().revision = Hash([9; 32]);
        assert!(site.stops_at(within_ms), "{within_ms} with an old revision");
    }
}

#[test]
fn a_worker_whose_room_a_missing_replica_needs_gets_fifteen_minutes() {
    for (wanted, plan) in [("m 1", "m.0@a1-9!"), ("m 0, n 1", "m.0@a1!")] {
        let site = Site::new(wanted, plan).with_room_for_one_worker_each();
        assert!(site.stops_at(WORKER_RETIRING_TIMEOUT_MS), "{wanted}");
    }
}

#[test]
fn the_next_step_of_a_rollout_waits_while_enough_replicas_serve() {
    let mut site = Site::new("m 2", "m.0@a1-9! m.1@a2 m.2@a3").with_room_for_one_worker_each();
    site.config.plan.workers.get_mut("m.1").unwrap().revision = Hash([8; 32]);
    assert!(site.is_kept_at(HOUR_MS));
}

#[test]
fn a_worker_is_kept_while_its_agent_reconnects() {
    let mut site = Site::new("m 1", "m.0@a1-9! m.1@a2");
    let agent: NodeId = "a1".parse().unwrap();
    let report = site.agent().report.as_deref().cloned().unwrap();
    site.fleet.connect(&agent, HOUR_MS);
    assert!(site.is_kept_at(HOUR_MS), "before its first report");

    site.fleet.handle_report(&agent, report, HOUR_MS);
    assert!(site.is_kept_at(HOUR_MS), "before it reports its work");
}
