//! Shows the results of jobs to `izar_scheduler::{paces, sick, suspects}`, and carries out their probes and
//! restarts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use izar_common::chat::JobEvent;
use izar_common::id::{NodeId, TurnId, WorkerId};
use izar_common::quic::{self, Connection};
use izar_common::wire::faults::{Crash, Faults, Fingerprint, Remedy};
use izar_common::wire::handshake::Open;
use izar_common::wire::{Tagged, level};
use izar_common::{clock, probe};
use izar_scheduler::fleet::AgentView;
use izar_scheduler::room;
use izar_scheduler::routing::Requirements;
use izar_scheduler::sick::{self, Order};
use izar_state::{Config, Placement};

use super::Roster;
use crate::agents::job::{Counted, Seat};

/// Enough to time the steps of decoding.
const PROBE_TOKENS: u32 = 8;
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

impl Roster {
    /// Stores an agent's crashes and broken workers, unless a newer session has replaced this one.
    pub fn faults(&self, agent: &NodeId, connection: &Connection, faults: Faults) {
        let mut soft = self.soft();
        if soft.sessions.get(agent).map(Connection::stable_id) == Some(connection.stable_id()) {
            soft.fleet.faults(agent, faults);
        }
    }

    pub fn crashed(&self, agent: &NodeId, crash: Crash) {
        self.soft().fleet.crashed(agent, crash);
    }

    /// Counts a request that `worker` has finished, after the workers `failed` had answered it with an error.
    pub fn finished(&self, request: &Fingerprint, worker: &WorkerId, failed: &[WorkerId]) {
        let config = self.config.borrow().clone();
        let soft = &mut *self.soft();
        let now_ms = soft.now_ms();
        for worker in soft.triage.finished(&config, worker, failed, now_ms) {
            log::warn!(worker:%; "a worker fails requests that its peers finish, and is taken out");
            soft.triage.mark(&mut soft.fleet);
        }
        soft.copies.finished(request);
        if soft.fleet.suspects.includes(request) {
            for agent in Arc::make_mut(&mut soft.fleet.suspects).acquit(request) {
                soft.acquittals.push((agent, *request));
            }
        }
    }

    /// Records how fast a worker produces the tokens of one job. Returns a reason to move the job
    /// if the worker is far slower than its peers and another one could continue the job at once.
    pub(in crate::agents) fn pace(
        &self,
        job: &Counted,
        tokens: u32,
        took: Duration,
    ) -> Option<String> {
        let Counted {
            agent,
            worker,
            numerics,
            ..
        } = job;
        let config = self.config.borrow().clone();
        let place = config.plan.workers.get(worker)?;
        let peers = peers(&config, worker, place);
        let soft = &mut *self.soft();
        let now_ms = soft.now_ms();
        let view = soft.fleet.agents.get(agent)?;
        if !view.is_sick(worker) {
            let jobs = jobs_on(view, worker);
            soft.paces.note(worker, tokens, took, jobs, now_ms);
            let reason = soft.paces.compare(worker, peers, now_ms)?;
            log::warn!(agent:%, worker:%, reason; "a worker is far slower than its peers, and is taken out");
            soft.triage.slow(&config, worker, &reason, now_ms);
            soft.triage.mark(&mut soft.fleet);
        }
        let reason = soft.fleet.agents[agent].slow.get(worker)?;
        let required = Requirements {
            numerics: *numerics,
            ..Requirements::any(&place.deployment, place.revision, now_ms)
        };
        (!job.stays && room::elsewhere(&soft.fleet, &config, &required)).then(|| reason.clone())
    }

    /// Records that a worker has read this many tokens of a prompt since the job was sent.
    pub(in crate::agents) fn prompt_pace(&self, job: &Counted, tokens: u32) -> Option<()> {
        let (config, worker) = (self.config.borrow().clone(), &job.worker);
        let peers = peers(&config, worker, config.plan.workers.get(worker)?);
        let soft = &mut *self.soft();
        let now_ms = soft.now_ms();
        let jobs = jobs_on(soft.fleet.agents.get(&job.agent)?, worker);
        soft.prompt_paces
            .note(worker, tokens, job.sent.elapsed(), jobs, now_ms);
        soft.prompt_paces.compare(worker, peers, now_ms)?;
        soft.triage.late(&config, worker, now_ms);
        Some(())
    }

