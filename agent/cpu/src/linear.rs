//! Multiplies activations by packed weights.
//!
//! The result of a row depends only on that row: sums run over the inputs from first to last,
//! threads divide the outputs among them, and the lanes of a vector are different outputs.
//! Quantized weights are multiplied as integers. For that, activations are quantized as well, in
//! blocks (`integers`).

use std::borrow::Cow;
use std::ops::Range;

#[cfg(target_arch = "x86_64")]
use super::integers::tiles::{self, TILE, Tiles};
use super::integers::{self, Narrow, Wide, bytes};
use super::isa::{INT4_BYTES, Isa, LANES, Lanes, SYMMETRIC_BYTES, Simd, dispatch};
use super::kept::Layout;
use super::memory::Scratch;
use super::pack::{Format, Packed};
use super::pool::{self, Parts};
use super::rounding::padded;
use super::words::Rounded;

/// Fewest multiply-adds for a thread. With less work, sharing costs more than it saves.
const SHARE: usize = 64 << 10;

/// Inputs in a partial sum. Short sums have smaller rounding errors.
const SUM: usize = 64;

/// Groups of weights for which a few rows are computed before the next ones. Their activations then
/// stay in the caches, and their results lie side by side in memory.
const WIDE_GROUPS: usize = 4;

/// Fewest rows in a piece of a product with too few outputs for all threads.
const PIECE_ROWS: usize = 8;

/// Up to this many rows, threads divide the inputs of such a product in f32 instead.
const FEW_ROWS: usize = 32;

/// What to add to a product before it is stored.
#[derive(Debug, Clone, Copy, Default)]
pub struct Epilogue<'a> {
    /// `[outputs]`, added first.
    pub bias: Option<&'a [f32]>,
    /// `[rows, outputs]`, added last.
    pub residual: Option<&'a [f32]>,
}

/// Computes `out = x W + bias + residual`. `x` is `[rows, inputs]`; `out` is `[rows, outputs]`.
///
/// For int4 and kept integers, each activation is rounded to a sum of `terms` 8-bit integers, each with a
/// scale for its block. With one term, the error is at most 1/254 of the largest activation in the
/// block. With two terms it is 1/64,516, for up to twice the work. int8 weights get 16-bit
/// activations instead of two terms, and a scale for every eight inputs with one.
pub fn linear(
    isa: Isa,
    x: &[f32],
    weights: &Packed,
    terms: usize,
    epilogue: Epilogue<'_>,
    out: &mut [f32],
) {
    let (inputs, outputs) = (weights.inputs(), weights.outputs());
    let rows = x.len() / inputs;
    // Routers and the like have fewer groups than a server has threads.
    let pieces = pool::threads() / weights.groups();
    if pieces < 2 || x.len() * LANES < SHARE {
        return compute(&[Product::new(isa, x, weights, terms, epilogue, out)]);
    }
    if rows <= FEW_ROWS && weights.format() == Format::F32 && weights.kept().is_none() {
        return Product::new(isa, x, weights, terms, epilogue, out).by_inputs();
    }
    let each = rows.div_ceil(pieces).next_multiple_of(PIECE_ROWS);
    let pieces = x.chunks(each * inputs).zip(out.chunks_mut(each * outputs));
    compute(&pool::map(pieces.enumerate(), |(piece, (x, out))| {
        let residual = epilogue
            .residual
            .map(|all| &all[piece * each * outputs..][..out.len()]);
        Product::new(
            isa,
            x,
            weights,
            terms,
            Epilogue {
                residual,
                ..epilogue
            },
            out,
        )
    }));
}

