//! Paged flash attention on tensor cores, for grouped, latent and sparse attention.
//!
//! A block takes a *tile*: the heads that share keys, for some neighbouring rows of one sequence. So
//! it reads each key once for all of them. Chunks of keys are dealt to a fixed number of *splits*,
//! which are merged in order. One block may do all splits of a tile. But a tile that is long, or that
//! would leave processors idle in the last *wave* of blocks, is cut into pieces of one or more splits,
//! and a second kernel merges them. Both give the same bits. The card decides, so one graph serves
//! every length.
//!
//! The main loop takes a *stage* of 16 or 32 keys. It masks only the stages in which a row ends, and
//! scales a row's sums only when its largest logit has grown by much. Neither choice changes the bits of
//! the tile's other rows.
//!
//! Sources: Dao 2023, "FlashAttention-2"; Dao et al. 2023, "Flash-Decoding". Scaling only when
//! needed follows FlashAttention-4.

mod check;
mod layout;

use burn::tensor::DType;

use self::layout::{Layout, Sizes, WARP_RANK, WARP_WIDTH};
use super::{PROCESSORS, Source};
use crate::cuda::attention::{Prior, Shape};
use crate::cuda::cache::{Cache, Keys};
use crate::cuda::card::{Buffer, grid};
use crate::cuda::check::Subject;
use crate::ledger;

/// How finely the tiles of a step are cut.
#[derive(Clone, Copy)]
struct Spread {
    /// A tile is long if it has more work than one of this many blocks should.
    blocks: usize,
    /// The blocks of a wave.
    wave: usize,
}

impl Cache {
    /// Whether the tensor cores compute this attention, and correctly.
    pub(in crate::cuda) fn suits_flash(&self, shape: Shape, run: usize) -> bool {
        let fits = shape.stride <= 4 * WARP_WIDTH && shape.rank <= 4 * WARP_RANK;
        let is_aligned = shape.width.is_multiple_of(8) && shape.rank.is_multiple_of(8);
        self.dtype != DType::F32
            && fits
            && is_aligned
            && self.card.trusts_tensor_cores(
                Subject::Attention(shape, self.dtype, run),
                format_args!("attention with {} heads of {}", shape.heads, shape.width),
                || self.check_flash(shape, run),
            )
    }

    /// Like [`Cache::attend_portably`].
    pub(in crate::cuda) fn flash(
        &self,
        shape: Shape,
        scale: f32,
        queries: &Buffer,
        keys: &Keys,
        prior: Option<&Prior>,
    ) -> (Buffer, Buffer) {
        let spread = Spread::over_card(&shape.layout(keys.run));
        self.flash_in(spread, shape, scale, queries, keys, prior)
    }

    fn flash_in(
        &self,
        spread: Spread,
        shape: Shape,
        scale: f32,
        queries: &Buffer,
        keys: &Keys,
        prior: Option<&Prior>,
    ) -> (Buffer, Buffer) {
        let (card, rows, layout) = (&self.card, keys.rows, shape.layout(keys.run));
        let storage = [
            ("HALF", usize::from(self.dtype == DType::F16)),
            ("VALUE", shape.value),
            ("STRIDE", shape.stride),
        ];
        let source = |name, threads| Source {
            file: include_str!("attention.cu"),
            name,
            threads,
            constants: storage.into_iter().chain(layout.constants()).collect(),
        };

        let partials = card.scratch();
        let room = partials.bytes / (4 * shape.heads * (shape.rank / 2 + 8));
        let tasks_in = |blocks: usize| blocks.div_ceil(layout.task_blocks);
        let share = tasks_in(spread.blocks);
        let splits = keys.most.div_ceil(layout.chunk).clamp(1, layout.splits);
        // Long tiles add fewer than `share` tasks, and filling the last wave adds at most a wave.
        let further = (share + tasks_in(spread.wave)).min(rows * (splits - 1));
        let (tasks, places) = (card.growing(4 * (rows + further)), card.empty(rows));
        let (out, logits) = (
            card.empty(rows * shape.heads * shape.rank),
            card.empty(rows * shape.heads),
        );
        let before = [
            prior.map(|prior| &prior.logits),
            prior.and_then(|prior| prior.values.as_ref()),
        ];
        let sizes = [
            rows,
            rows + further,
            share,
            spread.wave,
            room,
            before[0].map_or(0, |logits| logits.bytes / 4),
            before[1].is_some().into(),
            scale.to_bits() as usize,
        ];
        // Any buffer stands in for an absent one.
        let ([earlier, earlier_values], table) =
            (before.map(|own| own.unwrap_or(queries)), &keys.table);
        keys.count(self.width * self.dtype.size());
        ledger::moved(queries.bytes, out.bytes);
        // SAFETY: the keys name only slots of this cache, no row has more than `most`, and `queries` has their rows.
        unsafe {
            source("flash_plan", 256).launch(
                card,
                grid(1, 1, 1),
                &[table],
                &[&tasks, &places],
                &sizes,
            );
            source("flash_attend", layout.threads()).launch(
                card,
                grid((rows + further) * layout.task_blocks, 1, 1),
                &[
                    queries,
                    &self.buffer,
                    table,
                    &tasks,
                    &places,
                    earlier,
                    earlier_values,
                ],
                &[&partials, &out, &logits],
                &sizes,
            );
            if further > 0 {
                source("flash_merge", 128).launch(
                    card,
                    grid(rows, shape.heads.div_ceil(4), shape.rank.div_ceil(64)),
                    &[&partials, table, &places, earlier, earlier_values],
                    &[&out, &logits],
                    &sizes,
                );
            }
        }
        (out, logits)
    }
}

impl Shape {
    fn layout(self, run: usize) -> Layout {
        let sizes = Sizes {
            heads: self.heads,
            kv_heads: self.kv_heads,
            width: self.width,
            rank: self.rank,
            run,
        };
        Layout::new(sizes, PROCESSORS)
    }
}

impl Spread {
    const WHOLE: Self = Self { blocks: 0, wave: 1 };
    /// A block for each split.
    const FINEST: Self = Self {
        blocks: 1 << 20,
        wave: 1,
    };

    fn over_card(layout: &Layout) -> Self {
        Self {
            blocks: PROCESSORS * layout.resident(),
            wave: PROCESSORS,
        }
    }
}
