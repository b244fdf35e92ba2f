//! Gives each life of a cluster its own range of Raft's terms.

use izar_state::cluster::rebirth::TERMS;

/// Returns the life that a term belongs to; 0 for the first one, which begins with term 0.
pub(crate) fn life_of(term: u64) -> u64 {
    term / TERMS
}
