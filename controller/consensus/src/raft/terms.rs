//! Gives each site life its own range of Raft terms.

use izar_state::cluster::new_life::MAX_RAFT_TERMS_PER_SITE_LIFE;

/// Returns the number of the life that a term belongs to; 0 for the first one, which begins with term 0.
pub(crate) fn life_number_of_term(term: u64) -> u64 {
    term / MAX_RAFT_TERMS_PER_SITE_LIFE
}
