//! The checks of what DeepSeek-V4 computes around its attention.

use izar_formats::model::config::WindowedAttentionSpec;

use super::{F32_SUM_TOLERANCE, GpuSelfTest, SelfTestResult, compression_ratio, seeded_tensor};
use crate::cuda::check::{compare, seeded_values};
use crate::cuda::{BlockTable, GpuKvCache, InPlaceRopeOp};
use crate::host::streams::{HyperConnectionWeights, add_memory};
use crate::host::{RopeAngles, add_scaled, entries, rms_norm};
use crate::sparse::SparseKvCache;
use crate::{KvCacheFormat, values};

const TEST_STEP_ROWS: usize = 2;
const SELF_TEST_NORM_EPSILON: f32 = 1e-6;

impl GpuSelfTest<'_> {
    /// Expands the residual streams, adds a memory, passes a block, and reads them as at the model's end.
    pub(super) fn check_streams(&self) -> SelfTestResult {
        let shape = &self.shapes.streams.expect("the model has streams");
        let gpu = self.gpu;
        let ops = self.gpu_ops;
        let hidden = self.shapes.hidden_size;
        let count = shape.streams;
        let width = count * hidden;
        let row_of = |row: usize, width: usize, seed| {
            seeded_values((row + 1) * width, seed).split_off(row * width)
        };

        let mut got = gpu.expand_streams(seeded_tensor(ops, [TEST_STEP_ROWS, hidden], 1), count);
        let memory = seeded_tensor(ops, [TEST_STEP_ROWS, width + hidden], 2);
        gpu.add_memory(
            &mut got,
            memory,
            seeded_tensor(ops, [width], 3),
            SELF_TEST_NORM_EPSILON,
        );
        let mut expected: [_; TEST_STEP_ROWS] = std::array::from_fn(|row| {
            let mut streams = row_of(row, hidden, 1).repeat(count);
            let memory = row_of(row, width + hidden, 2);
            add_memory(
                &mut streams,
                &memory,
                &seeded_values(width, 3),
                SELF_TEST_NORM_EPSILON,
            );
            streams
        });

        for outputs in [(2 + count) * count, count] {
            let terms = [5, 6].map(|seed| seeded_tensor(ops, [outputs], seed));
            let weights = gpu.stream_weights(
                seeded_tensor(ops, [TEST_STEP_ROWS, outputs], 4),
                terms,
                shape,
            );
            let folded = gpu.read_streams(got.clone(), weights.clone(), count);
            if outputs > count {
                gpu.write_streams(&mut got, weights, folded.clone());
            }
            let [scales, bases] = [5, 6].map(|seed| seeded_values(outputs, seed));
            let mut x = vec![0.0; TEST_STEP_ROWS * hidden];
            for (row, x) in x.chunks_mut(hidden).enumerate() {
                let products = row_of(row, outputs, 4);
                let logit = |at: usize| products[at] * scales[at] + bases[at];
                let weights = HyperConnectionWeights::new(
                    &(0..outputs).map(logit).collect::<Vec<_>>(),
                    shape,
                );
                weights.read_streams(&expected[row], x);
                if outputs > count {
                    weights.write_streams(&mut expected[row], x);
                }
            }
            compare(&values(folded), &x, F32_SUM_TOLERANCE)?;
        }
        compare(&values(got), &expected.concat(), F32_SUM_TOLERANCE)
    }

    /// Checks every [`InPlaceRopeOp`].
    pub(super) fn check_rope_modes(&self) -> SelfTestResult {
        let heads = self.layer.heads;
        let dim = self.layer.head_dim();
        let frequencies = seeded_values(self.layer.rotary_dim() / 2, 1);
        let angles: [_; TEST_STEP_ROWS] =
            std::array::from_fn(|row| RopeAngles::new(&frequencies, row + 2));
        let numbers = angles.iter().flat_map(RopeAngles::cos_sin).collect();
        let on_gpu = self
            .gpu
            .tensor(numbers, [TEST_STEP_ROWS, 2 * frequencies.len()]);
        let norm_weight = seeded_tensor(self.gpu_ops, [dim], 2);
        for (mode, norm) in [
            (InPlaceRopeOp::Forward, None),
            (InPlaceRopeOp::Inverse, None),
            (
                InPlaceRopeOp::NormThenForward(SELF_TEST_NORM_EPSILON, None),
                Some(vec![1.0; dim]),
            ),
            (
                InPlaceRopeOp::NormThenForward(SELF_TEST_NORM_EPSILON, Some(&norm_weight)),
                Some(seeded_values(dim, 2)),
            ),
        ] {
            let mut got = seeded_tensor(self.gpu_ops, [TEST_STEP_ROWS, heads * dim], 3);
            self.gpu.rope_in_place(&mut got, dim, &on_gpu, mode);
            let mut expected = seeded_values(TEST_STEP_ROWS * heads * dim, 3);
            if let Some(norm) = norm {
                rms_norm(&mut expected, &norm, SELF_TEST_NORM_EPSILON);
            }
            for (row, angles) in expected.chunks_mut(heads * dim).zip(&angles) {
                match mode {
                    InPlaceRopeOp::Inverse => angles.inverse().rotate(row, dim),
                    _ => angles.rotate(row, dim),
                }
            }
            compare(&values(got), &expected, F32_SUM_TOLERANCE)?;
        }
        Ok(())
    }

    /// Checks the first compressed entries of a sequence, without and with a bias.
    pub(super) fn check_compressor(&self) -> SelfTestResult {
        let WindowedAttentionSpec {
            compression: shape,
            head_dim: dim,
            ..
        } = *self.layer.windowed().expect("the layer has a window");
        let count = shape.groups() * shape.ratio;
        let width = shape.groups() * dim;
        let list = |row: usize| (0..count as u32).rev().take(row + 1).collect();
        let block_table =
            BlockTable::from_slot_lists(self.gpu, &(0..count).map(list).collect::<Vec<_>>());
        let kv_cache = GpuKvCache::new(self.gpu, KvCacheFormat::F32, 1, count, 2 * width);
        kv_cache.store(
            seeded_tensor(self.gpu_ops, [count, 2 * width], 1),
            &block_table,
        );

        let mut tokens = seeded_values(count * 2 * width, 1);
        for bias in [
            None,
            Some(&seeded_tensor(self.gpu_ops, [shape.ratio * width], 2)),
        ] {
            let added = bias.cloned().map(values).unwrap_or_default();
            for (token, added) in tokens
                .chunks_mut(2 * width)
                .zip(added.chunks(width).cycle())
            {
                add_scaled(&mut token[width..], 1.0, added);
            }
            let tokens: Vec<_> = tokens.chunks(2 * width).map(Into::into).collect();
            let mut expected = vec![0.0; count * dim];
            for end in (shape.ratio..=count).step_by(shape.ratio) {
                let entry = &mut expected[(end - 1) * dim..][..dim];
                entries::compress(shape, &tokens[..end], entry);
            }
            let got = kv_cache.compress(&block_table, shape, bias);
            compare(&values(got), &expected, F32_SUM_TOLERANCE)?;
        }
        Ok(())
    }

    /// Checks rows whose candidate blocks all fit, and rows with more, the last of which is full or not.
    pub(super) fn check_candidates(&self) -> SelfTestResult {
        let rule = self.layer.windowed().and_then(|sizes| sizes.candidates);
        let rule = rule.expect("the layer chooses candidates");
        let capacity = rule.top_k_blocks * rule.block_size;
        for count in [capacity, capacity + 1, 2 * capacity] {
            let scores = seeded_tensor(self.gpu_ops, [1, count], 1);
            let block_table = BlockTable::contiguous(
                self.gpu,
                count,
                SparseKvCache::table_block_size(compression_ratio(self.layer)),
            );
            let chosen = self.gpu.select_candidates(scores, &block_table, rule);
            self.compare_selection(
                &chosen,
                &entries::candidate_entries(&seeded_values(count, 1), rule),
            )?;
        }
        // Later indexers get the candidates one by one.
        self.check_top_k(1)
    }
}