/// Computes several products as one operation, so that threads wait for each other only once.
///
/// The first tasks are large, because memory is fastest in long runs. The last ones are small, so that
/// all threads end together.
pub(super) fn compute(products: &[Product<'_>]) {
    let threads = pool::threads();
    let work = |product: &Product<'_>| product.weights.groups() * product.group_work();
    let mut left: usize = products.iter().map(work).sum();
    let least = SHARE.max(left / (16 * threads));
    let mut tasks = Vec::with_capacity(4 * threads);
    for product in products.iter().filter(|product| product.rows > 0) {
        let (groups, mut from) = (product.weights.groups(), 0);
        while from < groups {
            let count = least
                .max(left / (2 * threads))
                .div_ceil(product.group_work());
            let to = groups.min(from + count.next_multiple_of(product.groups_at_once()));
            tasks.push((product, from, to));
            left -= (to - from) * product.group_work();
            from = to;
        }
    }
    pool::run(tasks.len(), &|index| {
        let (product, from, to) = tasks[index];
        dispatch!(product.isa, simd => product.groups(simd, from, to));
    });
}

/// Activations in the form that the weights need.
enum Acts {
    Floats,
    Words(Rounded),
    Wide(Vec<Wide>),
    Narrow(Vec<Narrow>),
    /// These two are only for AVX2.
    #[cfg(target_arch = "x86_64")]
    NarrowTiles(Tiles<Narrow>),
    #[cfg(target_arch = "x86_64")]
    ByteTiles(Tiles<bytes::Bytes>),
}

/// A product whose activations are rounded, ready for [`compute`].
pub(super) struct Product<'a> {
    isa: Isa,
    x: Cow<'a, [f32]>,
    /// The number of rows to multiply, `terms` for each row of `x`.
    rows: usize,
    terms: usize,
    weights: &'a Packed,
    acts: Acts,
    epilogue: Epilogue<'a>,
    out: Parts<'a, f32>,
}

impl<'a> Product<'a> {
    /// See [`linear`].
    pub fn new(
        isa: Isa,
        x: &'a [f32],
        weights: &'a Packed,
        terms: usize,
        epilogue: Epilogue<'a>,
        out: &'a mut [f32],
    ) -> Self {
        let (rows, outputs) = (x.len() / weights.inputs(), weights.outputs());
        assert_eq!(
            (x.len(), out.len()),
            (rows * weights.inputs(), rows * outputs),
            "shapes fit"
        );
        assert!(
            epilogue.bias.is_none_or(|bias| bias.len() == outputs),
            "a bias for each output"
        );
        assert!(
            epilogue
                .residual
                .is_none_or(|residual| residual.len() == out.len()),
            "the residual has the shape of the result"
        );
        let gathered = weights
            .kept()
            .and_then(|layout| layout.gather(x, weights.inputs()));
        let input = gathered.map_or(Cow::Borrowed(x), Cow::Owned);
        let x = &*input;
        let columns = weights.kept().map_or(weights.inputs(), Layout::columns);
        let (acts, terms) = match weights.format() {
            Format::F32 | Format::F16 => (Acts::Floats, 1),
            Format::Int16 => (Acts::Words(Rounded::new(isa, x, weights.inputs())), 1),
            Format::Int8 if terms > 1 => (Acts::Wide(integers::wide(isa, x, columns)), 1),
            #[cfg(target_arch = "x86_64")]
            Format::Int8 if isa == Isa::Avx2 => (Acts::ByteTiles(tiles::bytes(x, columns)), 1),
            Format::Int8 => (Acts::Wide(bytes::widened(isa, x, columns)), 1),
            // Up to four rows have their sums in registers, which is faster still.
            #[cfg(target_arch = "x86_64")]
            Format::Int4
                if isa == Isa::Avx2 && weights.kept().is_none() && terms == 1 && rows > 4 =>
            {
                (Acts::NarrowTiles(tiles::narrow(x, columns)), 1)
            }
            Format::Int4 => (
                Acts::Narrow(integers::narrow(isa, x, columns, terms)),
                terms,
            ),
        };
        Self {
            isa,
            x: input,
            rows: rows * terms,
            terms,
            weights,
            acts,
            epilogue,
            out: Parts::new(out),
        }
    }

