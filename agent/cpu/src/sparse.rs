//! Attention over keys that were chosen for each token, and the scores by which they are chosen.
//!
//! Keys are gathered into pages of f32, `[vectors of channels, PAGE]`. Each stage is one flat list of tasks
//! for all rows, so even a single token occupies many threads. A page has its own softmax, and pages are
//! added from first to last, so the bits do not depend on the number of threads.

use half::f16;

use super::attention::shared_keys::{
    BAND, Band, ZEROS, finish, mix, multiply, pair_up, raise, scale, softmax,
};
use super::attention::{Latent, Stored};
use super::isa::{Isa, LANES, Lanes, Simd, dispatch};
use super::memory::{Line, Scratch};
use super::pool::{self, Parts};
use super::rounding::padded;
use super::rows::exp;

/// Keys in a page.
const PAGE: usize = 48;

/// A page's weights for one tile, followed by the result of their [`softmax`].
const WEIGHTS: usize = PAGE + 2;

/// Vectors of channels that a task gathers, if there are fewer pages than threads.
const GATHERED: usize = 8;

/// The most keys that a task of the indexer scores.
const INDEXED: usize = 16 * PAGE;

/// A key, as it is stored.
#[derive(Debug, Clone, Copy)]
pub enum Key<'a> {
    F16(&'a [f16]),
    F32(&'a [f32]),
}

/// The keys of some rows.
#[derive(Clone, Copy)]
pub struct Keys<'a, 'b> {
    /// How many each row has.
    pub counts: &'b [usize],
    /// Returns a key by its row and its number.
    pub get: &'b (dyn Fn(usize, usize) -> Key<'a> + Sync),
}

/// One row's memory in [`attend`].
struct Row<'a> {
    /// `[tiles, channels]`.
    queries: &'a mut [Line],
    /// `[pages, vectors, PAGE]`.
    keys: &'a mut [Line],
    /// `[pages, tiles, WEIGHTS]`.
    weights: &'a mut [Line],
}

/// A task of the first stage.
enum Source<'a> {
    Page { row: usize, page: usize },
    Tile(&'a [f32]),
}

/// See `Ops::attend_chosen`. `queries` is `[rows, heads, width]`, and `out` is `[rows, heads, rank]`. Without
/// `queries`, they are in `out`, and the results replace them.
pub fn attend(
    isa: Isa,
    shape: Latent,
    queries: Option<&[f32]>,
    keys: Keys<'_, '_>,
    sinks: Option<&[f32]>,
    out: &mut [f32],
) {
    let (tiles, vectors) = (shape.heads.div_ceil(LANES), shape.width.div_ceil(LANES));
    let sizes = keys.counts.iter().map(|count| {
        let pages = count.div_ceil(PAGE);
        [
            tiles * vectors * LANES,
            pages * vectors * PAGE,
            pages * tiles * WEIGHTS,
        ]
    });
    let mut scratch = Scratch::new(sizes.clone().flatten().sum());
    let mut rest = &mut scratch[..];
    let mut rows = Vec::new();
    for sizes in sizes {
        let [queries, keys, weights] =
            sizes.map(|size| rest.split_off_mut(..size).expect("the sizes add up"));
        rows.push(Row {
            queries,
            keys,
            weights,
        });
    }

    gather_all(isa, shape, queries.unwrap_or(out), keys, &mut rows);
    weigh_all(isa, shape, keys.counts, &mut rows);

    let out = Parts::new(out);
    let bands = shape.rank.div_ceil(BAND * LANES);
    pool::run(rows.len() * bands * tiles, &|task| {
        let (row, band, tile) = (task / tiles / bands, task / tiles % bands, task % tiles);
        let sinks = sinks.map_or([f32::NEG_INFINITY; LANES], |sinks| {
            padded(&sinks[tile * LANES..])
        });
        let first = band * BAND * LANES;
        let count = (shape.rank - first).min(BAND * LANES);
        let heads = tile * LANES..shape.heads.min((tile + 1) * LANES);
        // SAFETY: a band of a head belongs to one task.
        let out = heads.map(|head| unsafe {
            out.part((row * shape.heads + head) * shape.rank + first, count)
        });
        dispatch!(isa, simd => {
            let (sums, weight) = rows[row].sum(simd, shape, keys.counts[row], tile, band, sinks);
            finish(simd, &sums, &weight, out);
        });
    });
}

