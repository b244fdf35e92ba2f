//! Sends a load of the routing benchmark to a healthy site, and measures it. Nothing is checked.

mod figures;
mod generated;
mod mooncake;
mod options;
mod prompt;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::agent::Agent;
use crate::clients::{self, CallKind, CallSize, Outcome};
use crate::scenario::MINUTE_MS;
use crate::site::Site;
use crate::world::World;
use figures::Figures;
use options::Load;
pub use options::LoadOptions;
use prompt::Prompt;

/// By then, the replicas are ready and every controller knows it.
const OPENS_MS: u64 = 12_000;

const CLIENT_TIMEOUT_MS: u64 = 30 * MINUTE_MS;

/// A request, and those that its user sends after its answer.
struct Request {
    /// The time from the load's start, or from the previous answer.
    delay_ms: u64,
    kind: CallKind,
    prompt: Prompt,
    /// The part of the prompt that all requests have, and that takes a running batch's cache only once.
    shared_tokens: u32,
    answer_tokens: u32,
    next: Option<Box<Request>>,
}

#[derive(Default)]
struct Users {
    /// By the time to send them.
    scheduled: BTreeMap<u64, Vec<Request>>,
    /// The calls that have not ended, each with the request that follows it.
    pending: Vec<(usize, Option<Box<Request>>)>,
}

pub fn run(
    load: Load,
    options: &LoadOptions,
    seed: u32,
    is_verbose: bool,
) -> anyhow::Result<Figures> {
    let scenario = options.scenario(load)?;
    let mut rng = StdRng::seed_from_u64(seed.into());
    let requests = match load {
        Load::Chats => generated::chats(options, &mut rng),
        Load::Instructions => generated::instructions(options, &mut rng),
        Load::Documents => generated::documents(options, &mut rng),
        Load::Trace => mooncake::requests(options, &mut rng)?,
    };
    let mut users = Users::default();
    for request in requests {
        users.schedule(request, OPENS_MS);
    }

    let mut world = World::new(scenario, rng, None, is_verbose);
    let mut site = Site::deploy(&mut world)?;
    let mut needless_waits = BTreeSet::new();
    while !users.scheduled.is_empty() || !users.pending.is_empty() {
        world.begin_tick(options.tick_ms);
        users.tick(&mut world);
        site.tick(&mut world);
        record_needless_waits(&site.agents, &world, &mut needless_waits);
    }
    if is_verbose {
        print!("{}", world.story);
    }
    Ok(Figures::new(&world, needless_waits.len()))
}

impl Users {
    fn schedule(&mut self, request: Request, from_ms: u64) {
        let due_ms = from_ms + request.delay_ms;
        self.scheduled.entry(due_ms).or_default().push(request);
    }

    fn tick(&mut self, world: &mut World) {
        let has_ended = |call: usize| world.calls[call].outcome != Outcome::Pending;
        let ended = self.pending.extract_if(.., |(call, _)| has_ended(*call));
        for request in Vec::from_iter(ended.filter_map(|(_, next)| next)) {
            self.schedule(*request, world.now_ms);
        }

        while let Some(due) =
            (self.scheduled.first_entry()).filter(|one| *one.key() <= world.now_ms)
        {
            for request in due.remove() {
                self.send(request, world);
            }
        }
    }

    fn send(&mut self, request: Request, world: &mut World) {
        let size = CallSize {
            prompt_tokens: request.prompt.tokens(),
            shared_tokens: request.shared_tokens,
            answer_tokens: request.answer_tokens,
        };
        let blocks = Rc::new(request.prompt.blocks());
        let leaves_ms = world.now_ms + CLIENT_TIMEOUT_MS;
        self.pending.push((world.calls.len(), request.next));
        clients::begin_call_with_blocks(request.kind, size, blocks, leaves_ms, world);
    }
}

/// Adds the calls that wait in an engine for a slot or for cache, while another engine has both and no queue.
fn record_needless_waits(agents: &[Agent], world: &World, calls: &mut BTreeSet<usize>) {
    let engines = agents.iter().filter_map(|agent| agent.engine(world));
    let batches = engines.map(|engine| &engine.batch);
    for batch in batches.clone() {
        for sequence in batch.waiting.iter().filter(|one| !batch.has_room_for(one)) {
            let mut others = batches.clone();
            if others.any(|other| other.waiting.is_empty() && other.has_room_for(sequence)) {
                calls.extend(sequence.call_number);
            }
        }
    }
}