    /// Computes a product in f32 whose partial sums are divided among the threads, and then added in order.
    fn by_inputs(&self) {
        let (inputs, groups) = (self.weights.inputs(), self.weights.groups());
        let blocks = inputs.div_ceil(SUM);
        // `[groups, blocks, rows]`.
        let mut partials = Scratch::new(groups * blocks * self.rows);
        let each = (groups * blocks).div_ceil(pool::threads());
        pool::chunks(&mut partials, each * self.rows, |task, partials| {
            dispatch!(self.isa, simd => for (at, partials) in (task * each..).zip(partials.chunks_mut(self.rows)) {
                let first = at % blocks * SUM;
                let weights = &self.weights.group_f32(at / blocks)[first..inputs.min(first + SUM)];
                for (partial, x) in partials.iter_mut().zip(self.x.chunks(inputs)) {
                    let mut sum = simd.splat(0.0);
                    for (weights, x) in weights.iter().zip(&x[first..]) {
                        sum = simd.fused(simd.splat(*x), simd.load(weights), sum);
                    }
                    simd.store(sum, &mut partial.0);
                }
            })
        });
        pool::split(groups * self.rows, SHARE.div_ceil(inputs), |from, to| {
            dispatch!(self.isa, simd => for at in from..to {
                let (group, row) = (at / self.rows, at % self.rows);
                let mut sum = simd.splat(0.0);
                for block in group * blocks..(group + 1) * blocks {
                    sum = simd.add(sum, simd.load(&partials[block * self.rows + row].0));
                }
                let mut lanes = [0.0; LANES];
                simd.store(sum, &mut lanes);
                self.store(simd, &[lanes], group, row);
            })
        });
    }

    /// The multiply-adds for one group of weights.
    fn group_work(&self) -> usize {
        self.rows * self.weights.inputs() * LANES
    }

    fn groups_at_once(&self) -> usize {
        match self.acts {
            Acts::Words(_) => 2,
            Acts::Narrow(_) if self.rows <= 2 => 2,
            _ => 1,
        }
    }

    #[inline(always)]
    fn groups<S: Simd>(&self, simd: S, mut from: usize, to: usize) {
        match &self.acts {
            #[cfg(target_arch = "x86_64")]
            Acts::ByteTiles(acts) => return self.whole_tiles(simd, acts, from..to, tiles::int8),
            #[cfg(target_arch = "x86_64")]
            Acts::NarrowTiles(acts) => {
                return match self.weights.symmetric() {
                    true => self.whole_tiles(simd, acts, from..to, tiles::int4::<SYMMETRIC_BYTES>),
                    false => self.whole_tiles(simd, acts, from..to, tiles::int4::<INT4_BYTES>),
                };
            }
            Acts::Narrow(acts) if self.weights.kept().is_none() => match self.rows {
                1 => from = self.side_by_side::<S, 1, 2>(simd, acts, from..to),
                2 => from = self.side_by_side::<S, 2, 2>(simd, acts, from..to),
                3 => from = self.side_by_side::<S, 3, 1>(simd, acts, from..to),
                _ => {}
            },
            _ => {}
        }
        let each = match self.weights.format() {
            Format::Int16 => WIDE_GROUPS,
            _ => 1,
        };
        for first in (from..to).step_by(each) {
            let groups = first..to.min(first + each);
            let mut row = 0;
            while const { S::ROWS == 8 } && self.rows - row >= 8 {
                self.tiles::<S, 8>(simd, groups.clone(), row);
                row += 8;
            }
            while self.rows - row >= 4 {
                self.tiles::<S, 4>(simd, groups.clone(), row);
                row += 4;
            }
            if self.rows - row >= 2 {
                self.tiles::<S, 2>(simd, groups.clone(), row);
                row += 2;
            }
            if self.rows > row {
                self.tiles::<S, 1>(simd, groups, row);
            }
        }
    }

