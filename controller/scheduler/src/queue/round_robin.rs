//! A round robin of members, each with a value. A new member and one that was just served go to the end, so no member
//! waits for any other more than once.

use std::collections::BTreeMap;

/// The members in the order in which they are served next.
#[derive(Debug)]
pub struct RoundRobin<M, V> {
    positions: BTreeMap<M, u64>,
    values: BTreeMap<u64, V>,
    last_position: u64,
}

impl<M, V> Default for RoundRobin<M, V> {
    fn default() -> Self {
        Self {
            positions: BTreeMap::new(),
            values: BTreeMap::new(),
            last_position: 0,
        }
    }
}

impl<M: Ord + Clone, V: Default> RoundRobin<M, V> {
    /// The values, beginning with that of the member that is served next.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.values.values()
    }

    pub fn get(&self, member: &M) -> Option<&V> {
        self.values.get(self.positions.get(member)?)
    }

    /// Returns a member's value, after adding the member if it is new.
    pub fn get_or_insert(&mut self, member: &M) -> &mut V {
        let position = self.positions.entry(member.clone()).or_insert_with(|| {
            self.last_position += 1;
            self.last_position
        });
        self.values.entry(*position).or_default()
    }

    pub fn remove(&mut self, member: &M) -> Option<V> {
        self.values.remove(&self.positions.remove(member)?)
    }

    /// Moves a member to the end, and returns its value.
    pub fn move_to_back(&mut self, member: &M) -> &mut V {
        let value = self.remove(member).unwrap_or_default();
        let slot = self.get_or_insert(member);
        *slot = value;
        slot
    }
}
