//! Runs the scaler with the real planner and state, against agents that do what the plan says.

mod moves;
mod rollouts;

use izar_common::id::{NodeId, WorkerId};
use izar_common::wire::Extensible;
use izar_common::wire::external::ExternalEngineOffers;
use izar_common::wire::loading::LoadingStatus;
use izar_state::ReplicatedState;
use izar_state::command::{Command, CommandRejection, CommandReply};
use izar_state::deployments::options::{DeploymentOptions, ServingOptions};
use izar_state::fixture::{self as commands, name};

use super::*;
use crate::fixture;

const LOADING_S: u32 = 20;
const FATAL_BATCH: u32 = 1000;

/// A site that serves `m` with one to three replicas. Each needs one GPU, and has a batch of four.
struct Site {
    state: ReplicatedState,
    fleet: FleetView,
    scaler: Autoscaler,
    judge: planner::rollouts::BlockedRolloutTracker,
    leads: bool,
    queued: Vec<DeploymentId>,
    /// The GPUs of each agent. Its label `name` is its name.
    agents: BTreeMap<NodeId, u32>,
    offers: ExternalEngineOffers,
    /// The agents on which no worker starts.
    broken: Vec<NodeId>,
    /// No worker starts with a batch of this size or more.
    fatal_batch: u32,
    /// The load times that differ from `LOADING_S`, by the size of the batch.
    load_s: BTreeMap<u32, u32>,
    shows_load_progress: bool,
    processes: BTreeMap<(WorkerId, NodeId), Process>,
    now_ms: u64,
    /// The requests for `m`, and how many of them a worker's cache holds.
    jobs: u32,
    cached_jobs: u32,
    changes: Vec<ScalingChange>,
}

#[derive(Default)]
struct Process {
    age_s: u32,
    restarts: u32,
}

impl Process {
    fn restart(&mut self) {
        self.age_s = 0;
        self.restarts += 1;
    }

    fn loading_status(&self, load_s: u32, shows_progress: bool) -> LoadingStatus {
        if self.age_s >= load_s {
            return LoadingStatus {
                last_load_ms: Some(u64::from(load_s) * 1000),
                ..LoadingStatus::default()
            };
        }
        let loading_ms = u64::from(self.age_s) * 1000;
        LoadingStatus {
            loading_ms,
            stalled_ms: if shows_progress { 0 } else { loading_ms },
            last_load_ms: None,
        }
    }
}

fn deployment(id: &str, replicas: u32) -> Deployment {
    let mut deployment = commands::deployment(replicas);
    deployment.id = name(id);
    deployment.constraints.gpus = 1;
    deployment
}

impl Site {
    fn new(gpus: &[u32]) -> Self {
        let names = (1..).map(|number| name(&format!("a{number}")));
        let mut site = Self {
            state: ReplicatedState::new(name("east")),
            fleet: FleetView::new(0),
            scaler: Autoscaler::default(),
            leads: true,
            queued: Vec::new(),
            agents: names.zip(gpus.iter().copied()).collect(),
            offers: ExternalEngineOffers::default(),
            broken: Vec::new(),
            fatal_batch: FATAL_BATCH,
            load_s: BTreeMap::new(),
            shows_load_progress: false,
            judge: Default::default(),
            processes: BTreeMap::new(),
            now_ms: 1 << 40,
            jobs: 0,
            cached_jobs: 4,
            changes: Vec::new(),
        };
        site.apply(Command::RegisterModel(commands::manifest()));
        site.apply(Command::Deploy(deployment("m", 1)));
        site.apply(commands::allow_scaling(3));
        site.set(|options| options.scale_up_after_s = Some(10));
        site.set(|options| options.scale_down_after_s = Some(30));
        site.run(30);
        site
    }

    /// A site whose `m` has taken all that it can get.
    fn busy(gpus: &[u32]) -> Self {
        let mut site = Self::new(gpus);
        site.jobs = 99;
        site.run(100);
        site
    }

    fn apply(&mut self, command: Command) {
        let applied = commands::apply(&mut self.state, vec![command]);
        assert_eq!(applied.replies, [CommandReply::Done]);
    }

    fn set(&mut self, edit: impl FnOnce(&mut ServingOptions)) {
        let was = self.state.config_snapshot().options_of(&name("m"));
        let mut new = DeploymentOptions {
            deployment: name("m"),
            options: was.clone(),
        };
        edit(&mut new.options.0);
        self.apply(Command::SetOptions { was, new });
    }

