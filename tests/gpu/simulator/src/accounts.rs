//! What the driver and NCCL take of a card beside the program's own allocations, and the totals of a dry run.
//!
//! NCCL's cost for a recorded call follows from the source of version 2.21. The other sizes are estimates.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::api::clock::{Clock, cpu_ns};
use crate::server::Server;
use crate::settings::SETTINGS;

/// What the driver reserves, and a context.
const DRIVER_BYTES: usize = 1280 << 20;
/// The driver maps memory in units of this size, and packs only small allocations.
const GRANULE_BYTES: usize = 2 << 20;
const ALIGNMENT_BYTES: usize = 512;
/// A node of an instantiated graph.
pub const NODE_BYTES: usize = 4 << 10;

/// The CPU time that threads have spent in the simulator.
static OWN_NS: AtomicU64 = AtomicU64::new(0);

/// The memory of one card.
#[derive(Default)]
pub struct Account {
    /// By the program itself.
    pub allocated_bytes: usize,
    /// Also by NCCL, graphs and kernels, and in whole units.
    taken_bytes: usize,
    most_taken_bytes: usize,
}

/// What the first card was asked to do.
#[derive(Default)]
pub struct Totals {
    pub modules: u64,
    pub collectives: u64,
    /// Along y or z, where CUDA allows 65,535 blocks.
    pub tallest_grid: u32,
}

impl Account {
    pub fn free_bytes(&self, card: usize) -> usize {
        usable_bytes(card) - self.taken_bytes
    }

    /// Returns false if the card has too little.
    #[must_use]
    pub fn take(&mut self, card: usize, bytes: usize) -> bool {
        let fits = bytes <= self.free_bytes(card);
        if fits {
            self.taken_bytes += bytes;
            self.most_taken_bytes = self.most_taken_bytes.max(self.taken_bytes);
        }
        fits
    }

    pub fn give_back(&mut self, bytes: usize) {
        self.taken_bytes -= bytes;
    }
}

/// The memory that an allocation takes.
pub fn mapped(bytes: usize) -> usize {
    if bytes > GRANULE_BYTES / 2 {
        bytes.next_multiple_of(GRANULE_BYTES)
    } else {
        bytes.next_multiple_of(ALIGNMENT_BYTES)
    }
}

/// NCCL's buffers for one group of cards.
pub fn communicator_bytes(ranks: u32) -> usize {
    ranks.next_power_of_two().ilog2() as usize * (384 << 20)
}

/// NCCL allocates for each call in a graph: a whole unit, unless it is told to use the ordinary allocator.
pub fn recorded_call_bytes() -> usize {
    match std::env::var("NCCL_CUMEM_ENABLE").as_deref() {
        Ok("0") => ALIGNMENT_BYTES,
        _ => GRANULE_BYTES,
    }
}

/// Runs a call of the simulator. A dry run keeps its time apart from the program's.
pub fn timed<T>(call: impl FnOnce() -> T) -> T {
    if !SETTINGS.is_dry {
        return call();
    }
    let begun = cpu_ns(Clock::Thread);
    let result = call();
    OWN_NS.fetch_add(cpu_ns(Clock::Thread) - begun, Relaxed);
    result
}

/// Adds a line of JSON to the report's `totals`.
pub fn record_totals(server: &Server) {
    let cards = server.cards.iter().enumerate();
    let least_free_bytes = cards
        .map(|(index, card)| usable_bytes(index) - card.account.most_taken_bytes)
        .min();
    let totals = &server.totals;
    let fields = [
        ("compilations", totals.modules),
        ("launches", server.cards[0].launches),
        ("collectives", totals.collectives),
        ("tallest_grid", totals.tallest_grid.into()),
        ("least_free_bytes", least_free_bytes.unwrap_or(0) as u64),
        ("host_ns", cpu_ns(Clock::Process) - OWN_NS.load(Relaxed)),
    ];
    let fields = fields.map(|(name, count)| format!("\"{name}\":{count}"));
    SETTINGS.record("totals", format_args!("{{{}}}", fields.join(",")));
}

fn usable_bytes(card: usize) -> usize {
    SETTINGS.cards[card].bytes.saturating_sub(DRIVER_BYTES)
}