    /// Computes all `M` rows for `G` runs of int4 groups at once. Returns the first group that is left.
    ///
    /// With few rows, a product waits for memory, and a core reads two distant runs faster than one.
    #[inline(always)]
    fn side_by_side<S: Simd, const M: usize, const G: usize>(
        &self,
        simd: S,
        acts: &[Narrow],
        groups: Range<usize>,
    ) -> usize {
        let run = groups.len() / G;
        for first in groups.start..groups.start + run {
            let groups = std::array::from_fn(|index| first + index * run);
            for (sums, group) in self.int4::<M, G>(acts, groups, 0).iter().zip(groups) {
                self.store(simd, sums, group, 0);
            }
        }
        groups.start + G * run
    }

    #[inline(always)]
    fn int4<const M: usize, const G: usize>(
        &self,
        acts: &[Narrow],
        groups: [usize; G],
        row: usize,
    ) -> [[Lanes; M]; G] {
        let weights = groups.map(|group| self.weights.group(group));
        // SAFETY: `dispatch!` has checked that the processor has the instruction set.
        unsafe {
            match self.weights.symmetric() {
                true => integers::int4::<M, G, SYMMETRIC_BYTES>(self.isa, weights, acts, row),
                false => integers::int4::<M, G, INT4_BYTES>(self.isa, weights, acts, row),
            }
        }
    }

    /// Computes all rows for some groups, with a kernel from `tiles`.
    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    fn whole_tiles<S: Simd, T: Copy + Default + Send + Sync, const BYTES: usize>(
        &self,
        simd: S,
        acts: &Tiles<T>,
        groups: Range<usize>,
        kernel: unsafe fn(&[[u8; BYTES]], &[T], &mut [Lanes]),
    ) {
        let mut sums = super::memory::Aligned([[0.0; LANES]; TILE]);
        for first in groups.clone().step_by(WIDE_GROUPS) {
            for (tile, row, rows) in acts.iter() {
                let sums = &mut sums.0[..rows];
                for group in first..groups.end.min(first + WIDE_GROUPS) {
                    self.prefetch(simd, rows, group, row);
                    sums.fill([0.0; LANES]);
                    // SAFETY: `dispatch!` has checked that the processor has AVX2.
                    unsafe { kernel(self.weights.group(group).as_chunks().0, tile, sums) };
                    self.store(simd, sums, group, row);
                }
            }
        }
    }

    /// Computes `M` rows for several groups of outputs.
    #[inline(always)]
    fn tiles<S: Simd, const M: usize>(&self, simd: S, mut groups: Range<usize>, row: usize) {
        if const { M == 8 }
            && let Acts::Words(rounded) = &self.acts
        {
            while groups.len() >= 2 {
                let [a, b] = [groups.start, groups.start + 1];
                self.prefetch(simd, M, a, row);
                self.prefetch(simd, M, b, row);
                let weights = [self.weights.group(a), self.weights.group(b)];
                let sums = simd.int16_pair::<M>(weights, &rounded.words(), row);
                self.store(simd, &sums[0], a, row);
                self.store(simd, &sums[1], b, row);
                groups.start += 2;
            }
        }
        for group in groups {
            self.tile::<S, M>(simd, group, row);
        }
    }

    /// Computes `M` rows for a group of outputs.
    #[inline(always)]
    fn tile<S: Simd, const M: usize>(&self, simd: S, group: usize, row: usize) {
        self.prefetch(simd, M, group, row);
        let (isa, weights) = (self.isa, self.weights.group(group));
        if let Some(layout) = self.weights.kept() {
            let sums: [Lanes; M] = match &self.acts {
                // SAFETY: `dispatch!` has checked that the processor has the instruction set.
                Acts::Narrow(acts) => unsafe { layout.integers(isa, weights, acts, row) },
                _ => layout.fp8(simd, weights, &self.x[row * layout.columns()..]),
            };
            return self.store(simd, &sums, group, row);
        }
        let sums: [Lanes; M] = match &self.acts {
            Acts::Words(rounded) => simd.int16(weights, &rounded.words(), row),
            // SAFETY: `dispatch!` has checked that the processor has the instruction set.
            Acts::Wide(acts) => unsafe { integers::int8(isa, weights, acts, row) },
            Acts::Narrow(acts) => self.int4(acts, [group], row)[0],
            #[cfg(target_arch = "x86_64")]
            Acts::NarrowTiles(_) | Acts::ByteTiles(_) => unreachable!("they have their own tiles"),
            Acts::Floats if self.weights.format() == Format::F16 => self.floats(
                simd,
                row,
                self.weights.group_f16(group),
                #[inline(always)]
                |w| simd.widen(w),
            ),
            Acts::Floats => self.floats(
                simd,
                row,
                self.weights.group_f32(group),
                #[inline(always)]
                |w| simd.load(w),
            ),
        };
        self.store(simd, &sums, group, row);
    }

