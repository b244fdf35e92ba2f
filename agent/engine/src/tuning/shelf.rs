//! The training runs that a worker has in memory. What is not used is soon forgotten.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use izar_common::id::ItemId;
use izar_common::tune::{BYTE_LIMIT, PART_BYTES, Reply};
use izar_models::adapter::Base;
use izar_models::training::Run;

/// How long something is kept after its last use.
pub const KEPT: Duration = Duration::from_secs(600);

/// Beyond this many bytes, what was used least recently is forgotten.
const SHELF_BYTES: usize = 2 * BYTE_LIMIT;

#[derive(Default)]
pub struct Shelf(HashMap<ItemId, Entry>);

/// See [`izar_common::tune::Order::Put`].
pub struct Part {
    pub offset: usize,
    pub total: usize,
    pub bytes: Vec<u8>,
}

struct Entry {
    thing: Thing,
    bytes: usize,
    used: Instant,
}

enum Thing {
    Arriving(Vec<u8>),
    Run(Box<Run>),
}

impl Shelf {
    /// Adds a part of a checkpoint. Several controllers may send the same parts at the same time.
    pub fn put(
        &mut self,
        now: Instant,
        base: &Base,
        name: ItemId,
        part: Part,
    ) -> Result<Reply, String> {
        let mut bytes = match self.0.get_mut(&name).map(|entry| &mut entry.thing) {
            Some(Thing::Arriving(bytes)) => std::mem::take(bytes),
            Some(_) => {
                return Ok(Reply::Stored {
                    base: Some(base.fingerprint),
                });
            }
            None => Vec::new(),
        };
        self.0.remove(&name);
        if part.offset > bytes.len() || part.total > BYTE_LIMIT {
            return Ok(Reply::Missing);
        }
        if part.offset == bytes.len() {
            bytes.extend(part.bytes);
        }

        let is_whole = bytes.len() >= part.total;
        let thing = match is_whole {
            true => Thing::Run(Run::from_checkpoint(base, &bytes)?.into()),
            false => Thing::Arriving(bytes),
        };
        self.0.insert(
            name,
            Entry {
                thing,
                bytes: part.total,
                used: now,
            },
        );
        Ok(Reply::Stored {
            base: is_whole.then_some(base.fingerprint),
        })
    }

    /// Reads a part of a run's checkpoint.
    pub fn get(&mut self, now: Instant, name: ItemId, offset: usize) -> Reply {
        let Some(Thing::Run(run)) = self.touch(now, name) else {
            return Reply::Missing;
        };
        let (total, bytes) = run.checkpoint(offset..offset + PART_BYTES);
        Reply::Part {
            total: total as u32,
            bytes,
        }
    }

    pub fn take_run(&mut self, name: ItemId) -> Option<Run> {
        match self.0.remove(&name)?.thing {
            Thing::Run(run) => Some(*run),
            _ => None,
        }
    }

    pub fn return_run(&mut self, now: Instant, name: ItemId, run: Run) {
        let bytes = 12 * run.adapter.numbers().count();
        let thing = Thing::Run(run.into());
        self.0.insert(
            name,
            Entry {
                thing,
                bytes,
                used: now,
            },
        );
    }

    /// Forgets what is too old or too much.
    pub fn tidy(&mut self, now: Instant) {
        self.0.retain(|_, entry| now < entry.used + KEPT);
        while self.0.values().map(|entry| entry.bytes).sum::<usize>() > SHELF_BYTES {
            let oldest = self.0.iter().min_by_key(|(_, entry)| entry.used);
            let oldest = *oldest.expect("something takes the bytes").0;
            self.0.remove(&oldest);
        }
    }

    /// When to call [`Shelf::tidy`] at the latest.
    pub fn due(&self) -> Option<Instant> {
        self.0.values().map(|entry| entry.used + KEPT).min()
    }

    fn touch(&mut self, now: Instant, name: ItemId) -> Option<&mut Thing> {
        let entry = self.0.get_mut(&name)?;
        entry.used = now;
        Some(&mut entry.thing)
    }
}