    /// Returns the numbers of replicas that the scaler chose in that time.
    fn run(&mut self, seconds: u32) -> Vec<u32> {
        let before = self.changes.len();
        for _ in 0..seconds {
            self.now_ms += 1000;
            self.report();
            let config = self.state.config_snapshot();
            let updates = self.judge.updates(&config, &self.fleet, self.now_ms);
            for (id, rollout) in updates {
                self.apply(Command::set_rollout(id, rollout));
            }
            let config = self.state.config_snapshot();
            let times = PlannerTimestamps {
                now_ms: self.now_ms,
                leader_since_ms: 0,
            };
            if let Some(plan) = planner::next_plan(&config, &self.fleet, times) {
                let based_on = config.plan.version;
                self.apply(Command::SetPlan { based_on, plan });
            }
            let config = self.state.config_snapshot();
            self.scaler.observe(&config, &self.fleet, &self.queued);
            if let Some(change) = self
                .scaler
                .decide(&config, &self.fleet, self.now_ms, self.leads)
            {
                self.changes.push(change.clone());
                self.apply(Command::Scale(Extensible(change)));
            }
        }
        self.changes[before..]
            .iter()
            .map(|change| change.to)
            .collect()
    }

    fn report(&mut self) {
        let plan = self.state.config_snapshot().plan;
        self.processes
            .retain(|(id, _), _| plan.workers.contains_key(id));
        let share = self.jobs.div_ceil(self.ready("m").max(1));
        for (agent, gpus) in &self.agents {
            let mut report = fixture::empty_report();
            let mut loading = BTreeMap::new();
            report.gpus = *gpus;
            report.memory_bytes = 1 << 40;
            report.labels.insert("name".into(), agent.to_string());
            for (id, place) in plan
                .workers
                .iter()
                .filter(|(_, at)| at.for_agent(agent).is_some())
            {
                let process = self
                    .processes
                    .entry((id.clone(), agent.clone()))
                    .or_default();
                process.age_s += 1;
                if place.engine.max_batch >= self.fatal_batch
                    || place.agents().any(|agent| self.broken.contains(agent))
                {
                    process.restart();
                }
                let load_s = self.load_s.get(&place.engine.max_batch);
                let load_s = load_s.copied().unwrap_or(LOADING_S);
                let status = process.loading_status(load_s, self.shows_load_progress);
                loading.insert(id.clone(), Extensible(status));
                let said = match place.retiring_ms {
                    _ if process.age_s == 0 => "backoff 0 0".to_owned(),
                    _ if process.age_s < load_s => "loading 0 0".to_owned(),
                    Some(since_ms) => {
                        format!("ready {} 0", u8::from(self.now_ms < since_ms + 8_000))
                    }
                    None => format!(
                        "ready {} {}",
                        share.min(self.cached_jobs),
                        share.saturating_sub(self.cached_jobs)
                    ),
                };
                let one = fixture::fleet(&format!("{agent} {id} {said} 0"), 0);
                let mut worker = one.agents[agent].workers()[0].clone();
                worker.restarts = process.restarts;
                report.workers.push(worker);
            }
            self.fleet.connect(agent, self.now_ms);
            let view = self.fleet.agents.get_mut(agent).unwrap();
            view.engine_offers = self.offers.clone();
            view.loading = loading;
            self.fleet.handle_report(agent, report, self.now_ms);
        }
    }

    fn ready(&self, id: &str) -> u32 {
        let config = self.state.config_snapshot();
        let all = planner::ready_replica_counts(&config, &self.fleet);
        all.iter().find(|(one, _)| one.id.as_str() == id).unwrap().1
    }

    fn wanted(&self) -> u32 {
        let config = self.state.config_snapshot();
        config.desired_replicas(&config.deployments["m"])
    }

    fn lose(&mut self, agent: &str) {
        self.agents.remove(agent);
        self.fleet.disconnect(&name(agent));
    }

    fn reason(&self) -> &str {
        &self.changes.last().unwrap().reason
    }
}

#[test]
fn replicas_come_one_at_a_time_and_stay_within_the_bounds() {
    let mut site = Site::new(&[9]);
    site.jobs = 4;
    assert!(site.run(100).is_empty(), "a full batch is no queue");
    site.jobs = 99;
    assert_eq!(site.run(10 + LOADING_S), [2]);
    assert_eq!(site.run(200), [3]);
    site.jobs = 0;
    assert_eq!(site.run(200), [2, 1]);
    assert_eq!(site.ready("m"), 1);
}

#[test]
fn a_follower_adds_a_replica_for_a_queue_that_no_report_shows_but_drains_none() {
    let mut site = Site::new(&[9]);
    site.leads = false;
    site.queued.push(name("m"));
    assert_eq!(site.run(10), [2]);
    site.queued.clear();
    assert!(site.run(100).is_empty());
    site.leads = true;
    assert_eq!(site.run(1), [1]);
}

#[test]
fn a_cache_that_holds_less_than_a_batch_is_the_measure() {
    let mut site = Site::new(&[9]);
    site.cached_jobs = 1;
    site.jobs = 2;
    assert_eq!(site.run(300), [2]);
}

