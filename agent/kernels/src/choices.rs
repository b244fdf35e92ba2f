//! Lets a test give a model the choice of experts and keys that a reference has made. No program
//! records or follows scores, and the part for cards exists only in builds for tests.
//!
//! Where two scores are nearly equal, any rounding can change a choice, and with it the rest of a
//! sequence. A comparison could then not tell rounding from a fault. So the reference's scores are
//! [recorded](Scores::record), and in a model that [follows](Follower) them, each score that is near the
//! reference's is replaced by it. Any other score stays, so a wrong router or indexer still chooses
//! wrongly. The code that chooses is the usual one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use izar_common::wire::agent::Device;

/// The scores of all routers and indexers in one step, for each of its rows.
#[derive(Debug, Default)]
pub struct Scores(BTreeMap<Place, Vec<Vec<f32>>>);

/// Makes a model follow recorded scores. The graphs that a card records meanwhile read its memory, so
/// use a newly loaded model, and drop that first. Only one may exist for cards at a time.
pub struct Follower {
    guide: Arc<Guide>,
    device: Device,
}

/// What computes scores.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Chooser {
    Router,
    Indexer,
}

/// Names a chooser: the routers before it, and its number among the indexers since the last of them, or 0
/// for a router. A plain count would not do, because a CPU skips V4's indexers while they drop no key.
pub(crate) type Place = (usize, usize);

/// Counts the choosers that a model has passed in a step.
#[derive(Debug, Default)]
pub(crate) struct Cursor {
    routers: usize,
    indexers: usize,
}

/// What a follower expects.
pub(crate) struct Guide {
    pub places: BTreeMap<Place, Expected>,
    routers: usize,
}

/// The reference's scores at one place. A row that had nothing to choose has none.
pub(crate) struct Expected {
    pub rows: Vec<Vec<f32>>,
    pub tolerance: f32,
}

/// One chooser on the CPU, for any thread that computes its scores.
pub(crate) struct Visit(Option<(Mode, Place)>);

#[derive(Clone)]
enum Mode {
    Record(Arc<Mutex<Scores>>),
    /// With the recorded row that each row of the step repeats.
    Follow(Arc<Guide>, Arc<[usize]>),
}

thread_local! {
    /// Tests run side by side, so a step on the CPU is known by the thread that started it.
    static STEP: RefCell<Option<(Mode, Cursor)>> = const { RefCell::new(None) };
}

impl Scores {
    /// Records one step on the CPU, which must want the logits of all its rows.
    pub fn record<T>(step: impl FnOnce() -> T) -> (T, Self) {
        let scores = Arc::new(Mutex::new(Self::default()));
        let result = on_this_thread(Mode::Record(scores.clone()), step);
        let mut scores = scores.lock().expect("the step has not panicked");
        (result, std::mem::take(&mut *scores))
    }
}

impl Follower {
    /// A score counts as near within `slack` times the largest one of its router or indexer.
    pub fn new(scores: &Scores, slack: f32, device: Device) -> Self {
        let expect = |(place, rows): (&Place, &Vec<Vec<f32>>)| {
            let sizes = rows.iter().flatten().map(|score| score.abs());
            let expected = Expected {
                tolerance: slack * sizes.fold(0.0, f32::max),
                rows: rows.clone(),
            };
            (*place, expected)
        };
        let guide = Guide {
            places: scores.0.iter().map(expect).collect(),
            routers: scores.0.keys().filter(|place| place.1 == 0).count(),
        };
        Self {
            guide: Arc::new(guide),
            device,
        }
    }

    /// Runs a step whose rows repeat these recorded `rows`. It must want the logits of all of them.
    pub fn step<T>(&self, rows: &[usize], step: impl FnOnce() -> T) -> T {
        if self.device == Device::Cpu {
            return on_this_thread(Mode::Follow(self.guide.clone(), rows.into()), step);
        }
        #[cfg(feature = "cuda-tests")]
        crate::cuda::choices::prepare(&self.guide, rows);
        step()
    }
}

#[cfg(feature = "cuda-tests")]
impl Drop for Follower {
    fn drop(&mut self) {
        if self.device != Device::Cpu {
            crate::cuda::choices::finish();
        }
    }
}

impl Guide {
    /// Like [`Cursor::pass`]. It begins anew after the last router, because a card repeats steps.
    pub fn pass(&self, cursor: &mut Cursor, chooser: Chooser) -> Place {
        cursor.routers %= self.routers.max(1);
        cursor.pass(chooser)
    }
}

impl Cursor {
    /// Returns the place of the next chooser.
    fn pass(&mut self, chooser: Chooser) -> Place {
        let routers = self.routers;
        match chooser {
            Chooser::Router => (self.routers, self.indexers) = (routers + 1, 0),
            Chooser::Indexer => self.indexers += 1,
        }
        (routers, self.indexers)
    }
}

impl Visit {
    /// Call it once for each chooser, on the thread that runs the step.
    pub fn of(chooser: Chooser) -> Self {
        STEP.with_borrow_mut(|step| {
            Self(step.as_mut().map(|(mode, cursor)| {
                let place = match &*mode {
                    Mode::Record(_) => cursor.pass(chooser),
                    Mode::Follow(guide, _) => guide.pass(cursor, chooser),
                };
                (mode.clone(), place)
            }))
        })
    }

    /// Records or replaces the scores of a row.
    pub fn settle(&self, row: usize, scores: &mut [f32]) {
        match &self.0 {
            Some((Mode::Record(all), place)) => {
                let mut all = all.lock().expect("the step has not panicked");
                let rows = all.0.entry(*place).or_default();
                rows.resize(rows.len().max(row + 1), Vec::new());
                rows[row] = scores.to_vec();
            }
            Some((Mode::Follow(guide, rows), place)) => {
                if let Some(expected) = guide.places.get(place) {
                    for (own, reference) in scores.iter_mut().zip(expected.row(rows[row])) {
                        if (*own - reference).abs() <= expected.tolerance {
                            *own = *reference;
                        }
                    }
                }
            }
            None => {}
        }
    }
}

impl Expected {
    pub fn row(&self, row: usize) -> &[f32] {
        self.rows.get(row).map_or(&[], Vec::as_slice)
    }
}

fn on_this_thread<T>(mode: Mode, step: impl FnOnce() -> T) -> T {
    STEP.set(Some((mode, Cursor::default())));
    let result = step();
    STEP.set(None);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_score_near_the_reference_is_replaced() {
        let route = |scores: &[f32]| {
            let (visit, mut scores) = (Visit::of(Chooser::Router), scores.to_vec());
            for (row, scores) in scores.chunks_mut(2).enumerate() {
                visit.settle(row, scores);
            }
            scores
        };
        let (_, scores) = Scores::record(|| route(&[1.0, 2.0, 9.9, 10.0]));
        let follower = Follower::new(&scores, 0.1, Device::Cpu);
        assert_eq!(follower.step(&[1], || route(&[10.2, 8.0])), [9.9, 8.0]);
        assert_eq!(route(&[10.2, 8.0]), [10.2, 8.0], "outside of a step");
    }
}
