//! The matmul (GEMM) of activations and packed weights.
//!
//! The result of a row depends only on that row: sums run over the inputs from first to last,
//! threads divide the outputs among them, and the lanes of a vector are different outputs.
//! Quantized weights are multiplied as integers. For that, activations are quantized as well, in
//! blocks (`integers`).

use std::borrow::Cow;
use std::ops::Range;

use super::int16::Int16Activations;
#[cfg(target_arch = "x86_64")]
use super::integers::tiles::{self, ActivationTiles, MAX_ACTIVATION_TILE_ROWS};
use super::integers::{self, Q8ActivationBlock, Q16ActivationBlock, subscaled};
use super::isa::{
    F32Lanes, INT4_PANEL_BLOCK_BYTES, Isa, LANES, SYMMETRIC_INT4_PANEL_BLOCK_BYTES, Simd, dispatch,
};
use super::memory::ScratchBuffer;
use super::pack::{PackedWeightFormat, PackedWeights};
use super::pool::{self, DisjointSlice};
use super::prequantized::PrequantizedLayout;
use super::rounding::zero_padded;

/// The minimum number of multiply-adds in a task. With less work, sharing costs more than it saves.
const MIN_MULTIPLY_ADDS_PER_TASK: usize = 64 << 10;

/// Inputs in a partial sum. Short sums have smaller rounding errors.
const INPUTS_PER_PARTIAL_SUM: usize = 64;

/// A tile of rows is multiplied by this many panels before the next tile. Its activations then stay in the CPU caches,
/// and its results lie side by side in memory.
const PANELS_PER_ROW_TILE: usize = 4;

/// A matmul with too few outputs for all threads is divided by rows, into pieces of at least this many.
const MIN_MATMUL_ROWS_PER_TASK: usize = 8;

/// Up to this many rows, such a matmul in f32 is divided by inputs instead (split-K).
const MAX_SPLIT_K_ROWS: usize = 32;

/// What to add to the result of a matmul before it is stored.
#[derive(Debug, Clone, Copy, Default)]
pub struct MatmulEpilogue<'a> {
    /// `[outputs]`, added first.
    pub bias: Option<&'a [f32]>,
    /// `[rows, outputs]`, added last.
    pub residual: Option<&'a [f32]>,
}

/// Computes `out = x W + bias + residual`. `x` is `[rows, inputs]`; `out` is `[rows, outputs]`.
///
/// For int4 and prequantized integer weights, each activation is quantized to a sum of `terms` 8-bit integers, each
/// with a scale for its block. With one term, the error is at most 1/254 of the largest activation in the block. With
/// two terms it is 1/64,516, for up to twice the work. int8 weights get 16-bit activations instead of two terms, and a
/// scale for every eight inputs with one.
pub fn linear(
    isa: Isa,
    x: &[f32],
    weights: &PackedWeights,
    terms: usize,
    epilogue: MatmulEpilogue<'_>,
    out: &mut [f32],
) {
    let inputs = weights.inputs();
    let outputs = weights.outputs();
    let rows = x.len() / inputs;
    // MoE routers and the like have fewer panels than a server has threads.
    let pieces = pool::threads() / weights.panels();
    if pieces < 2 || x.len() * LANES < MIN_MULTIPLY_ADDS_PER_TASK {
        return run_matmuls(&[PreparedMatmul::new(isa, x, weights, terms, epilogue, out)]);
    }
    if rows <= MAX_SPLIT_K_ROWS
        && weights.format() == PackedWeightFormat::F32
        && weights.prequantized().is_none()
    {
        return PreparedMatmul::new(isa, x, weights, terms, epilogue, out).run_split_k();
    }
    let piece_rows = rows
        .div_ceil(pieces)
        .next_multiple_of(MIN_MATMUL_ROWS_PER_TASK);
    let pieces = x
        .chunks(piece_rows * inputs)
        .zip(out.chunks_mut(piece_rows * outputs));
    run_matmuls(&pool::map(pieces.enumerate(), |(piece, (x, out))| {
        let residual = epilogue
            .residual
            .map(|all| &all[piece * piece_rows * outputs..][..out.len()]);
        PreparedMatmul::new(
            isa,
            x,
            weights,
            terms,
            MatmulEpilogue {
                residual,
                ..epilogue
            },
            out,
        )
    }));
}