    /// Each row of the result and of the residual is in another cache line, which can arrive during the
    /// product.
    #[inline(always)]
    fn prefetch<S: Simd>(&self, simd: S, rows: usize, group: usize, row: usize) {
        for row in row / self.terms..(row + rows) / self.terms {
            let at = row * self.weights.outputs() + group * LANES;
            // SAFETY: an empty part overlaps nothing.
            simd.soon(unsafe { self.out.part(at, 0) }.as_ptr());
            if let Some(residual) = self.epilogue.residual {
                simd.soon(&residual[at]);
            }
        }
    }

    /// Adds the terms of each row and the epilogue, and stores the results.
    #[inline(always)]
    fn store<S: Simd>(&self, simd: S, sums: &[Lanes], group: usize, row: usize) {
        let (outputs, first) = (self.weights.outputs(), group * LANES);
        let (first_row, count) = (row / self.terms, LANES.min(outputs - first));
        for (m, terms) in sums.chunks_exact(self.terms).enumerate() {
            let mut sum = simd.load(&terms[0]);
            for term in &terms[1..] {
                sum = simd.add(sum, simd.load(term));
            }
            let at = (first_row + m) * outputs + first;
            if let Some(bias) = self.epilogue.bias {
                sum = simd.add(sum, simd.load(&padded(&bias[first..][..count])));
            }
            if let Some(residual) = self.epilogue.residual {
                sum = simd.add(sum, simd.load(&padded(&residual[at..][..count])));
            }
            // SAFETY: groups of outputs and rows do not overlap, and one task computes each.
            let out = unsafe { self.out.part(at, count) };
            match out.first_chunk_mut() {
                Some(whole) => simd.store(sum, whole),
                None => {
                    let mut lanes = [0.0; LANES];
                    simd.store(sum, &mut lanes);
                    out.copy_from_slice(&lanes[..count]);
                }
            }
        }
    }

    #[inline(always)]
    fn floats<S: Simd, W, const M: usize>(
        &self,
        simd: S,
        row: usize,
        weights: &[W],
        widen: impl Fn(&W) -> S::Vector,
    ) -> [Lanes; M] {
        let inputs = weights.len();
        let x: [&[f32]; M] = std::array::from_fn(|m| &self.x[(row + m) * inputs..][..inputs]);
        let mut sums = [simd.splat(0.0); M];
        for (block, weights) in weights.chunks(SUM).enumerate() {
            let x = x.map(|x| &x[block * SUM..][..weights.len()]);
            let mut partial = [simd.splat(0.0); M];
            for (k, weights) in weights.iter().enumerate() {
                simd.soon(std::ptr::from_ref(weights).wrapping_add(SUM));
                let weights = widen(weights);
                for (sum, x) in partial.iter_mut().zip(x) {
                    *sum = simd.fused(simd.splat(x[k]), weights, *sum);
                }
            }
            for (sum, partial) in sums.iter_mut().zip(partial) {
                *sum = simd.add(*sum, partial);
            }
        }
        let mut out = [[0.0; LANES]; M];
        for (out, sum) in out.iter_mut().zip(sums) {
            simd.store(sum, out);
        }
        out
    }
}

#[cfg(test)]
mod tests;