/// See `Ops::index_scores`. `queries` is `[rows, heads, dim]`, and `weights` is `[rows, heads]`. `out` has
/// the scores of one row after another.
pub fn index_scores(
    isa: Isa,
    queries: &[f32],
    weights: &[f32],
    keys: Keys<'_, '_>,
    mut out: &mut [f32],
) {
    let (heads, dim) = (
        weights.len() / keys.counts.len(),
        queries.len() / weights.len(),
    );
    let channels = dim.next_multiple_of(LANES);
    let size = heads.div_ceil(LANES) * channels;
    let mut paired = Scratch::new(keys.counts.len() * size);
    pool::chunks(&mut paired, LANES, |vector, paired| {
        let (row, line) = (vector * LANES / size, vector * LANES % size);
        let own = &queries[row * heads * dim..][..heads * dim];
        let tile = &own[line / channels * LANES * dim..];
        pair_up(tile, dim, line % channels, paired);
    });

    // Equally many tasks for each thread, and at least two, so that others can relieve a slow one. The end
    // of each row may add one.
    let wanted = out
        .len()
        .div_ceil(INDEXED)
        .next_multiple_of(2 * pool::threads());
    let wanted = (wanted + 1).saturating_sub(keys.counts.len()).max(1);
    let each = out
        .len()
        .div_ceil(wanted)
        .next_multiple_of(PAGE / 4)
        .max(PAGE);
    let mut tasks = Vec::with_capacity(wanted + keys.counts.len());
    for (row, count) in keys.counts.iter().enumerate() {
        let scores = out.split_off_mut(..*count).expect("each key has a score");
        tasks.extend(
            scores
                .chunks_mut(each)
                .enumerate()
                .map(|(at, out)| (row, at * each, out)),
        );
    }
    pool::each(&mut tasks, |_, (row, first, out)| {
        let mut page = Scratch::new(channels / LANES * PAGE);
        let paired = &paired[*row * size..][..size];
        let weights = &weights[*row * heads..][..heads];
        for (first, out) in (*first..).step_by(PAGE).zip(out.chunks_mut(PAGE)) {
            gather(isa, keys, *row, first..first + out.len(), 0, &mut page);
            dispatch!(isa, simd => index_page(simd, isa, paired, weights, &page, out));
        }
    });
}

impl Keys<'_, '_> {
    /// The keys of a row in f32, `[count, width]`.
    pub fn widened(&self, row: usize) -> Vec<f32> {
        let mut all = Vec::new();
        for key in 0..self.counts[row] {
            match (self.get)(row, key) {
                Key::F16(key) => all.extend(key.iter().map(|x| x.to_f32())),
                Key::F32(key) => all.extend(key),
            }
        }
        all
    }
}

