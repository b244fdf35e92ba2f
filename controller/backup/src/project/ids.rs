//! The ids of restored items.
//!
//! They are computed from the old ids. So every run gives an item the same new id, at either site and from any backup.
//! A repeated run finds what an earlier one has stored, and copies that both sites make during a partition merge into
//! one. Stored items depend on these functions, so they must never change.

use izar_common::blob;
use izar_common::id::{ItemId, TurnId};

/// An id is a time in milliseconds, followed by this many random bits.
const RANDOM_BITS: u32 = 80;
const RANDOM_MASK: u128 = (1 << RANDOM_BITS) - 1;
/// What each restore adds to the random bits: the first 80 bits of the golden ratio's fraction.
const GENERATION_STEP: u128 = 0x9e37_79b9_7f4a_7c15_f39d;

/// What an item has in common with its restored copy, with the copy of that, and so on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ItemFamily(u128);

impl ItemFamily {
    pub fn of(id: ItemId) -> Self {
        let steps = GENERATION_STEP.wrapping_mul(id.0.ms().into());
        Self(id.0.0.wrapping_sub(steps) & RANDOM_MASK)
    }
}

/// The id of the copy of a file, a knowledge base, a tuning job or an adapter. It is one millisecond younger, so lists
/// keep their order.
pub fn next_generation(id: ItemId) -> ItemId {
    compose(id.0.ms() + 1, id.0.0.wrapping_add(GENERATION_STEP))
}

/// The id of the copy of any other item. Under other owners it is another item, and so has another id.
pub fn under_owners(id: ItemId, owners: &[ItemId]) -> ItemId {
    let ids = owners.iter().chain([&id]);
    let bytes = Vec::from_iter(ids.flat_map(|id| id.0.0.to_be_bytes()));
    let hash = blob::hash(&bytes).0;
    let random = u128::from_be_bytes(*hash.first_chunk().expect("a hash has 32 bytes"));
    compose(id.0.ms() + 1, random)
}

fn compose(ms: u64, random: u128) -> ItemId {
    ItemId(TurnId(u128::from(ms) << RANDOM_BITS | random & RANDOM_MASK))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_stay_in_their_family_and_keep_their_order() {
        let older = ItemId::random(1_800_000_000_000);
        let newer = ItemId::random(1_800_000_000_001);
        assert_ne!(ItemFamily::of(older), ItemFamily::of(newer));

        let mut copies = [older, newer];
        for _ in 0..100 {
            assert!(under_owners(copies[0], &[newer]) < under_owners(copies[1], &[newer]));
            copies = copies.map(next_generation);
            assert!(copies[0] < copies[1]);
            assert_eq!(
                copies.map(ItemFamily::of),
                [older, newer].map(ItemFamily::of)
            );
        }
    }

    #[test]
    fn new_ids_keep_their_format() {
        let id = ItemId(TurnId(1 << RANDOM_BITS | 2));
        assert_eq!(
            next_generation(id).to_string(),
            "0000000000029e3779b97f4a7c15f39f"
        );
        assert_eq!(
            under_owners(id, &[id]).to_string(),
            "000000000002b9c2f38626378f94324b"
        );
    }
}