/// Computes several matmuls as one operation (a grouped GEMM), so that threads wait for each other only once.
///
/// The first tasks are large, because long sequential reads are fastest. The last ones are small, so that all threads
/// end together.
pub(super) fn run_matmuls(matmuls: &[PreparedMatmul<'_>]) {
    let threads = pool::threads();
    let work = |matmul: &PreparedMatmul<'_>| matmul.weights.panels() * matmul.work_per_panel();
    let mut remaining_work: usize = matmuls.iter().map(work).sum();
    let min_task_work = MIN_MULTIPLY_ADDS_PER_TASK.max(remaining_work / (16 * threads));
    let mut tasks = Vec::with_capacity(4 * threads);
    for matmul in matmuls.iter().filter(|matmul| matmul.rows > 0) {
        let panels = matmul.weights.panels();
        let mut from = 0;
        while from < panels {
            let count = min_task_work
                .max(remaining_work / (2 * threads))
                .div_ceil(matmul.work_per_panel());
            let to = panels.min(from + count.next_multiple_of(matmul.panels_at_once()));
            tasks.push((matmul, from, to));
            remaining_work -= (to - from) * matmul.work_per_panel();
            from = to;
        }
    }
    pool::run(tasks.len(), &|index| {
        let (matmul, from, to) = tasks[index];
        dispatch!(matmul.isa, simd => matmul.compute_panels(simd, from, to));
    });
}

/// Activations in the form that the weights need.
enum MatmulActivations {
    Floats,
    Int16(Int16Activations),
    Q16(Vec<Q16ActivationBlock>),
    Q8(Vec<Q8ActivationBlock>),
    /// These two are only for AVX2.
    #[cfg(target_arch = "x86_64")]
    Q8Tiles(ActivationTiles<Q8ActivationBlock>),
    #[cfg(target_arch = "x86_64")]
    SubscaledTiles(ActivationTiles<subscaled::SubscaledQ8Block>),
}

/// A matmul whose activations are quantized, ready for [`run_matmuls`].
pub(super) struct PreparedMatmul<'a> {
    isa: Isa,
    x: Cow<'a, [f32]>,
    /// The number of rows to multiply, `terms` for each row of `x`.
    rows: usize,
    terms: usize,
    weights: &'a PackedWeights,
    acts: MatmulActivations,
    epilogue: MatmulEpilogue<'a>,
    out: DisjointSlice<'a, f32>,
}