/// Fills the pages and the queries of all rows.
fn gather_all(isa: Isa, shape: Latent, queries: &[f32], keys: Keys<'_, '_>, rows: &mut [Row<'_>]) {
    let vectors = shape.width.div_ceil(LANES);
    let pages: usize = keys.counts.iter().map(|count| count.div_ceil(PAGE)).sum();
    let band = if pages < pool::threads() {
        GATHERED
    } else {
        vectors
    };
    let sources = pages + rows.len() * shape.heads.div_ceil(LANES);
    let mut tasks = Vec::with_capacity(sources * vectors.div_ceil(band));
    let queries = queries.chunks(shape.heads * shape.width);
    for (row, (own, queries)) in rows.iter_mut().zip(queries).enumerate() {
        for (page, lines) in own.keys.chunks_mut(vectors * PAGE).enumerate() {
            let bands = lines.chunks_mut(band * PAGE).enumerate();
            tasks.extend(bands.map(|(at, lines)| (Source::Page { row, page }, at, lines)));
        }
        let tiles = queries.chunks(LANES * shape.width);
        for (tile, lines) in tiles.zip(own.queries.chunks_mut(vectors * LANES)) {
            let bands = lines.chunks_mut(band * LANES).enumerate();
            tasks.extend(bands.map(|(at, lines)| (Source::Tile(tile), at, lines)));
        }
    }
    pool::each(&mut tasks, |_, (source, at, lines)| {
        let channel = *at * band * LANES;
        match *source {
            Source::Page { row, page } => {
                let numbers = page * PAGE..keys.counts[row].min((page + 1) * PAGE);
                gather(isa, keys, row, numbers, channel, lines);
            }
            Source::Tile(tile) => {
                pair_up(tile, shape.width, channel, lines);
            }
        }
    });
}

/// Computes the weights of each page for each tile.
fn weigh_all(isa: Isa, shape: Latent, counts: &[usize], rows: &mut [Row<'_>]) {
    let vectors = shape.width.div_ceil(LANES);
    let mut tasks = Vec::with_capacity(rows.iter().map(|row| row.weights.len() / WEIGHTS).sum());
    for (row, count) in rows.iter_mut().zip(counts) {
        let mut weights = row.weights.chunks_mut(WEIGHTS);
        for (page, keys) in row.keys.chunks(vectors * PAGE).enumerate() {
            let count = PAGE.min(count - page * PAGE);
            let tiles = row.queries.chunks(vectors * LANES).zip(&mut weights);
            tasks.extend(tiles.map(|(queries, weights)| (queries, keys, count, weights)));
        }
    }
    pool::each(&mut tasks, |_, (queries, keys, count, weights)| {
        score(isa, queries, keys, shape.scale, &mut weights[..*count]);
        dispatch!(isa, _simd => {
            let sums = softmax(&mut weights[..*count]);
            weights[PAGE..].copy_from_slice(&sums);
        });
    });
}

impl Row<'_> {
    /// The weighted values of a tile in a band of channels, and the sum of the weights.
    #[inline(always)]
    fn sum<S: Simd>(
        &self,
        simd: S,
        shape: Latent,
        count: usize,
        tile: usize,
        band: usize,
        sinks: Lanes,
    ) -> (Band, Lanes) {
        let (tiles, vectors) = (shape.heads.div_ceil(LANES), shape.width.div_ceil(LANES));
        let weights = self.weights.as_chunks::<WEIGHTS>().0;
        let pages = self.keys.as_chunks::<PAGE>().0.chunks(vectors);
        let mut largest = sinks;
        for page in 0..pages.len() {
            raise(&mut largest, &weights[page * tiles + tile][PAGE].0);
        }

        let mut weight = [0.0; LANES];
        for head in 0..LANES {
            weight[head] = exp(sinks[head] - largest[head]);
        }
        let mut sums = [[ZEROS; BAND]; LANES];
        let mut scaled = [ZEROS; PAGE];
        for (page, keys) in pages.enumerate() {
            let [weights @ .., own_largest, own_weight] = &weights[page * tiles + tile];
            let mut factors = [0.0; LANES];
            for head in 0..LANES {
                factors[head] = exp(own_largest.0[head] - largest[head]);
                weight[head] += factors[head] * own_weight.0[head];
            }
            let scaled = &mut scaled[..PAGE.min(count - page * PAGE)];
            for (scaled, weights) in scaled.iter_mut().zip(weights) {
                let product =
                    simd.fused(simd.load(&weights.0), simd.load(&factors), simd.splat(0.0));
                simd.store(product, &mut scaled.0);
            }
            // The last vector stands in for a missing one.
            let values = std::array::from_fn(|at| &keys[(band * BAND + at).min(vectors - 1)][..]);
            mix(simd, scaled, values, &mut sums);
        }
        (sums, weight)
    }
}

/// Fills a page, or its vectors from a `channel` on, with some keys of a row.
fn gather(
    isa: Isa,
    keys: Keys<'_, '_>,
    row: usize,
    numbers: std::ops::Range<usize>,
    channel: usize,
    page: &mut [Line],
) {
    let page = page.as_chunks_mut::<PAGE>().0;
    let mut found = [Key::F32(&[]); PAGE];
    let found = &mut found[..numbers.len()];
    dispatch!(isa, simd => {
        for (key, number) in found.iter_mut().zip(numbers) {
            *key = (keys.get)(row, number);
            if let Key::F16(key) = key {
                for at in (0..page.len().min(GATHERED)).step_by(2) {
                    simd.soon(key.as_ptr().wrapping_add(channel + at * LANES));
                }
            }
        }
        for (place, key) in found.iter().enumerate() {
            match key {
                Key::F16(key) => widen(simd, &key[channel..], place, page),
                Key::F32(key) => widen(simd, &key[channel..], place, page),
            }
        }
    });
}

#[inline(always)]
fn widen<S: Simd, T: Stored>(simd: S, key: &[T], place: usize, page: &mut [[Line; PAGE]]) {
    let (vectors, tail) = key.as_chunks();
    for (vector, lines) in vectors.iter().zip(&mut *page) {
        simd.store(T::widen(simd, vector), &mut lines[place].0);
    }
    if let Some(lines) = page.get_mut(vectors.len()) {
        let mut last = [T::ZERO; LANES];
        last[..tail.len()].copy_from_slice(tail);
        simd.store(T::widen(simd, &last), &mut lines[place].0);
    }
}

#[inline(always)]
fn index_page<S: Simd>(
    simd: S,
    isa: Isa,
    queries: &[Line],
    weights: &[f32],
    page: &[Line],
    out: &mut [f32],
) {
    let (mut products, mut sums) = ([ZEROS; PAGE], [ZEROS; PAGE]);
    let products = &mut products[..out.len()];
    for (queries, weights) in queries
        .chunks(page.len() / PAGE * LANES)
        .zip(weights.chunks(LANES))
    {
        score(isa, queries, page, 1.0, products);
        let weights = simd.load(&padded(weights));
        for (sum, products) in sums.iter_mut().zip(&*products) {
            let mut positive = ZEROS.0;
            raise(&mut positive, &products.0);
            simd.store(
                simd.fused(weights, simd.load(&positive), simd.load(&sum.0)),
                &mut sum.0,
            );
        }
    }
    // Each round halves the lanes of a key.
    for round in 1..=LANES.ilog2() {
        for at in 0..PAGE >> round {
            simd.store(
                simd.add_neighbours(&sums.as_chunks().0[at]),
                &mut sums[at].0,
            );
        }
    }
    for (out, scores) in out.chunks_mut(LANES).zip(&sums) {
        out.copy_from_slice(&scores.0[..out.len()]);
    }
}

/// Multiplies a tile by the first keys of a page.
fn score(isa: Isa, queries: &[Line], page: &[Line], factor: f32, out: &mut [Line]) {
    dispatch!(isa, simd => {
        let mut sums = [[ZEROS; 2]; PAGE];
        multiply(simd, queries, page.as_chunks().0, out.len(), &mut sums, |_| ());
        scale(simd, &sums, factor, out);
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::division;
    use crate::tests::{isas, numbers};

    /// No size is a whole number of vectors, and a key is gathered in two bands.
    const SHAPE: Latent = Latent {
        heads: 19,
        width: 136,
        rank: 70,
        scale: 0.2,
    };
    const COUNTS: [usize; 3] = [2 * PAGE + 7, 1, PAGE];

    /// The attention and the index scores of some rows.
    fn run(isa: Isa, rows: std::ops::Range<usize>) -> [Vec<f32>; 2] {
        let wide = numbers(200 * SHAPE.width, 1);
        let narrow: Vec<_> = wide.iter().map(|x| f16::from_f32(*x)).collect();
        let keys = Keys {
            counts: &COUNTS[rows.clone()],
            get: &|row, key| {
                let at = (rows.start + row + key) * SHAPE.width;
                match key {
                    ..5 => Key::F32(&wide[at..][..SHAPE.width]),
                    _ => Key::F16(&narrow[at..][..SHAPE.width]),
                }
            },
        };
        let own = |width| numbers(rows.end * width, 2).split_off(rows.start * width);
        let (queries, sinks) = (own(SHAPE.heads * SHAPE.width), numbers(SHAPE.heads, 3));
        let mut out = vec![f32::NAN; rows.len() * SHAPE.heads * SHAPE.rank];
        attend(isa, SHAPE, Some(&queries), keys, Some(&sinks), &mut out);
        let mut scores = vec![f32::NAN; keys.counts.iter().sum()];
        index_scores(isa, &queries, &own(SHAPE.heads), keys, &mut scores);
        [out, scores]
    }

    #[test]
    fn batches_threads_and_instruction_sets_give_the_same_bits() {
        let alone = [0..1, 1..2, 2..3].map(|row| run(Isa::best(), row));
        let expected = [0, 1].map(|part| alone.each_ref().map(|row| &row[part][..]).concat());
        for isa in isas() {
            for threads in [1, 3, 64] {
                let (together, _) = division::record(threads, || run(isa, 0..3));
                assert!(together == expected, "{isa:?}, {threads} threads");
            }
        }
    }
}
