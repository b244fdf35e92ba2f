//! Whether an agent can take one more worker of a deployment, and on which cards.
//!
//! A worker's memory comes from its model's footprint, with the arithmetic that the worker itself will
//! use. A split worker gets neighbouring cards, because a plan names only the first.

use std::borrow::Cow;
use std::cmp::Reverse;

use izar_common::engines::EngineKind;
use izar_common::id::{DeploymentId, Hash, NodeId};
use izar_common::wire::agent::{Device, EngineOptions, Quant};
use izar_common::wire::external::Group;
use izar_common::wire::level;
use izar_state::{Deployment, Placement, Standing};

use super::{Draft, WORKERS_PER_AGENT, is_twin};
use crate::cards::{self, Card, DRIVER_BYTES, Lack};
use crate::fleet::{AgentView, Fleet};
use crate::{disks, gpus, offload, sizing};

/// What one agent runs of a worker.
pub type Part<'a> = Cow<'a, Placement>;

/// A place for a worker.
#[derive(Debug, Clone)]
pub struct Spot {
    pub agent: NodeId,
    pub device: Device,
    /// Of the host, or of the fullest card; `None` if it is unknown.
    pub free_bytes: Option<u64>,
    pub rank: Rank,
    /// The other servers, if the worker has several.
    pub group: Option<Group>,
}

/// What makes a spot worse than another, the most important first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// The deployment has just kept failing on this agent.
    pub is_avoided: bool,
    twins_on_agent: usize,
    setbacks: u32,
    twins_on_cards: usize,
    /// A failing worker tries its server's cards in turn, so it cannot alternate between two bad ones.
    is_tried: bool,
    health: Reverse<u8>,
    /// A split model sums over its cards twice in every layer.
    lacks_nvlink: bool,
    /// Cards 1 and 2 of four would leave no pair.
    is_unaligned: bool,
    card_free_gib: Reverse<u64>,
    workers_on_cards: usize,
    workers_on_agent: usize,
}

/// Why a worker cannot go to an agent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Misfit {
    #[error("is cordoned")]
    Cordoned,
    #[error("is being drained")]
    Draining,
    #[error("is having its GPUs repaired")]
    Repair,
    #[error("has no label {key}={value}")]
    Label { key: String, value: String },
    #[error("has {free} free GPUs of {needed} needed")]
    Gpus { free: u32, needed: u32 },
    #[error("has {} MiB of free memory of {} MiB needed", free >> 20, needed >> 20)]
    Memory { free: u64, needed: u64 },
    #[error(
        "has room for {} MiB of model files of {} MiB needed (see izar models prune)",
        spare >> 20,
        needed.div_ceil(1 << 20)
    )]
    Disk { spare: u64, needed: u64 },
    #[error("has {} MiB free on {device} of {} MiB needed", free >> 20, needed >> 20)]
    CardMemory {
        device: Device,
        free: u64,
        needed: u64,
    },
    /// Another worker is on one of its cards, and the cache of either would take all that is left.
    #[error(
        "has given cuda:{card} to {by} (--device cuda chooses free cards; deployments share one if both set --cache-mib)"
    )]
    Card { card: u16, by: DeploymentId },
    #[error(
        "has no GPU left ({taken} in use, {unhealthy} unhealthy; deployments share one if both set --cache-mib)"
    )]
    NoCardLeft { taken: usize, unhealthy: usize },
    #[error("has no usable cuda:{0}")]
    NoCard(u16),
    #[error("lacks {0} free and healthy GPUs in a row, of one type")]
    NoRow(u32),
    #[error(transparent)]
    Lack(#[from] Lack),
    #[error("{0}")]
    Engine(String),
    #[error("is too old for the format {0}; upgrade it")]
    Format(Quant),
    #[error("has one already")]
    Occupied,
    #[error("has {WORKERS_PER_AGENT} workers already")]
    Full,
    /// Its GPUs, or the one that the worker would use, are unhealthy.
    #[error("is unhealthy ({0})")]
    Unsound(String),
}

