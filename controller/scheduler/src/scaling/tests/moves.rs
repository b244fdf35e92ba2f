//! Workers that keep failing: where they move, and how the deployment scales meanwhile.

use izar_common::wire::external::{self, ExternalEngineOffer, ExternalEngineSpec};

use super::*;

impl Site {
    fn break_servers(&mut self, agents: &str) {
        self.broken = agents.split_whitespace().map(name).collect();
    }

    fn crash(&mut self, agent: &str) {
        for ((_, on), process) in &mut self.processes {
            if on.as_str() == agent {
                process.restart();
            }
        }
    }

    pub(super) fn servers(&self) -> String {
        let plan = self.state.config_snapshot().plan;
        let own = plan
            .workers
            .values()
            .filter(|place| place.retiring_ms.is_none());
        let mut agents: Vec<_> = own
            .flat_map(|place| place.agents())
            .map(NodeId::as_str)
            .collect();
        agents.sort_unstable();
        agents.join(" ")
    }

    /// Runs, and returns each set of servers in turn.
    pub(super) fn follow(&mut self, seconds: u32) -> Vec<String> {
        let mut seen = vec![self.servers()];
        for _ in 0..seconds {
            self.run(1);
            seen.push(self.servers());
        }
        seen.dedup();
        seen
    }

    /// Serves `m` anew, with an external engine.
    fn serve_externally(&mut self, nodes: u32, attached: bool) {
        let kind = external::ExternalEngineKind::Vllm;
        let offer = ExternalEngineOffer {
            kind,
            attached,
            options: Default::default(),
            address: Some([127, 0, 0, 1].into()),
            port: 9000,
        };
        self.offers.engines.insert("vllm".into(), Extensible(offer));
        let mut wanted = deployment("m", 1);
        wanted.engine.external = Some(Box::new(ExternalEngineSpec {
            name: "vllm".into(),
            kind,
            attached,
            options: BTreeMap::new(),
            nodes,
            group: None,
        }));
        for next in [deployment("m", 0), wanted] {
            self.apply(Command::Deploy(next));
            self.run(30);
        }
    }
}

#[test]
fn a_sole_replica_finds_the_one_server_where_it_starts() {
    let mut site = Site::new(&[1, 1, 1]);
    site.break_servers("a1 a2");
    assert_eq!(site.follow(50), ["a1", "a2", "a3"]);
    assert_eq!(site.ready("m"), 1);
}

#[test]
fn replicas_move_one_at_a_time_and_do_not_spread_back() {
    let mut site = Site::new(&[3, 3, 3]);
    site.apply(Command::Deploy(deployment("m", 3)));
    site.run(30);
    site.break_servers("a1 a2");
    assert_eq!(site.follow(LOADING_S + 5), ["a1 a2 a3", "a2 a3 a3"]);
    assert_eq!(site.follow(1000), ["a2 a3 a3", "a3 a3 a3"]);
}

#[test]
fn a_worker_that_fails_everywhere_moves_ever_less_and_still_finds_a_repaired_server() {
    let mut site = Site::new(&[1, 1]);
    site.break_servers("a1 a2");
    assert_eq!(site.follow(300), ["a1", "a2"]);
    assert!(site.follow(3600).len() <= 7);
    site.break_servers(&site.servers());
    assert_eq!(site.follow(1900).len(), 2);
    assert_eq!(site.ready("m"), 1);
}

#[test]
fn an_unstable_worker_serves_until_a_successor_is_ready() {
    let mut site = Site::new(&[1, 1, 1]);
    site.break_servers("a2");
    for pause_s in [30, 30, 700, 30, 30, 30] {
        site.crash("a1");
        assert_eq!(site.follow(pause_s), ["a1"], "a few crashes move nothing");
    }
    site.crash("a1");
    assert_eq!(site.follow(60), ["a1", "a1 a2", "a1", "a1 a3", "a3"]);
}

#[test]
fn a_worker_whose_restart_hangs_gets_a_successor() {
    let mut site = Site::new(&[1, 1]);
    site.crash("a1");
    for second in 0..120 {
        site.processes.first_entry().unwrap().get_mut().age_s = 0;
        site.run(1);
        assert!(second > 3 * LOADING_S || site.servers() == "a1");
    }
    assert!(site.servers().ends_with("a2"));
}

#[test]
fn a_replica_that_is_taken_out_adds_no_capacity_and_is_drained_first() {
    let mut site = Site::busy(&[1, 1]);
    let view = site.fleet.agents.get_mut("a1").unwrap();
    view.failing_workers.insert(name("m.0"), "it fails".into());
    let config = site.state.config_snapshot();
    let sample =
        DeploymentLoadSample::measure(&config, &site.fleet, &config.deployments["m"], false);
    assert_eq!((sample.ready, sample.failing, sample.slots), (1, 1, 4));
    site.jobs = 0;
    assert_eq!(site.follow(100), ["a1 a2", "a2"]);
}

#[test]
fn a_group_finds_out_which_of_its_servers_is_broken() {
    let mut site = Site::new(&[1, 1, 1]);
    site.serve_externally(2, false);
    assert_eq!(site.servers(), "a1 a2");
    site.break_servers("a1");
    site.run(70);
    assert_eq!((site.servers().as_str(), site.ready("m")), ("a2 a3", 1));
}

#[test]
fn an_attached_engine_stays() {
    let mut site = Site::new(&[1, 1]);
    site.serve_externally(1, true);
    site.break_servers("a1");
    assert_eq!(site.follow(60), ["a1"]);
}

#[test]
fn a_failing_replica_that_cannot_move_does_not_stop_scaling() {
    let mut site = Site::new(&[1, 1, 1]);
    site.serve_externally(1, true);
    site.jobs = 99;
    assert_eq!(site.run(10 + LOADING_S), [2]);
    site.break_servers("a2");
    assert_eq!(site.run(60), [3]);
    assert_eq!(site.ready("m"), 2);
}