    /// Runs until the controller stops. A worker has at most one probe at a time.
    pub async fn treat(self: &Arc<Self>) {
        let mut running = FuturesUnordered::new();
        let mut tick = tokio::time::interval(sick::TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Some(()) = running.next() => continue,
                _ = tick.tick() => {}
            }
            let config = self.config.borrow().clone();
            let soft = &mut *self.soft();
            let now_ms = soft.now_ms();
            soft.fleet.forget_lost_crashes(now_ms);
            for (agent, request) in soft.acquittals.drain(..) {
                running.push(self.send(agent, Remedy::Acquit(request)).boxed());
            }
            for order in soft.triage.orders(&soft.fleet, &config, now_ms) {
                running.push(match order {
                    Order::Probe { worker, peer } => self.probe(worker, peer).boxed(),
                    Order::Restart(agent, order) => {
                        log::info!(agent:%, worker:% = order.worker, reason = order.reason; "restarting a sick worker");
                        self.send(agent, Remedy::Restart(Tagged(order))).boxed()
                    }
                });
            }
            soft.triage.mark(&mut soft.fleet);
        }
    }

    /// A remedy that is lost is ordered again while its cause lasts.
    async fn send(&self, agent: NodeId, remedy: Remedy) {
        if let Some(connection) = self.connection(&agent)
            && connection.level() >= level::FOURTH
            && let Ok((mut tx, _)) = connection.open_bi(Open::Remedy).await
            && tx.send(&remedy).await.is_ok()
        {
            quic::finish(&mut tx);
        }
    }

    async fn probe(self: &Arc<Self>, worker: WorkerId, peer: Option<WorkerId>) {
        let on_peer = async { self.time_probe(peer.as_ref()?).await };
        let (own, peer) = tokio::join!(self.time_probe(&worker), on_peer);
        let soft = &mut *self.soft();
        let now_ms = soft.now_ms();
        if soft.triage.probed(&worker, own, peer, now_ms) {
            log::info!(worker:%; "a worker has passed its probe, and gets requests again");
            soft.triage.mark(&mut soft.fleet);
        }
    }

    /// How long a worker takes for a probe. If its batch is full, the time starts with the first token, because an
    /// external engine lets the probe wait.
    async fn time_probe(self: &Arc<Self>, worker: &WorkerId) -> Option<Duration> {
        let config = self.config.borrow().clone();
        let place = config.plan.workers.get(worker)?;
        let manifest = &config.models.get(&place.revision)?.manifest;
        let mut job = probe::job(&place.deployment, place.revision, manifest, PROBE_TOKENS);
        job.turn = TurnId::random(clock::wall_ms());
        let seat = Seat {
            agent: place.agent.clone(),
            worker: worker.clone(),
            numerics: None,
        };
        let jobs = jobs_on(self.soft().fleet.agents.get(&place.agent)?, worker);
        let may_wait = job.task.is_answer() && jobs >= place.engine.max_batch;
        let timing = async {
            let mut began = Instant::now();
            let mut stream = self.submit_to(&seat, job, None).await;
            loop {
                match stream.next().await.ok()? {
                    JobEvent::Tokens { position: 0, .. } if may_wait => began = Instant::now(),
                    JobEvent::Failed {
                        retryable: true, ..
                    } => return None,
                    event if event.is_last() => return Some(began.elapsed()),
                    _ => {}
                }
            }
        };
        tokio::time::timeout(PROBE_TIMEOUT, timing).await.ok()?
    }
}

/// The workers that should be as fast as this one.
fn peers<'a>(
    config: &'a Config,
    worker: &'a WorkerId,
    place: &'a Placement,
) -> impl Iterator<Item = &'a WorkerId> {
    let is_peer = move |(id, other): &(&WorkerId, &Placement)| {
        *id != worker
            && (&other.deployment, other.revision) == (&place.deployment, place.revision)
            && other.engine.is_like(&place.engine)
    };
    config.plan.workers.iter().filter(is_peer).map(|(id, _)| id)
}

fn jobs_on(view: &AgentView, worker: &WorkerId) -> u32 {
    view.in_flight.get(worker).copied().unwrap_or(0) + view.others(worker)
}