impl Draft<'_> {
    /// Returns the best spot on an agent with the workers `placed`.
    pub(super) fn fits(
        &self,
        agent: &NodeId,
        placed: &[Part<'_>],
        deployment: &Deployment,
    ) -> Result<Spot, Misfit> {
        let spots = self.spots(agent, placed, deployment)?;
        let Deployment {
            id,
            revision,
            engine,
            ..
        } = deployment;
        let free = self.host_free_bytes(agent, placed);
        let needed = self.host_bytes(id, revision, engine);
        if needed > free {
            return Err(Misfit::Memory { free, needed });
        }
        self.check_disk(agent, placed, deployment)?;

        let needed = match engine.device {
            Device::AnyCuda => self.card_bytes(revision, engine),
            // The operator may have filled this card to the brim, so leave no margin.
            Device::Cuda(_) => self
                .card_bytes(revision, engine)
                .saturating_sub(DRIVER_BYTES),
            Device::Cpu | Device::Wgpu => 0,
        };
        let free = |spot: &Spot| spot.free_bytes.unwrap_or(u64::MAX);
        let best = spots
            .into_iter()
            .min_by_key(|spot| (needed.saturating_sub(free(spot)), spot.rank));
        let best = best.expect("an agent has a spot or a misfit");
        match free(&best) {
            free if free < needed => Err(Misfit::CardMemory {
                device: best.device,
                free,
                needed,
            }),
            _ => Ok(best),
        }
    }

    /// Fails if the agent cannot store the model's files, beside those that its other workers are still fetching.
    fn check_disk(
        &self,
        agent: &NodeId,
        placed: &[Part<'_>],
        deployment: &Deployment,
    ) -> Result<(), Misfit> {
        let view = self.fleet.agents.get(agent);
        let Some(disk) = view.and_then(|view| view.model_disk.as_deref()) else {
            return Ok(());
        };
        let own = || disks::files(self.config, deployment.revision, &deployment.engine);
        let Some(spare) = disk.spare_bytes.filter(|_| disk.missing_bytes(own()) > 0) else {
            return Ok(());
        };
        let others = placed
            .iter()
            .flat_map(|place| disks::files(self.config, place.revision, &place.engine));
        match disk.missing_bytes(own().chain(others)) {
            needed if needed > spare => Err(Misfit::Disk { spare, needed }),
            _ => Ok(()),
        }
    }

    /// Returns the spots on an agent, at least one, whether or not they have enough memory.
    pub(super) fn spots(
        &self,
        agent: &NodeId,
        placed: &[Part<'_>],
        deployment: &Deployment,
    ) -> Result<Vec<Spot>, Misfit> {
        if self.config.repair_of(agent).is_some() {
            return Err(Misfit::Repair);
        }
        match self.config.standings.get(agent) {
            Some(Standing::Cordoned) => return Err(Misfit::Cordoned),
            Some(Standing::Draining { .. }) => return Err(Misfit::Draining),
            None => allows(self.fleet, agent, deployment)?,
        }
        let view = self.fleet.agents.get(agent).ok_or(Lack::Unchecked)?;
        let report = view.report.as_ref().ok_or(Lack::Unchecked)?;
        if let Some(why) = gpus::stops(report, deployment.engine.cards()) {
            return Err(Misfit::Unsound(why));
        }
        if let Some(external) = &deployment.engine.external {
            view.offers.find(external).map_err(Misfit::Engine)?;
        }
        if placed.len() >= WORKERS_PER_AGENT {
            return Err(Misfit::Full);
        }
        let twins = placed
            .iter()
            .filter(|place| is_twin(place, deployment))
            .count();
        if (deployment.constraints.apart || deployment.engine.is_attached()) && twins > 0 {
            return Err(Misfit::Occupied);
        }
        let others = placed
            .iter()
            .filter_map(|place| self.config.deployments.get(&place.deployment));
        let free =
            gpus::usable(report).saturating_sub(others.map(|other| other.constraints.gpus).sum());
        let needed = deployment.constraints.gpus;
        if needed > free {
            return Err(Misfit::Gpus { free, needed });
        }

        let device = deployment.engine.device;
        let host = Spot {
            agent: agent.clone(),
            group: None,
            device,
            free_bytes: (device == Device::Cpu).then(|| self.host_free_bytes(agent, placed)),
            rank: Rank {
                is_avoided: view.restarts.is_avoided_by(&deployment.id),
                twins_on_agent: twins,
                setbacks: view
                    .restarts
                    .setback(&deployment.id)
                    .map_or(0, |setback| setback.count),
                workers_on_agent: placed.len(),
                ..Rank::default()
            },
        };
        if !device.is_cuda() {
            return Ok(vec![host]);
        }
        let cards = self.free_cards(view, placed, deployment)?;
        let split = deployment.engine.split.max(1);
        let is_row = |row: &&[Card<'_>]| {
            row.is_sorted_by(|a, b| a.number + 1 == b.number && a.name == b.name)
        };
        let rows = cards.windows(split as usize).filter(is_row);
        let spots: Vec<Spot> = rows
            .map(|row| self.on_cards(&host, view, row, placed, deployment))
            .collect();
        match spots.is_empty() {
            true => Err(Misfit::NoRow(split)),
            false => Ok(spots),
        }
    }

    /// The cards of an agent that a worker could open: all of them, or those that its options name.
    pub(super) fn cards<'v>(
        &self,
        view: &'v AgentView,
        revision: &Hash,
        engine: &EngineOptions,
    ) -> Result<Vec<Card<'v>>, Misfit> {
        let is_ours = engine.external.is_none();
        let mut cards = cards::of(
            view,
            is_ours && self.kind(revision) != Some(EngineKind::Echo),
        )?;
        let split_problem = view
            .cards
            .as_ref()
            .and_then(|cards| cards.split_problem.as_ref());
        if let Some(problem) = split_problem.filter(|_| is_ours && engine.split > 1) {
            return Err(Lack::Unusable(problem.clone()).into());
        }
        if let Some(missing) = engine
            .cards()
            .find(|number| cards.iter().all(|card| card.number != *number))
        {
            return Err(Misfit::NoCard(missing));
        }
        cards.retain(|card| {
            engine.device == Device::AnyCuda || engine.cards().contains(&card.number)
        });
        Ok(cards)
    }

    /// Those of them that are healthy, and that no other worker keeps to itself.
    fn free_cards<'v>(
        &self,
        view: &'v AgentView,
        placed: &[Part<'_>],
        deployment: &Deployment,
    ) -> Result<Vec<Card<'v>>, Misfit> {
        let Deployment {
            revision, engine, ..
        } = deployment;
        let mut cards = self.cards(view, revision, engine)?;
        let is_greedy = self.fills_cards(revision, engine);
        let owner = |card: u16| {
            on_card(placed, card)
                .find(|place| is_greedy || self.fills_cards(&place.revision, &place.engine))
        };
        if let Some((card, place)) = engine.cards().find_map(|card| Some((card, owner(card)?))) {
            let by = place.deployment.clone();
            return Err(Misfit::Card { card, by });
        }
        let unhealthy = cards.extract_if(.., |card| card.share == 0).count();
        let taken = cards
            .extract_if(.., |card| owner(card.number).is_some())
            .count();
        match cards.is_empty() {
            true => Err(Misfit::NoCardLeft { taken, unhealthy }),
            false => Ok(cards),
        }
    }

    /// The spot on a row of cards of the agent `host`.
    fn on_cards(
        &self,
        host: &Spot,
        view: &AgentView,
        row: &[Card<'_>],
        placed: &[Part<'_>],
        deployment: &Deployment,
    ) -> Spot {
        // The draft may have removed these already, but a card's readings still include them.
        let running = view.workers().iter().filter_map(|worker| {
            self.config
                .plan
                .workers
                .get(&worker.worker)?
                .on(&host.agent)
        });
        let running: Vec<Part<'_>> = running.collect();
        let free = |card: &Card<'_>| {
            let usable = card.usable_bytes(self.taken_bytes(&running, card.number))?;
            Some(usable.saturating_sub(self.taken_bytes(placed, card.number)))
        };
        let free_bytes = row.iter().filter_map(free).min();

        let first = row[0].number;
        let numbers = first..first + row.len() as u16;
        let neighbours = || numbers.clone().flat_map(|card| on_card(placed, card));
        let mut failing = view
            .workers()
            .iter()
            .filter(|worker| view.restarts.failing(&worker.worker).is_some())
            .filter_map(|worker| self.workers.get(&worker.worker));
        let rank = Rank {
            is_tried: failing
                .any(|place| is_twin(place, deployment) && first <= place.engine.cards().start),
            twins_on_cards: neighbours()
                .filter(|place| is_twin(place, deployment))
                .count(),
            health: Reverse(row.iter().map(|card| card.share).min().unwrap_or(0)),
            lacks_nvlink: view
                .report
                .as_ref()
                .is_none_or(|report| !report.health.are_linked(numbers.clone())),
            is_unaligned: !usize::from(first).is_multiple_of(row.len()),
            card_free_gib: Reverse(free_bytes.unwrap_or(0) >> 30),
            workers_on_cards: neighbours().count(),
            ..host.rank
        };
        Spot {
            agent: host.agent.clone(),
            group: None,
            device: Device::Cuda(first),
            free_bytes,
            rank,
        }
    }

    pub(super) fn kind(&self, revision: &Hash) -> Option<EngineKind> {
        Some(self.config.models.get(revision)?.manifest.engine())
    }

    /// Whether a worker's cache takes all that is left of its cards.
    fn fills_cards(&self, revision: &Hash, engine: &EngineOptions) -> bool {
        engine.external.is_some()
            || (engine.cache_budget() == 0 && self.kind(revision) == Some(EngineKind::Decoder))
    }

    /// The memory that some workers take of a card.
    fn taken_bytes(&self, workers: &[Part<'_>], card: u16) -> u64 {
        let bytes = |Placement {
                         revision, engine, ..
                     }: &Placement| match self.fills_cards(revision, engine) {
            true => u64::MAX,
            false => self.card_bytes(revision, engine),
        };
        on_card(workers, card)
            .map(bytes)
            .fold(0, u64::saturating_add)
    }

    /// The least memory that a worker needs on each of its cards, as far as it is known.
    fn card_bytes(&self, revision: &Hash, engine: &EngineOptions) -> u64 {
        if let Some(external) = &engine.external {
            let cards = u64::from(engine.split * external.nodes);
            return if offload::is_elastic(external) {
                0
            } else {
                self.file_bytes(revision) / cards
            };
        }
        match (
            self.fleet.footprint_with(revision, engine),
            self.kind(revision),
        ) {
            (Some(footprint), _) => sizing::least_bytes(&footprint, engine),
            (None, Some(EngineKind::Decoder)) => engine.cache_budget(),
            (None, _) => self.file_bytes(revision),
        }
    }

    fn host_free_bytes(&self, agent: &NodeId, placed: &[Part<'_>]) -> u64 {
        let report = self
            .fleet
            .agents
            .get(agent)
            .and_then(|view| view.report.as_ref());
        let memory = report.map_or(0, |report| report.memory_bytes / 100 * sizing::MEMORY_SHARE);
        let taken = placed
            .iter()
            .map(|place| self.host_bytes(&place.deployment, &place.revision, &place.engine));
        taken.fold(memory, u64::saturating_sub)
    }

    /// The memory that a worker needs on its agent.
    fn host_bytes(
        &self,
        deployment: &DeploymentId,
        revision: &Hash,
        engine: &EngineOptions,
    ) -> u64 {
        let deployment = self.config.deployments.get(deployment);
        let stated = deployment.map_or(0, |deployment| deployment.constraints.memory_bytes);
        if let Some(external) = engine.external.as_ref().filter(|_| stated == 0) {
            let bytes = if external.attached {
                0
            } else {
                self.file_bytes(revision)
            };
            let model = self.config.models.get(revision);
            // Every server holds a whole decrypted copy in memory.
            let is_encrypted = model.is_some_and(|model| model.manifest.encryption.is_some());
            let weights =
                u64::from(engine.device == Device::Cpu) * bytes / u64::from(external.nodes);
            let offloaded = offload::host_bytes(external, engine.split, bytes);
            return offloaded.saturating_add(weights + u64::from(is_encrypted) * bytes);
        }
        if stated > 0 || engine.device != Device::Cpu {
            return stated;
        }
        let parts = u64::from(engine.split);
        match (
            self.fleet.footprint_with(revision, engine),
            self.kind(revision),
        ) {
            (Some(footprint), _) => parts * sizing::least_bytes(&footprint, engine),
            (None, Some(EngineKind::Decoder)) => {
                self.file_bytes(revision) + parts * engine.cache_budget()
            }
            (None, _) => self.file_bytes(revision),
        }
    }

    fn file_bytes(&self, revision: &Hash) -> u64 {
        let model = self.config.models.get(revision);
        model
            .iter()
            .flat_map(|model| &model.manifest.files)
            .map(|file| file.bytes)
            .sum()
    }
}

/// Whether an agent has the labels and knows the format that a deployment requires. Without a report,
/// assume that it does.
pub(super) fn allows(fleet: &Fleet, agent: &NodeId, deployment: &Deployment) -> Result<(), Misfit> {
    let view = fleet.agents.get(agent);
    let Some((view, report)) = view.and_then(|view| Some((view, view.report.as_ref()?))) else {
        return Ok(());
    };
    let quant = deployment.engine.quant;
    if quant == Quant::Int4Experts && view.level < level::THIRD {
        return Err(Misfit::Format(quant));
    }
    let mut labels = deployment.constraints.labels.iter();
    match labels.find(|(key, value)| report.labels.get(*key) != Some(value)) {
        Some((key, value)) => Err(Misfit::Label {
            key: key.clone(),
            value: value.clone(),
        }),
        None => Ok(()),
    }
}

fn on_card<'p>(workers: &'p [Part<'_>], card: u16) -> impl Iterator<Item = &'p Placement> {
    workers
        .iter()
        .map(|place| &**place)
        .filter(move |place| place.engine.cards().contains(&card))
}
