//! The engine of the routing benchmark. It reads one prompt at a time, the oldest first, and that does not slow down
//! the answers. It never fails. Follows `tests/bench/routing/engine.py`.

use izar_common::chat::JobEvent;

use super::Engine;
use super::batch::{Chunk, Sequence};
use crate::world::World;

impl Engine {
    pub(super) fn tick_overlapped(&mut self, world: &mut World) -> Vec<(u64, JobEvent)> {
        let mut events = Vec::new();
        if self.batch.jobs() == 0 {
            return events;
        }
        let profile = world.scenario.engine;
        let available_us = 1_000 * world.tick_ms / self.server_factor;

        let step_us = profile.step_duration_us(self.batch.running.len(), 0);
        let mut due = Vec::new();
        for sequence in self.batch.running.iter_mut().filter(|one| !is_reading(one)) {
            sequence.decoding_us += available_us;
            if sequence.decoding_us >= step_us || sequence.position == sequence.max_tokens {
                sequence.decoding_us = sequence.decoding_us.saturating_sub(step_us);
                due.push(sequence.id);
            }
        }
        for id in due {
            self.finish_chunk(Chunk { id, tokens: 1 }, &mut events, world);
        }

        let mut budget =
            (u64::from(profile.prefill_tokens_per_s) * available_us / 1_000_000) as u32;
        while let Some(chunk) = self.next_prefill_chunk(budget, world.now_ms) {
            budget -= chunk.tokens;
            self.finish_chunk(chunk, &mut events, world);
        }
        events
    }

    fn next_prefill_chunk(&mut self, budget: u32, now_ms: u64) -> Option<Chunk> {
        let batch = &mut self.batch;
        let is_idle = batch.waiting.is_empty() && !batch.running.iter().any(is_reading);
        if budget == 0 || is_idle {
            return None;
        }
        batch.assign_cache(now_ms);
        let oldest = batch.running.iter_mut().find(|one| is_reading(one))?;
        if oldest.cached_tokens.is_none() {
            oldest.use_cache(&mut batch.prefix_cache);
        }
        Some(Chunk {
            id: oldest.id,
            tokens: oldest.unread_tokens().min(budget),
        })
    }
}

fn is_reading(sequence: &Sequence) -> bool {
    sequence.outputs == 0 || sequence.is_prefilling()
}