#[test]
fn clock_jumps_and_a_restart_do_not_shorten_the_quiet_time() {
    let mut site = Site::busy(&[9]);
    site.jobs = 0;
    site.run(20);
    site.scaler = Autoscaler::default();
    site.now_ms += 1 << 30;
    assert!(site.run(15).is_empty());
    site.now_ms -= 1 << 35;
    assert!(site.run(14).is_empty());
    assert_eq!(site.run(1), [2]);
}

#[test]
fn a_minimum_gets_exactly_the_place_that_it_needs() {
    for agent in ["a1", "a2", "a3"] {
        let mut site = Site::busy(&[1, 1, 1]);
        let mut other = deployment("n", 1);
        other.constraints.labels.insert("name".into(), agent.into());
        site.apply(Command::Deploy(other.clone()));
        let config = site.state.config_snapshot();
        assert_eq!(planner::blocked_reason(&config, &site.fleet, &other), None);
        assert_eq!(site.run(200), [2], "{agent}");
        assert_eq!(site.reason(), "n needs the room for its minimum");
        assert_eq!(["m", "n"].map(|id| site.ready(id)), [2, 1]);
    }
}

#[test]
fn extra_replicas_go_only_if_that_helps_and_a_minimum_never_goes() {
    for (gpus, replicas, ready) in [(2, 1, [1, 1]), (3, 1, [3, 0]), (1, 3, [1, 2])] {
        let mut site = Site::busy(&[3]);
        let mut other = deployment("n", replicas);
        other.constraints.gpus = gpus;
        site.apply(Command::Deploy(other));
        assert_eq!(site.run(200).len() as u32, 3 - ready[0]);
        assert_eq!(["m", "n"].map(|id| site.ready(id)), ready);
    }
}

#[test]
fn a_lost_server_costs_extra_replicas_first() {
    let mut site = Site::new(&[1, 1, 1, 1]);
    site.apply(Command::Deploy(deployment("n", 1)));
    site.jobs = 99;
    assert_eq!(site.run(100), [2, 3]);
    site.lose("a2");
    assert_eq!(site.run(200), [2]);
    site.lose("a1");
    assert_eq!(site.run(200), [1]);
    assert_eq!(site.reason(), "no server has room for the replica");
    assert_eq!(["m", "n"].map(|id| site.ready(id)), [1, 1]);
}

#[test]
fn borrowed_room_causes_no_outage_in_the_rollout_of_another_deployment() {
    let mut site = Site::busy(&[4]);
    let mut other = deployment("n", 1);
    site.apply(Command::Deploy(other.clone()));
    site.run(30);
    other.engine.max_batch += 1;
    site.apply(Command::Deploy(other));
    let mut changes = Vec::new();
    for _ in 0..200 {
        changes.extend(site.run(1));
        assert!(site.ready("n") > 0);
    }
    assert_eq!(changes, [2, 3]);
}

#[test]
fn a_rollout_keeps_the_number_of_replicas() {
    for gpus in [3, 4] {
        let mut site = Site::busy(&[gpus]);
        let mut new = deployment("m", 1);
        new.engine.max_batch += 1;
        site.apply(Command::Deploy(new.clone()));
        assert!(site.run(200).is_empty());
        let workers = site.state.config_snapshot().plan.workers;
        assert!(
            workers
                .values()
                .all(|place| planner::matches_deployment(place, &new))
        );
        assert_eq!(site.ready("m"), 3);
    }
}

#[test]
fn new_bounds_apply_at_once_and_refuse_a_late_decision() {
    let mut site = Site::busy(&[9]);
    site.apply(Command::Deploy(deployment("m", 2)));
    assert_eq!(site.wanted(), 3);
    site.set(|options| options.max_replicas = Some(2));
    assert_eq!(site.wanted(), 2);
    for late in site.changes.clone() {
        let applied = commands::apply(&mut site.state, vec![Command::Scale(Extensible(late))]);
        let refused = CommandReply::Rejected(CommandRejection::ChangedMeanwhile(name("m")));
        assert_eq!(applied.replies, [refused]);
    }
}

#[test]
fn sleep_a_stop_and_a_removal_end_the_extra_replicas() {
    let sleep = |asleep| Command::SetAsleep {
        deployment: name("m"),
        asleep,
    };
    let deploy = |replicas| Command::Deploy(deployment("m", replicas));
    for (end, begin) in [
        (sleep(true), sleep(false)),
        (deploy(0), deploy(1)),
        (Command::Undeploy(name("m")), deploy(1)),
    ] {
        let mut site = Site::busy(&[9]);
        site.set(|options| options.idle_after_s = Some(60));
        site.apply(end);
        site.apply(begin);
        assert_eq!(site.wanted(), 1);
    }
}