impl<'a> PreparedMatmul<'a> {
    /// See [`linear`].
    pub fn new(
        isa: Isa,
        x: &'a [f32],
        weights: &'a PackedWeights,
        terms: usize,
        epilogue: MatmulEpilogue<'a>,
        out: &'a mut [f32],
    ) -> Self {
        let rows = x.len() / weights.inputs();
        let outputs = weights.outputs();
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
        let permuted = weights
            .prequantized()
            .and_then(|layout| layout.permute_inputs(x, weights.inputs()));
        let input = permuted.map_or(Cow::Borrowed(x), Cow::Owned);
        let x = &*input;
        let columns = weights
            .prequantized()
            .map_or(weights.inputs(), PrequantizedLayout::columns);
        let (acts, terms) = match weights.format() {
            PackedWeightFormat::F32 | PackedWeightFormat::F16 => (MatmulActivations::Floats, 1),
            PackedWeightFormat::Int16 => (
                MatmulActivations::Int16(Int16Activations::new(isa, x, weights.inputs())),
                1,
            ),
            PackedWeightFormat::Int8 if terms > 1 => (
                MatmulActivations::Q16(integers::quantize_q16(isa, x, columns)),
                1,
            ),
            #[cfg(target_arch = "x86_64")]
            PackedWeightFormat::Int8 if isa == Isa::Avx2 => (
                MatmulActivations::SubscaledTiles(tiles::quantize_subscaled(x, columns)),
                1,
            ),
            PackedWeightFormat::Int8 => (
                MatmulActivations::Q16(subscaled::quantize_as_q16(isa, x, columns)),
                1,
            ),
            // Up to four rows have their sums in registers, which is faster still.
            #[cfg(target_arch = "x86_64")]
            PackedWeightFormat::Int4
                if isa == Isa::Avx2
                    && weights.prequantized().is_none()
                    && terms == 1
                    && rows > 4 =>
            {
                (
                    MatmulActivations::Q8Tiles(tiles::quantize_q8(x, columns)),
                    1,
                )
            }
            PackedWeightFormat::Int4 => (
                MatmulActivations::Q8(integers::quantize_q8(isa, x, columns, terms)),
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
            out: DisjointSlice::new(out),
        }
    }

    /// Computes an f32 matmul with split-K: threads compute partial sums over the inputs, which are then added in
    /// order.
    fn run_split_k(&self) {
        let inputs = self.weights.inputs();
        let panels = self.weights.panels();
        let blocks = inputs.div_ceil(INPUTS_PER_PARTIAL_SUM);
        // `[panels, blocks, rows]`.
        let mut partials = ScratchBuffer::new(panels * blocks * self.rows);
        let sums_per_task = (panels * blocks).div_ceil(pool::threads());
        pool::for_each_chunk(
            &mut partials,
            sums_per_task * self.rows,
            |task, partials| {
                dispatch!(self.isa, simd => for (at, partials) in (task * sums_per_task..).zip(partials.chunks_mut(self.rows)) {
                    let first = at % blocks * INPUTS_PER_PARTIAL_SUM;
                    let weights = &self.weights.panel_f32(at / blocks)[first..inputs.min(first + INPUTS_PER_PARTIAL_SUM)];
                    for (partial, x) in partials.iter_mut().zip(self.x.chunks(inputs)) {
                        let mut sum = simd.splat(0.0);
                        for (weights, x) in weights.iter().zip(&x[first..]) {
                            sum = simd.mul_add(simd.splat(*x), simd.load(weights), sum);
                        }
                        simd.store(sum, &mut partial.0);
                    }
                })
            },
        );
        pool::for_each_range(
            panels * self.rows,
            MIN_MULTIPLY_ADDS_PER_TASK.div_ceil(inputs),
            |from, to| {
                dispatch!(self.isa, simd => for at in from..to {
                    let panel = at / self.rows;
                    let row = at % self.rows;
                    let mut sum = simd.splat(0.0);
                    for block in panel * blocks..(panel + 1) * blocks {
                        sum = simd.add(sum, simd.load(&partials[block * self.rows + row].0));
                    }
                    let mut lanes = [0.0; LANES];
                    simd.store(sum, &mut lanes);
                    self.store(simd, &[lanes], panel, row);
                })
            },
        );
    }

    /// The multiply-adds for one panel of weights.
    fn work_per_panel(&self) -> usize {
        self.rows * self.weights.inputs() * LANES
    }

    fn panels_at_once(&self) -> usize {
        match self.acts {
            MatmulActivations::Int16(_) => 2,
            MatmulActivations::Q8(_) if self.rows <= 2 => 2,
            _ => 1,
        }
    }

    #[inline(always)]
    fn compute_panels<S: Simd>(&self, simd: S, mut from: usize, to: usize) {
        match &self.acts {
            #[cfg(target_arch = "x86_64")]
            MatmulActivations::SubscaledTiles(acts) => {
                return self.compute_tiled_avx2(simd, acts, from..to, tiles::int8);
            }
            #[cfg(target_arch = "x86_64")]
            MatmulActivations::Q8Tiles(acts) => {
                return if self.weights.is_symmetric() {
                    self.compute_tiled_avx2(
                        simd,
                        acts,
                        from..to,
                        tiles::int4::<SYMMETRIC_INT4_PANEL_BLOCK_BYTES>,
                    )
                } else {
                    self.compute_tiled_avx2(
                        simd,
                        acts,
                        from..to,
                        tiles::int4::<INT4_PANEL_BLOCK_BYTES>,
                    )
                };
            }
            MatmulActivations::Q8(acts) if self.weights.prequantized().is_none() => match self.rows
            {
                1 => from = self.compute_streams::<S, 1, 2>(simd, acts, from..to),
                2 => from = self.compute_streams::<S, 2, 2>(simd, acts, from..to),
                3 => from = self.compute_streams::<S, 3, 1>(simd, acts, from..to),
                _ => {}
            },
            _ => {}
        }
        let panels_per_tile = match self.weights.format() {
            PackedWeightFormat::Int16 => PANELS_PER_ROW_TILE,
            _ => 1,
        };
        for first in (from..to).step_by(panels_per_tile) {
            let panels = first..to.min(first + panels_per_tile);
            let mut row = 0;
            while const { S::MATMUL_TILE_ROWS == 8 } && self.rows - row >= 8 {
                self.compute_tiles::<S, 8>(simd, panels.clone(), row);
                row += 8;
            }
            while self.rows - row >= 4 {
                self.compute_tiles::<S, 4>(simd, panels.clone(), row);
                row += 4;
            }
            if self.rows - row >= 2 {
                self.compute_tiles::<S, 2>(simd, panels.clone(), row);
                row += 2;
            }
            if self.rows > row {
                self.compute_tiles::<S, 1>(simd, panels, row);
            }
        }
    }

    /// Computes all `M` rows for `G` distant ranges of int4 panels at once. Returns the first panel that is left.
    ///
    /// With few rows, a matmul is memory-bound, and a core reads two distant streams faster than one.
    #[inline(always)]
    fn compute_streams<S: Simd, const M: usize, const G: usize>(
        &self,
        simd: S,
        acts: &[Q8ActivationBlock],
        panels: Range<usize>,
    ) -> usize {
        let stream_len = panels.len() / G;
        for first in panels.start..panels.start + stream_len {
            let panels = std::array::from_fn(|index| first + index * stream_len);
            for (sums, panel) in self.int4_sums::<M, G>(acts, panels, 0).iter().zip(panels) {
                self.store(simd, sums, panel, 0);
            }
        }
        panels.start + G * stream_len
    }

    #[inline(always)]
    fn int4_sums<const M: usize, const G: usize>(
        &self,
        acts: &[Q8ActivationBlock],
        panels: [usize; G],
        row: usize,
    ) -> [[F32Lanes; M]; G] {
        let weights = panels.map(|panel| self.weights.panel(panel));
        // SAFETY: `dispatch!` has checked that the processor has the instruction set.
        unsafe {
            if self.weights.is_symmetric() {
                integers::int4::<M, G, SYMMETRIC_INT4_PANEL_BLOCK_BYTES>(
                    self.isa, weights, acts, row,
                )
            } else {
                integers::int4::<M, G, INT4_PANEL_BLOCK_BYTES>(self.isa, weights, acts, row)
            }
        }
    }

    /// Computes all rows for some panels, with a kernel from `tiles`.
    #[cfg(target_arch = "x86_64")]
    #[inline(always)]
    fn compute_tiled_avx2<S: Simd, T: Copy + Default + Send + Sync, const BYTES: usize>(
        &self,
        simd: S,
        acts: &ActivationTiles<T>,
        panels: Range<usize>,
        kernel: unsafe fn(&[[u8; BYTES]], &[T], &mut [F32Lanes]),
    ) {
        let mut sums = super::memory::CacheAligned([[0.0; LANES]; MAX_ACTIVATION_TILE_ROWS]);
        for first in panels.clone().step_by(PANELS_PER_ROW_TILE) {
            for tile in acts.iter() {
                let sums = &mut sums.0[..tile.rows];
                for panel in first..panels.end.min(first + PANELS_PER_ROW_TILE) {
                    self.prefetch_output(simd, tile.rows, panel, tile.first_row);
                    sums.fill([0.0; LANES]);
                    // SAFETY: `dispatch!` has checked that the processor has AVX2.
                    unsafe { kernel(self.weights.panel(panel).as_chunks().0, tile.acts, sums) };
                    self.store(simd, sums, panel, tile.first_row);
                }
            }
        }
    }

    /// Computes `M` rows for several panels.
    #[inline(always)]
    fn compute_tiles<S: Simd, const M: usize>(
        &self,
        simd: S,
        mut panels: Range<usize>,
        row: usize,
    ) {
        if const { M == 8 }
            && let MatmulActivations::Int16(acts) = &self.acts
        {
            while panels.len() >= 2 {
                let a = panels.start;
                let b = panels.start + 1;
                self.prefetch_output(simd, M, a, row);
                self.prefetch_output(simd, M, b, row);
                let weights = [self.weights.panel(a), self.weights.panel(b)];
                let sums = simd.matmul_int16_pair::<M>(weights, &acts.view(), row);
                self.store(simd, &sums[0], a, row);
                self.store(simd, &sums[1], b, row);
                panels.start += 2;
            }
        }
        for panel in panels {
            self.compute_tile::<S, M>(simd, panel, row);
        }
    }

    /// Computes `M` rows for one panel.
    #[inline(always)]
    fn compute_tile<S: Simd, const M: usize>(&self, simd: S, panel: usize, row: usize) {
        self.prefetch_output(simd, M, panel, row);
        let isa = self.isa;
        let weights = self.weights.panel(panel);
        if let Some(layout) = self.weights.prequantized() {
            let sums: [F32Lanes; M] = match &self.acts {
                // SAFETY: `dispatch!` has checked that the processor has the instruction set.
                MatmulActivations::Q8(acts) => unsafe {
                    layout.matmul_int(isa, weights, acts, row)
                },
                _ => layout.matmul_fp8(simd, weights, &self.x[row * layout.columns()..]),
            };
            return self.store(simd, &sums, panel, row);
        }
        let sums: [F32Lanes; M] = match &self.acts {
            MatmulActivations::Int16(acts) => simd.matmul_int16(weights, &acts.view(), row),
            // SAFETY: `dispatch!` has checked that the processor has the instruction set.
            MatmulActivations::Q16(acts) => unsafe { integers::int8(isa, weights, acts, row) },
            MatmulActivations::Q8(acts) => self.int4_sums(acts, [panel], row)[0],
            #[cfg(target_arch = "x86_64")]
            MatmulActivations::Q8Tiles(_) | MatmulActivations::SubscaledTiles(_) => {
                unreachable!("they have their own tiles")
            }
            MatmulActivations::Floats if self.weights.format() == PackedWeightFormat::F16 => self
                .float_sums(
                    simd,
                    row,
                    self.weights.panel_f16(panel),
                    #[inline(always)]
                    |w| simd.widen(w),
                ),
            MatmulActivations::Floats => self.float_sums(
                simd,
                row,
                self.weights.panel_f32(panel),
                #[inline(always)]
                |w| simd.load(w),
            ),
        };
        self.store(simd, &sums, panel, row);
    }

    /// Prefetches the result and the residual. Each of their rows is in another cache line, which can arrive during the
    /// matmul.
    #[inline(always)]
    fn prefetch_output<S: Simd>(&self, simd: S, rows: usize, panel: usize, row: usize) {
        for row in row / self.terms..(row + rows) / self.terms {
            let at = row * self.weights.outputs() + panel * LANES;
            // SAFETY: an empty slice overlaps nothing.
            simd.prefetch_l1(unsafe { self.out.slice_mut(at, 0) }.as_ptr());
            if let Some(residual) = self.epilogue.residual {
                simd.prefetch_l1(&residual[at]);
            }
        }
    }

    /// Adds the terms of each row and the epilogue, and stores the results.
    #[inline(always)]
    fn store<S: Simd>(&self, simd: S, sums: &[F32Lanes], panel: usize, row: usize) {
        let outputs = self.weights.outputs();
        let first = panel * LANES;
        let first_row = row / self.terms;
        let count = LANES.min(outputs - first);
        for (m, terms) in sums.chunks_exact(self.terms).enumerate() {
            let mut sum = simd.load(&terms[0]);
            for term in &terms[1..] {
                sum = simd.add(sum, simd.load(term));
            }
            let at = (first_row + m) * outputs + first;
            if let Some(bias) = self.epilogue.bias {
                sum = simd.add(sum, simd.load(&zero_padded(&bias[first..][..count])));
            }
            if let Some(residual) = self.epilogue.residual {
                sum = simd.add(sum, simd.load(&zero_padded(&residual[at..][..count])));
            }
            // SAFETY: tiles do not overlap, and one task computes each.
            let out = unsafe { self.out.slice_mut(at, count) };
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
    fn float_sums<S: Simd, W, const M: usize>(
        &self,
        simd: S,
        row: usize,
        weights: &[W],
        widen: impl Fn(&W) -> S::RegisterVector,
    ) -> [F32Lanes; M] {
        let inputs = weights.len();
        let x: [&[f32]; M] = std::array::from_fn(|m| &self.x[(row + m) * inputs..][..inputs]);
        let mut sums = [simd.splat(0.0); M];
        for (block, weights) in weights.chunks(INPUTS_PER_PARTIAL_SUM).enumerate() {
            let x = x.map(|x| &x[block * INPUTS_PER_PARTIAL_SUM..][..weights.len()]);
            let mut partial = [simd.splat(0.0); M];
            for (k, weights) in weights.iter().enumerate() {
                simd.prefetch_l1(std::ptr::from_ref(weights).wrapping_add(INPUTS_PER_PARTIAL_SUM));
                let weights = widen(weights);
                for (sum, x) in partial.iter_mut().zip(x) {
                    *sum = simd.mul_add(simd.splat(x[k]), weights, *sum);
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
