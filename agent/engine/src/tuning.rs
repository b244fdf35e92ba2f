//! Adds adapters to the engine of a language model: it keeps those that jobs name, and trains new ones.
//!
//! Training has a thread of its own, on the CPU even if the model is on a card, which pauses whenever the engine has a job. So it gets only the
//! time that requests leave, and delays one by at most a single product. Its priority makes it give way
//! to other processes too.

mod adapters;
mod free_memory;
mod shelf;
mod task;
mod trainer;

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use izar_common::chat::{Job, JobEvent, Task};
use izar_common::health::Load;
use izar_common::id::ItemId;
use izar_common::prefix::Sketch;
use izar_common::tune::{BYTE_LIMIT, Content, Example, Order, RANK_LIMIT, Reply};
use izar_kernels::LowRank;
use izar_models::adapter::Base;
use izar_models::training::Run;

use super::{Engine, Events, Lm, State, Watch};
use crate::split;
use shelf::Shelf;
use trainer::Trainer;

/// An engine for a language model and its adapters.
pub struct Tunable {
    lm: Lm,
    model: split::Load,
    /// Read at the first use.
    base: Option<Base>,
    adapters: adapters::Cache,
    shelf: Shelf,
    trainer: Trainer,
    /// The trainer's orders with their job numbers. The agent limits how many jobs a worker has.
    waiting: VecDeque<(u64, Order)>,
    /// The job and the run of the order that is being computed.
    training: Option<(u64, Option<ItemId>)>,
    watch: Watch,
    /// Events for the next poll.
    answers: Events,
}

impl Tunable {
    /// `lm` serves `model`. `wake` is called whenever there is something to poll.
    pub fn new(lm: Lm, model: split::Load, wake: Arc<dyn Fn() + Send + Sync>) -> Self {
        let budget = LowRank::budget(izar_sizing::adapter_budget(&model.engine) as usize);
        Self {
            lm,
            adapters: adapters::Cache::new(budget, model.size()),
            trainer: Trainer::new(model.clone(), wake),
            model,
            base: None,
            shelf: Shelf::default(),
            waiting: VecDeque::new(),
            training: None,
            watch: Watch::default(),
            answers: Vec::new(),
        }
    }

    /// Returns the reply, or `None` if it comes later.
    fn obey(&mut self, now: Instant, number: u64, order: Order) -> Result<Option<Reply>, String> {
        let base = match &mut self.base {
            Some(base) => base,
            None => {
                let base = self.model.source().and_then(|source| Base::of(&source));
                self.base.insert(base.map_err(|error| error.to_string())?)
            }
        };
        match order {
            Order::Put {
                name,
                content,
                offset,
                total,
                bytes,
            } => {
                let part = shelf::Part {
                    offset: offset as usize,
                    total: total as usize,
                    bytes,
                };
                if content == Content::Checkpoint {
                    return self.shelf.put(now, base, name, part).map(Some);
                }
                if offset == 0
                    && let Some(free) = free_memory::read(Path::new("/"))
                {
                    self.adapters.set_free_memory(free.bytes as usize);
                }
                self.adapters.put(now, base, number, name, part)
            }
            Order::Get { run, offset } => Ok(Some(self.shelf.get(now, run, offset as usize))),
            Order::Train(_) | Order::Check(_) | Order::Evaluate(_) => {
                check(&order, base)?;
                self.waiting.push_back((number, order));
                Ok(None)
            }
        }
    }

    fn poll_adapters(&mut self, now: Instant) {
        let Some(base) = &self.base else { return };
        let have_expired = self.adapters.expire(now);
        let replies = self.adapters.poll(now, base);
        if self.model.size() > 1 && (have_expired || !replies.is_empty()) {
            self.lm.release_adapters();
        }
        self.answers.extend(replies);
        // The agent must not take the wait for another adapter's transfer for a hang.
        if self.adapters.has_waiting() && self.lm.load().jobs() == 0 {
            self.watch.steps += 1;
        }
    }

    fn train_next(&mut self) {
        while let (None, Some(base)) = (self.training, &self.base)
            && let Some((number, order)) = self.waiting.pop_front()
        {
            match take_task(&mut self.shelf, base, order) {
                Some((run, task)) => {
                    self.training = Some((number, run));
                    self.trainer.submit(base.clone(), task);
                }
                None => self.answers.push((number, JobEvent::Tuned(Reply::Missing))),
            }
        }
    }
}

