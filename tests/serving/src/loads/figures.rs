//! The figures of a load, one on each line. Times and shares cover the answered requests, from their clients' calls.

use std::fmt;

use crate::clients::{Call, CallKind, Outcome};
use crate::world::World;

const LONG_WAIT_MS: u64 = 1_000;

/// Names and values. A figure that no request has contributed to is left out.
pub struct Figures(Vec<(&'static str, String)>);

impl Figures {
    /// `needless_waits` is the number of requests that have waited for room while another replica had it.
    pub fn new(world: &World, needless_waits: usize) -> Self {
        let is_answered = |call: &&Call| matches!(call.outcome, Outcome::Answered { .. });
        let answered: Vec<_> = world.calls.iter().filter(is_answered).collect();
        let of_kind =
            |kind| Vec::from_iter(answered.iter().copied().filter(|call| call.kind == kind));

        let mut figures = Self(Vec::new());
        figures.add("requests", world.calls.len());
        figures.add("failed", world.calls.len() - answered.len());
        if !answered.is_empty() {
            figures.add_cache_use(&answered);
            figures.add_times(&answered);
        }
        let questions = of_kind(CallKind::Question);
        if !questions.is_empty() {
            let late = (questions.iter()).filter(|call| first_token_ms(call) > LONG_WAIT_MS);
            let share = percent(late.count() as u64, questions.len() as u64);
            figures.add("short questions over 1 s, %", share);
        }
        figures.add("waited beside a replica with room", needless_waits);
        figures.add("replicas taken out", world.facts.blamed_servers.len());
        figures.add("requests per replica", per_replica(&answered, world));
        let documents = of_kind(CallKind::Document);
        if !documents.is_empty() {
            figures.add("documents per replica", per_replica(&documents, world));
        }
        figures
    }

    fn add_cache_use(&mut self, calls: &[&Call]) {
        let prompt_tokens: u64 = calls
            .iter()
            .map(|call| u64::from(call.size.prompt_tokens))
            .sum();
        let cached_tokens: u64 = calls.iter().map(|call| u64::from(call.cached_tokens)).sum();
        self.add("hits, %", percent(cached_tokens, prompt_tokens));
        self.add("computed prompt tokens", prompt_tokens - cached_tokens);
    }

    fn add_times(&mut self, calls: &[&Call]) {
        let count = calls.len();
        let mut waits_ms: Vec<u64> = calls.iter().map(|call| first_token_ms(call)).collect();
        waits_ms.sort_unstable();
        self.add(
            "first token, mean, s",
            seconds(waits_ms.iter().sum::<u64>() / count as u64),
        );
        self.add("first token, p90, s", seconds(waits_ms[count * 90 / 100]));
        self.add("first token, p99, s", seconds(waits_ms[count * 99 / 100]));
        let total_ms: u64 = calls.iter().map(|call| call.took_ms).sum();
        self.add("whole answer, mean, s", seconds(total_ms / count as u64));
    }

    fn add(&mut self, name: &'static str, value: impl ToString) {
        self.0.push((name, value.to_string()));
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (self.0.iter()).try_for_each(|(name, value)| writeln!(f, "{name:36}{value}"))
    }
}

fn first_token_ms(call: &Call) -> u64 {
    call.first_token_ms.expect("every answer has a token") - call.began_ms
}

fn per_replica(calls: &[&Call], world: &World) -> String {
    let counts = world.servers.iter().map(|server| {
        let finished = (calls.iter()).filter(|call| call.finished_on.as_ref() == Some(server));
        finished.count().to_string()
    });
    Vec::from_iter(counts).join(" ")
}

fn percent(part: u64, whole: u64) -> String {
    format!("{:.1}", 100.0 * part as f64 / whole as f64)
}

fn seconds(time_ms: u64) -> String {
    format!("{:.3}", time_ms as f64 / 1_000.0)
}
