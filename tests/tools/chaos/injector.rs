//! Injects one fault after the other, and records which streams each one hits.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use izar_tests::client::Client;
use izar_tests::cluster::{Cluster, Process};
use izar_tests::far::Far;
use izar_tests::{logs, process, waiting};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde_json::Value;

use crate::{Fault, Run};

/// How long a link stays cut, in milliseconds: until well after the agent was given up.
const CUT: std::ops::Range<u64> = 2_500..4_000;

/// The pause after a fault. Until then, a controller may still report the earlier state.
const NOTICED: Duration = Duration::from_millis(500);

/// A fault to inject.
#[derive(Debug, Clone, Copy)]
enum Action {
    KillController,
    KillWorker,
    StopWorker,
    KillAgent,
    Sever,
}

/// All allowed faults, each repeated according to its probability.
fn actions(run: &Run<'_>) -> Vec<Action> {
    let faults = &run.arguments.faults;
    let kills = run.arguments.kills.is_some();
    let allowed = |action: &Action| match action {
        Action::KillController => faults.contains(&Fault::Kill) && run.arguments.controllers >= 3,
        Action::KillWorker | Action::KillAgent => faults.contains(&Fault::Kill) && !kills,
        Action::StopWorker => faults.contains(&Fault::Stop) && !kills,
        Action::Sever => faults.contains(&Fault::Sever) && !kills,
    };
    let all = [
        (Action::KillController, 8),
        (Action::KillWorker, 5),
        (Action::StopWorker, 2),
        (Action::KillAgent, 3),
        (Action::Sever, 3),
    ];
    all.into_iter()
        .filter(|(action, _)| allowed(action))
        .flat_map(|(action, times)| vec![action; times])
        .collect()
}

pub struct Injector<'a> {
    pub run: &'a Run<'a>,
    pub cluster: &'a Cluster,
    /// The agent whose link can be cut.
    pub far: Option<&'a Far>,
    pub random: StdRng,
    /// The order in which controllers are killed, so that each runs for a while in between.
    pub queue: Vec<String>,
}

