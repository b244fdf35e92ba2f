//! What the trainer's thread computes. Each task first checks its memory, because the kernel would
//! otherwise kill the worker, and with it the answers that it serves.

use std::path::Path;
use std::sync::atomic::AtomicBool;

use izar_common::chat::JobEvent;
use izar_common::tune::{Demand, Example, Reply, Step, Verdict};
use izar_common::wire::Tagged;
use izar_kernels::cpu::memory;
use izar_kernels::gradients::Pause;
use izar_models::adapter::Base;
use izar_models::training::{Network, Run};

use super::free_memory;
use crate::split;

/// A new job must leave one part in this many of its memory free. The allocator keeps some of what
/// steps free, which must not make a later step fail.
const MARGIN: u64 = 8;

/// The reply, with the run if the task had one; or the event that ends the job.
pub type Outcome = Result<(Option<Run>, Reply), JobEvent>;

/// An order, with the run that it names.
pub enum Task {
    Check(Demand),
    Train(Run, Step),
    Evaluate(Run, Vec<Example>),
}

/// The frozen model, which the first task loads.
pub struct Frozen<'a> {
    model: &'a split::Load,
    pause: &'a Pause,
    network: Option<Network>,
}

impl<'a> Frozen<'a> {
    pub fn new(model: &'a split::Load, pause: &'a Pause) -> Self {
        Self {
            model,
            pause,
            network: None,
        }
    }

    /// Fails soon after `stop` is set.
    pub fn compute(&mut self, base: &Base, task: Task, stop: &AtomicBool) -> Outcome {
        let cancelled = || failed("the step was cancelled".to_owned(), false);
        match task {
            Task::Check(demand) => Ok((None, Reply::Checked(Tagged(self.check(base, &demand)?)))),
            Task::Train(mut run, step) => {
                let network = self.prepare(base, &run, &step.examples)?;
                let computed = network.gradient(&run.adapter, &step.examples, stop);
                let (loss, gradient) = computed.ok_or_else(cancelled)?;
                let is_finite = run.update(&gradient, step.number, step.learning_rate);
                let loss = if is_finite { loss } else { f32::NAN };
                Ok((Some(run), Reply::Trained { loss }))
            }
            Task::Evaluate(run, examples) => {
                let network = self.prepare(base, &run, &examples)?;
                let loss = network
                    .evaluate(&run.adapter, &examples, stop)
                    .ok_or_else(cancelled)?;
                Ok((Some(run), Reply::Trained { loss }))
            }
        }
    }

    fn check(&mut self, base: &Base, demand: &Demand) -> Result<Verdict, JobEvent> {
        let tokens = demand.tokens as usize;
        let checkpoint_bytes = Run::bytes(base, demand.rank as usize) as u64;
        // The run does not exist yet, and its gradients take as much again.
        let needed = self.needed(base, tokens) + 2 * checkpoint_bytes;
        let margin = if demand.has_begun { 0 } else { needed / MARGIN };
        let shortage = shortage(base, tokens, needed + margin);
        if shortage.is_none() {
            self.load(base)?;
        }
        Ok(Verdict {
            checkpoint_bytes,
            shortage,
        })
    }

    /// Other processes may have taken memory since the job was checked.
    fn prepare(
        &mut self,
        base: &Base,
        run: &Run,
        examples: &[Example],
    ) -> Result<&Network, JobEvent> {
        let lengths = examples.iter().map(|example| example.tokens.len());
        let tokens = lengths.max().unwrap_or(0);
        let gradients = 3 * run.adapter.matrices().map(size_of_val).sum::<usize>();
        match shortage(base, tokens, self.needed(base, tokens) + gradients as u64) {
            Some(reason) => Err(failed(reason, true)),
            None => self.load(base),
        }
    }

    /// The bytes that the network takes for an example, beyond those that it has.
    fn needed(&self, base: &Base, tokens: usize) -> u64 {
        let memory = Network::memory(base, tokens);
        match self.network {
            Some(_) => memory.activations,
            None => memory.weights + memory.loading.max(memory.activations),
        }
    }

    fn load(&mut self, base: &Base) -> Result<&Network, JobEvent> {
        let network = match self.network.take() {
            Some(network) => network,
            None => self
                .model
                .source()
                .and_then(|source| Network::load(base.clone(), &source, self.pause))
                .map_err(|error| failed(format!("{:#}", anyhow::Error::new(error)), true))?,
        };
        Ok(self.network.insert(network))
    }
}

pub fn failed(reason: String, retryable: bool) -> JobEvent {
    JobEvent::Failed { reason, retryable }
}

/// Says what is missing, if `needed` bytes are not free.
fn shortage(base: &Base, tokens: usize, needed: u64) -> Option<String> {
    let free = free_memory::read(Path::new("/"))?;
    let bytes = free.bytes + memory::kept() as u64;
    (bytes < needed).then(|| {
        let limit = free.limit.map(|limit| format!(" within the {} MiB of its container or service", limit >> 20));
        format!(
            "training needs {} MiB of memory, including {} MiB for the longest example of {tokens} tokens, but the agent has {} MiB free{}",
            needed.div_ceil(1 << 20),
            Network::memory(base, tokens).activations.div_ceil(1 << 20),
            bytes >> 20,
            limit.unwrap_or_default(),
        )
    })
}
