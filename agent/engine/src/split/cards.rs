//! A model that is split over NVIDIA cards. Each card has a thread of the worker's own process,
//! because Burn connects only the cards of one process through NCCL.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use izar_common::wire::agent::Device;
use izar_formats::model::weights::Source;
use izar_kernels::cuda::{self, panic_message};
use izar_kernels::startup::{self, Event};
use izar_kernels::{Logits, ledger};
use izar_models::group::Group;
use izar_models::{Batch, CausalLm, Error, Loaded, Options, memory};
use rayon::prelude::*;

use super::Load;

/// The model of the first card, and a channel to the thread of each other one.
struct Leader {
    part: Box<dyn CausalLm>,
    others: Vec<SyncSender<Arc<Batch>>>,
}

/// Loads a part on each card, side by side.
pub fn load(load: &Load) -> Result<Loaded, Error> {
    let devices: Vec<_> = load.engine.cards().map(Device::Cuda).collect();
    let whole = load.options()?;
    let cuda::Connection {
        links,
        graph_sum_bytes,
    } = cuda::connect(&devices, whole.tensor_cores, whole.graphs).map_err(Error::Device)?;
    let options = |(rank, link)| Options {
        device: devices[rank],
        group: Group::linked(rank, devices.len(), link),
        graphs: graph_sum_bytes.is_some(),
        graph_sum_bytes: graph_sum_bytes.unwrap_or(0),
        ..whole.clone()
    };
    let mut parts: Vec<_> = links.into_iter().enumerate().map(options).collect();

    // All cards must have the same blocks, so the fullest decides.
    let source = Source::of(&load.manifest, &load.files, load.key.as_ref())?;
    let (config, mut cache_bytes) = (source.check()?, u64::MAX);
    for part in &parts {
        izar_models::check_device(&config, &source, part)?;
        cache_bytes = cache_bytes.min(memory::budget(&config, &source, part)?);
    }
    parts
        .iter_mut()
        .for_each(|part| part.cache_bytes = cache_bytes);

    // The cards share the worker's threads, so the host holds no more matrices at once than for one card.
    let read = |part| izar_models::load(&load.manifest, &load.files, load.key.as_ref(), part);
    let mut loaded: Vec<_> = parts.par_iter().map(read).collect::<Result<_, _>>()?;
    let first = loaded.remove(0);
    let mut others = Vec::new();
    for (own, device) in loaded.into_iter().zip(&devices[1..]) {
        others.push(follow(own.model, *device)?);
    }
    Ok(Loaded {
        model: Box::new(Leader {
            part: first.model,
            others,
        }),
        ..first
    })
}

impl CausalLm for Leader {
    fn forward(&mut self, batch: &Batch) -> Logits {
        let shared = Arc::new(batch.clone());
        for other in &self.others {
            other
                .send(shared.clone())
                .expect("a failed card ends the process");
        }
        self.part.forward(batch)
    }

    fn weight_bytes(&self) -> usize {
        self.part.weight_bytes()
    }
}

/// Starts the thread of a card. If the card fails, the worker ends, because the others would wait
/// for it for ever.
fn follow(mut part: Box<dyn CausalLm>, device: Device) -> Result<SyncSender<Arc<Batch>>, Error> {
    let (steps, submitted) = sync_channel::<Arc<Batch>>(1);
    let mut work = move || {
        ledger::ignore_thread(true);
        for batch in &submitted {
            part.forward(&batch).finish();
        }
    };
    let run = move || {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(&mut work)) {
            let reason = panic_message(panic.as_ref());
            startup::report(Event::Failed(format!(
                "{device} of the split model failed: {reason}"
            )));
        }
    };
    let thread = std::thread::Builder::new().name(device.to_string());
    thread
        .spawn(run)
        .map_err(|error| Error::Split(format!("start a thread: {error}")))?;
    Ok(steps)
}