impl Injector<'_> {
    /// Injects faults until the run is over.
    pub fn run_all(&mut self) -> Result<()> {
        let actions = actions(self.run);
        let arguments = self.run.arguments;
        while !self.run.is_over() {
            if actions.is_empty() {
                std::thread::sleep(Duration::from_millis(100));
                continue;
            }
            self.cluster.wait_serving(
                arguments.controllers,
                self.run.served,
                arguments.agents as u64,
            );
            std::thread::sleep(Duration::from_millis(self.random.random_range(300..1500)));
            let action = actions[self.random.random_range(0..actions.len())];
            self.act(action)?;
        }
        Ok(())
    }

    fn act(&mut self, action: Action) -> Result<()> {
        let listed = self.requests()?;
        let mut victims = self.victims(action, &listed);
        // A process may have ended by itself after an earlier kill.
        victims.retain(|victim| process::runs(victim.pid));
        let far = self.far.filter(|_| matches!(action, Action::Sever));

        let now = Instant::now();
        for victim in &victims {
            if matches!(action, Action::StopWorker) {
                process::stop(victim.pid)
            } else {
                process::kill_hard(victim.pid)
            }
        }
        far.inspect(|far| far.cut());
        self.record(action, &victims, far, &listed, now);

        // If a second fault followed before the first is noticed, there might be no worker left.
        waiting::until_true("a victim to end", || {
            victims.iter().all(|v| !process::runs(v.pid))
        });
        std::thread::sleep(NOTICED);
        if let Some(far) = far {
            std::thread::sleep(Duration::from_millis(self.random.random_range(CUT)));
            far.heal();
        }
        Ok(())
    }

    /// The running requests of each controller, by its id.
    fn requests(&self) -> Result<Vec<(String, Vec<Value>)>> {
        let mut listed = Vec::new();
        for (id, admin) in self.cluster.admins() {
            let mut answer = admin.json(&["requests", "list"])?;
            let requests = answer["requests"].as_array_mut().map(std::mem::take);
            listed.push((id, requests.unwrap_or_default()));
        }
        Ok(listed)
    }

    /// Chooses the processes to kill or stop.
    fn victims(&mut self, action: Action, listed: &[(String, Vec<Value>)]) -> Vec<Process> {
        match action {
            Action::KillWorker | Action::StopWorker => self.any("worker").into_iter().collect(),
            Action::KillAgent => self.any("agent").into_iter().collect(),
            Action::Sever => Vec::new(),
            Action::KillController => {
                let controller = self.next_controller();
                let killed = *self
                    .run
                    .tally()
                    .by_fault
                    .get("controller killed")
                    .unwrap_or(&0);
                // Every second time, the agent that computes most of its streams is killed as well.
                let agent = controller
                    .as_ref()
                    .filter(|_| killed % 2 == 1)
                    .and_then(|controller| self.busiest_agent(&controller.id, listed));
                agent.into_iter().chain(controller).collect()
            }
        }
    }

    /// The agent that computes most of a controller's requests.
    fn busiest_agent(&self, controller: &str, listed: &[(String, Vec<Value>)]) -> Option<Process> {
        let requests = listed
            .iter()
            .filter(|(id, _)| id == controller)
            .flat_map(|(_, requests)| requests);
        let busy = |agent: &Process| {
            requests
                .clone()
                .filter(|request| request["agent"] == *agent.id)
                .count()
        };
        self.cluster.processes("agent").into_iter().max_by_key(busy)
    }

    /// Counts the fault, and records the streams that it hit.
    fn record(
        &self,
        action: Action,
        victims: &[Process],
        far: Option<&Far>,
        listed: &[(String, Vec<Value>)],
        now: Instant,
    ) {
        let mut tally = self.run.tally();
        let mut dead: Vec<(&str, &str)> = victims
            .iter()
            .map(|v| (v.role.as_str(), v.id.as_str()))
            .collect();
        for role in victims.iter().map(|v| v.role.as_str()) {
            let what = match (role, action) {
                ("controller", _) => "controller killed",
                ("agent", Action::KillController) => "agent killed with it",
                ("agent", _) => "agent killed",
                (_, Action::StopWorker) => "worker stopped",
                _ => "worker killed",
            };
            *tally.by_fault.entry(what).or_default() += 1;
        }
        if let Some(far) = far {
            dead.push(("agent", &far.node));
            *tally.by_fault.entry("link severed").or_default() += 1;
        }
        for (controller, requests) in listed {
            for request in requests
                .iter()
                .filter(|request| dies(controller, request, &dead))
            {
                let text = |name: &str| request[name].as_str().unwrap_or_default().to_owned();
                let lost = dead
                    .iter()
                    .any(|(role, id)| *role == "agent" && request[*role] == **id);
                tally.hit(text("turn"), text("state"), lost, now);
            }
        }
    }

    fn any(&mut self, role: &str) -> Option<Process> {
        let mut victims = self.cluster.processes(role);
        (!victims.is_empty())
            .then(|| victims.swap_remove(self.random.random_range(0..victims.len())))
    }

    fn next_controller(&mut self) -> Option<Process> {
        let mut controllers = self.cluster.processes("controller");
        if self.queue.is_empty() {
            self.queue = controllers.iter().map(|c| c.id.clone()).collect();
            self.queue.shuffle(&mut self.random);
        }
        let next = self.queue.pop()?;
        controllers.retain(|c| c.id == next);
        controllers.pop()
    }
}

/// Whether a controller's request is lost with one of these processes.
fn dies(controller: &str, request: &Value, dead: &[(&str, &str)]) -> bool {
    dead.iter().any(|(role, id)| match *role {
        "controller" => controller == *id,
        role => request[role] == *id,
    })
}

/// How often something was considered dead, as counted by controllers and logged by agents. Without
/// faults, these are false alarms.
pub fn alarms(cluster: &Cluster, clients: &[Client]) -> Result<Vec<(&'static str, u64)>> {
    let mut alarms = vec![
        ("agents given up", 0),
        ("answers moved", 0),
        ("workers started again", 0),
    ];
    for client in clients {
        let page = client.metrics()?;
        for (name, (_, sum)) in ["izar_agents_given_up_total", "izar_placed_again_total"]
            .into_iter()
            .zip(&mut alarms)
        {
            let line = page
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .with_context(|| format!("no {name}"))?;
            *sum += line.trim().parse::<f64>()? as u64;
        }
    }
    let restarts = logs::surprises(&cluster.logs(), &[]);
    alarms[2].1 = restarts
        .iter()
        .filter(|line| line.text.contains("worker failed"))
        .count() as u64;
    Ok(alarms)
}
