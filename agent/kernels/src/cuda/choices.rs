//! [`crate::choices`] on cards, for tests only. Each chooser of each card has a buffer with the
//! reference's scores, which is refilled before a step. So a graph follows them too.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use burn::tensor::{Bytes, Tensor};
use cubecl::prelude::*;

use super::card::{Buffer, Card, grid};
use super::step::bucket;
use crate::choices::{Chooser, Cursor, Expected, Guide, Place};

/// The cards of a split model have threads of their own, so this cannot belong to the test's.
static FOLLOWING: Mutex<Option<Following>> = Mutex::new(None);

struct Following {
    guide: Arc<Guide>,
    /// The recorded row that each row of the step repeats.
    rows: Vec<usize>,
    cards: Vec<Member>,
}

struct Member {
    card: Card,
    cursor: Cursor,
    buffers: Vec<(Place, Buffer)>,
}

/// Gives the cards the scores for the next step.
pub fn prepare(guide: &Arc<Guide>, rows: &[usize]) {
    let mut following = lock();
    let cards = following.take().map_or_else(Vec::new, |old| old.cards);
    for Member { card, buffers, .. } in &cards {
        for (place, buffer) in buffers {
            fill(card, buffer, &guide.places[place], rows);
        }
    }
    *following = Some(Following {
        guide: guide.clone(),
        rows: rows.to_vec(),
        cards,
    });
}

pub fn finish() {
    *lock() = None;
}

/// Replaces those of the `scores`, `[rows, width]`, that are near the reference's, if a test asks for it.
pub(super) fn settle(card: &Card, chooser: Chooser, scores: Tensor<2>) -> Tensor<2> {
    let next = lock().as_mut().and_then(|all| all.next(card, chooser));
    let Some((expected, stride, tolerance)) = next else {
        return scores;
    };
    let ([rows, width], scores) = (scores.dims(), Buffer::of(scores));
    replace_near::launch(
        &card.client,
        grid(stride.div_ceil(card.cube().x as usize), rows, 1),
        card.cube(),
        scores.arg(),
        expected.arg(),
        width,
        stride,
        tolerance,
    );
    card.wrap(scores, [rows, width])
}

impl Following {
    /// Returns the buffer of a card's next chooser, the numbers in each of its rows, and its tolerance.
    fn next(&mut self, card: &Card, chooser: Chooser) -> Option<(Buffer, usize, f32)> {
        let is_own = |member: &Member| member.card.name == card.name;
        if !self.cards.iter().any(is_own) {
            self.cards.push(Member {
                card: card.clone(),
                cursor: Cursor::default(),
                buffers: Vec::new(),
            });
        }
        let member = self.cards.iter_mut().find(|member| is_own(member))?;
        let place = self.guide.pass(&mut member.cursor, chooser);
        let expected = self.guide.places.get(&place)?;
        // A step runs plainly before it is recorded, so this never allocates within a graph.
        if member.buffers.iter().all(|(own, _)| *own != place) {
            let all = self.guide.places.values();
            let rows = all.map(|expected| expected.rows.len()).max()?;
            let buffer = card.lasting(4 * bucket(rows) * stride(expected));
            fill(card, &buffer, expected, &self.rows);
            member.buffers.push((place, buffer));
        }
        let (_, buffer) = member.buffers.iter().find(|(own, _)| *own == place)?;
        Some((buffer.clone(), stride(expected), expected.tolerance))
    }
}

/// Writes for each row the number of its scores, and then those. Rows that only fill a bucket have none.
fn fill(card: &Card, buffer: &Buffer, expected: &Expected, rows: &[usize]) {
    let mut numbers = vec![0.0_f32; buffer.bytes / 4];
    for (own, row) in numbers.chunks_exact_mut(stride(expected)).zip(rows) {
        let scores = expected.row(*row);
        own[0] = scores.len() as f32;
        own[1..=scores.len()].copy_from_slice(scores);
    }
    card.client
        .write(&buffer.handle, Bytes::from_elems(numbers));
}

fn stride(expected: &Expected) -> usize {
    1 + expected.rows.iter().map(Vec::len).max().unwrap_or(0)
}

fn lock() -> MutexGuard<'static, Option<Following>> {
    FOLLOWING.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cube(launch)]
fn replace_near(scores: &mut [f32], expected: &[f32], width: usize, stride: usize, tolerance: f32) {
    let (row, column) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    let count = expected[row * stride] as usize;
    if column < count.min(width) {
        let reference = expected[row * stride + 1 + column];
        let own = scores[row * width + column];
        scores[row * width + column] = select((own - reference).abs() <= tolerance, reference, own);
    }
}