/// Joins an order with its run, and returns the run's name too. Returns `None` if the run is lost.
fn take_task(shelf: &mut Shelf, base: &Base, order: Order) -> Option<(Option<ItemId>, task::Task)> {
    match order {
        Order::Check(demand) => Some((None, task::Task::Check(demand.0))),
        Order::Train(step) => {
            let new = || (step.number == 1).then(|| Run::new(base, step.rank as usize));
            let run = shelf.take_run(step.run).or_else(new)?;
            Some((Some(step.run), task::Task::Train(run, step)))
        }
        Order::Evaluate(evaluation) => {
            let run = match evaluation.run {
                Some(name) => shelf.take_run(name)?,
                // A new adapter changes nothing.
                None => Run::new(base, 1),
            };
            Some((
                evaluation.run,
                task::Task::Evaluate(run, evaluation.0.examples),
            ))
        }
        Order::Put { .. } | Order::Get { .. } => None,
    }
}

/// Controllers have checked the examples, but wrong ones must never reach the kernels.
fn check(order: &Order, base: &Base) -> Result<(), String> {
    let is_valid = |example: &Example| {
        let mut tokens = example.tokens.iter();
        (1..example.tokens.len()).contains(&(example.prompt as usize))
            && tokens.all(|token| (*token as usize) < base.config.vocabulary)
    };
    let fit = |examples: &[Example]| !examples.is_empty() && examples.iter().all(is_valid);
    let (rank, do_fit) = match order {
        Order::Check(demand) => (demand.rank as usize, true),
        Order::Train(step) => (step.rank as usize, fit(&step.examples)),
        Order::Evaluate(evaluation) => (1, fit(&evaluation.examples)),
        Order::Put { .. } | Order::Get { .. } => return Ok(()),
    };
    if Run::bytes(base, rank) > BYTE_LIMIT {
        return Err("a checkpoint would be larger than 1 GiB; use a lower rank".to_owned());
    }
    if do_fit && (1..=RANK_LIMIT).contains(&rank) {
        Ok(())
    } else {
        Err("the examples do not fit the model".to_owned())
    }
}

impl Engine for Tunable {
    fn submit(&mut self, now: Instant, number: u64, job: Job) {
        let event = match job.task {
            Task::Tune(order) => match self.obey(now, number, order) {
                Ok(reply) => reply.map(JobEvent::Tuned),
                Err(reason) => Some(JobEvent::Refused { reason }),
            },
            _ => match job.task.adapter().map(|name| self.adapters.get(now, name)) {
                Some(None) => Some(JobEvent::Tuned(Reply::Missing)),
                adapter => return self.lm.submit_with(number, job, adapter.flatten()),
            },
        };
        self.answers.extend(event.map(|event| (number, event)));
    }

    fn cancel(&mut self, number: u64) {
        self.waiting.retain(|(other, _)| *other != number);
        if self
            .training
            .is_some_and(|(training, _)| training == number)
        {
            self.trainer.abort();
        }
        self.adapters.cancel(number);
        self.lm.cancel(number);
    }

    fn poll(&mut self, now: Instant) -> Events {
        self.poll_adapters(now);
        let mut events = self.lm.poll(now);
        self.trainer.pause(self.lm.load().jobs() > 0);
        if let Some((number, name)) = self.training {
            // On a busy machine, a step crawls. The agent must not take that for a hang.
            if now >= self.watch.due && self.lm.load().jobs() == 0 && self.trainer.is_starved() {
                self.watch.steps += 1;
            }
            self.watch.look(now);
            if let Some(outcome) = self.trainer.poll() {
                self.training = None;
                events.push((
                    number,
                    match outcome {
                        Ok((run, reply)) => {
                            if let Some((name, run)) = name.zip(run) {
                                self.shelf.return_run(now, name, run);
                            }
                            JobEvent::Tuned(reply)
                        }
                        Err(event) => event,
                    },
                ));
            }
        }
        self.train_next();
        self.shelf.tidy(now);
        events.append(&mut self.answers);
        events
    }

    fn due(&self) -> Option<Instant> {
        let watch = self.training.map(|_| self.watch.due);
        [self.lm.due(), watch, self.shelf.due(), self.adapters.due()]
            .into_iter()
            .flatten()
            .min()
    }

    fn state(&self) -> &State {
        self.lm.state()
    }

    fn load(&self) -> Load {
        // Training does not count, because it gives way to every request.
        self.lm.load()
    }

    fn cache_version(&self) -> u64 {
        self.lm.cache_version()
    }

    fn sketch(&self) -> Sketch {
        self.lm.sketch()
    }

    fn steps(&self) -> u64 {
        self.lm.steps() + self.watch.steps
    }

    fn weight_bytes(&self) -> usize {
        self.lm.weight_bytes()
    }
}
