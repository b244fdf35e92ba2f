//! A mixture of experts, without a word to the host: the card chooses each row's experts, sorts
//! these *picks* by expert, and multiplies all of them in one launch for each projection.
//!
//! The rules are those of `izar_models::experts`, against which the kernels are tested.

use burn::tensor::Tensor;
use cubecl::prelude::*;
use izar_formats::model::config::{self, Scoring};

use super::card::{Buffer, Card, LOWEST, NONE, grid};
use super::linear::{Epilogue, Rows};
use super::matrix::Matrix;
use super::nvidia::{claim_registers, converge};
use super::product_check::Usage;
use super::rows::WIDE;
use crate::{Input, ledger};

/// Threads that share the experts of a layer among them.
const THREADS: u32 = 256;

/// The routed experts of a layer that one card has.
#[derive(Debug)]
pub struct Experts {
    card: Card,
    rule: Rule,
    scale: f32,
    bias: Option<Buffer>,
    table: Option<Buffer>,
    /// The gate and up projections, and the down projections, from the expert `first` on.
    stacks: Option<[Matrix; 2]>,
    first: usize,
    limit: Option<f32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Rule {
    count: usize,
    per_token: usize,
    scoring: Scoring,
    groups: usize,
    groups_kept: usize,
    normalized: bool,
    has_image_bias: bool,
}

impl Experts {
    /// `bias` and `table` are as in [`crate::experts::Router`].
    pub fn new(
        card: &Card,
        rule: &config::Experts,
        (bias, table): (Option<&[f32]>, Option<&[u32]>),
        stacks: Option<[Matrix; 2]>,
        first: usize,
        limit: Option<f32>,
    ) -> Self {
        Self {
            card: card.clone(),
            rule: Rule {
                count: rule.count,
                per_token: rule.per_token,
                scoring: rule.scoring,
                groups: rule.groups,
                groups_kept: rule.groups_kept,
                normalized: rule.normalized,
                has_image_bias: bias.is_some_and(|bias| bias.len() > rule.count),
            },
            scale: rule.scale,
            bias: bias.map(|bias| card.upload(f32::as_bytes(bias))),
            table: table.map(|table| card.upload(u32::as_bytes(table))),
            stacks,
            first,
            limit,
        }
    }

    /// Adds the weighted sum of each row's experts to `residual`. Both it and `x` are `[rows,
    /// hidden]`; `logits` is `[rows, experts]`. Only a layer with a table or two biases needs the `tokens`.
    pub fn forward_onto(
        &self,
        x: Input,
        logits: Tensor<2>,
        tokens: Option<&Buffer>,
        residual: Tensor<2>,
    ) -> Tensor<2> {
        #[cfg(feature = "cuda-tests")]
        let logits = super::choices::settle(&self.card, crate::choices::Chooser::Router, logits);
        let Some([gate_up, down]) = &self.stacks else {
            return residual;
        };
        let (card, [rows, hidden]) = (&self.card, residual.dims());
        let (picks, weights) = self.route(logits, tokens);
        let mut tables = std::collections::HashMap::new();
        let mut multiply = |stack: &Matrix, x: Input, epilogue| {
            let x = stack.reordered(x, Some((&picks, self.first)));
            let repeats = rows * self.rule.per_token / x.rows.dims()[0];
            let each = (rows * self.rule.per_token).div_ceil(self.rule.count);
            let kernel = stack.kernel(each, true, Usage::of(&x, &epilogue));
            let size = kernel.tile;
            let table = tables
                .entry(size)
                .or_insert_with(|| self.sort(&picks, stack.count, size));
            stack.launch(
                kernel,
                x,
                Rows::Tiles {
                    table,
                    size,
                    repeats,
                    load: (rows * self.rule.per_token) as f32 / self.rule.count as f32,
                },
                epilogue,
            )
        };
        let inner = multiply(gate_up, x, Epilogue::Gate(self.limit));
        let results = Buffer::of(multiply(down, inner.into(), Epilogue::None));
        let out = card.empty(rows * hidden);
        ledger::moved(results.bytes + out.bytes, out.bytes);
        combine::launch(
            &card.client,
            grid(hidden.div_ceil(card.cube().x as usize), rows, 1),
            card.cube(),
            results.arg(),
            picks.arg(),
            weights.arg(),
            Buffer::of(residual).arg(),
            out.arg(),
            hidden,
            self.rule.per_token,
            self.first,
            down.count,
        );
        card.wrap(out, [rows, hidden])
    }

    pub fn bytes(&self) -> usize {
        self.stacks.iter().flatten().map(Matrix::bytes).sum()
    }

    /// Returns the experts of each row in ascending order, and their weights: `[rows, per_token]`.
    fn route(&self, logits: Tensor<2>, tokens: Option<&Buffer>) -> (Buffer, Buffer) {
        let (card, rows, logits) = (&self.card, logits.dims()[0], Buffer::of(logits));
        let [picks, weights] = [(); 2].map(|()| card.empty(rows * self.rule.per_token));
        let tokens = tokens.filter(|_| self.table.is_some() || self.rule.has_image_bias);
        ledger::moved(logits.bytes, 2 * picks.bytes);
        route::launch(
            &card.client,
            grid(rows, 1, 1),
            CubeDim::new_1d(THREADS),
            logits.arg(),
            self.bias.as_ref().map(Buffer::arg).into(),
            self.table.as_ref().map(Buffer::arg).into(),
            tokens.map(Buffer::arg).into(),
            picks.arg(),
            weights.arg(),
            self.scale,
            self.rule,
        );
        (picks, weights)
    }

    /// Returns the table for [`Rows::Tiles`]. It has room for the most tiles that can occur.
    fn sort(&self, picks: &Buffer, experts: usize, size: usize) -> Buffer {
        let (card, count) = (&self.card, picks.bytes / 4);
        let table = card.empty(count.min(count / size + experts) * (1 + size));
        ledger::moved(picks.bytes, table.bytes);
        sort::launch(
            &card.client,
            grid(1, 1, 1),
            CubeDim::new_1d((WIDE * card.lanes) as u32),
            picks.arg(),
            table.arg(),
            self.first,
            size,
            experts,
            card.lanes,
        );
        table
    }
}

/// A cube takes a row. An expert is chosen if fewer than `per_token` others beat it.
#[cube(launch)]
fn route(
    logits: &[f32],
    bias: ComptimeOption<&[f32]>,
    table: ComptimeOption<&[u32]>,
    tokens: ComptimeOption<&[u32]>,
    picks: &mut [u32],
    weights: &mut [f32],
    scale: f32,
    #[comptime] rule: Rule,
) {
    // NVRTC reads shared memory four numbers at a time, even past the end of an array.
    let mut scores = Shared::<[f32]>::new_slice(comptime!(rule.count.next_multiple_of(4)));
    let mut ranks = Shared::<[f32]>::new_slice(comptime!(rule.count.next_multiple_of(4)));
    let mut times = Shared::<[u32]>::new_slice(comptime!(rule.count.next_multiple_of(4)));
    let (row, own, step) = (CUBE_POS_X as usize, UNIT_POS as usize, CUBE_DIM as usize);

    for expert in range_stepped(own, rule.count, step) {
        scores[expert] = score(logits, row * rule.count, expert, rule);
        let mut rank = scores[expert];
        #[comptime]
        if let ComptimeOption::Some(bias) = bias {
            if comptime!(rule.has_image_bias) {
                // The highest bit marks a placeholder.
                let kind = (tokens.unwrap()[row] >> 31u32) as usize;
                rank += bias[kind * rule.count + expert];
            } else {
                rank += bias[expert];
            }
        }
        ranks[expert] = select(rank > LOWEST, rank, LOWEST);
    }
    sync_cube();
    if comptime!(rule.groups > 1) {
        keep_groups(&mut ranks, rule);
    }
    for expert in range_stepped(own, rule.count, step) {
        times[expert] = u32::cast_from(beaten(&ranks, expert, rule.count) < rule.per_token);
        #[comptime]
        if let ComptimeOption::Some(table) = table {
            // A table may name an expert twice.
            let start = tokens.unwrap()[row] as usize * rule.per_token;
            times[expert] = 0;
            for pick in 0..rule.per_token {
                times[expert] += u32::cast_from(table[start + pick] as usize == expert);
            }
        }
    }
    sync_cube();

    for expert in range_stepped(own, rule.count, step) {
        if times[expert] > 0 {
            let mut total = 0.0f32;
            let mut place = row * rule.per_token;
            for other in 0..rule.count {
                total += select(times[other] > 0, times[other] as f32 * scores[other], 0.0);
                place += select(other < expert, times[other] as usize, 0);
            }
            let factor = if rule.normalized {
                scale / (total + 1e-20)
            } else {
                scale
            };
            for pick in place..place + times[expert] as usize {
                picks[pick] = expert as u32;
                weights[pick] = scores[expert] * factor;
            }
        }
    }
}

#[cube]
fn score(logits: &[f32], start: usize, expert: usize, #[comptime] rule: Rule) -> f32 {
    let logit = logits[start + expert];
    if comptime!(rule.scoring == Scoring::Softmax) {
        let mut total = 0.0f32;
        for other in 0..rule.count {
            total += (logits[start + other] - logit).exp();
        }
        1.0 / total
    } else if comptime!(rule.scoring == Scoring::Sigmoid) {
        1.0 / (1.0 + (-logit).exp())
    } else {
        // WGSL has no logarithm of 1 + x, which a small x needs.
        let small = (-logit.abs()).exp();
        let series = small * (1.0 - small * (0.5 - small / 3.0));
        (logit.max(0.0) + select(small < 0.01, series, (1.0 + small).ln())).sqrt()
    }
}

/// Excludes the experts outside of the best groups.
#[cube]
fn keep_groups(ranks: &mut [f32], #[comptime] rule: Rule) {
    let mut groups = Shared::<[f32]>::new_slice(comptime!(rule.groups.next_multiple_of(4)));
    let size = comptime!(rule.count / rule.groups);
    for group in range_stepped(UNIT_POS as usize, rule.groups, CUBE_DIM as usize) {
        let mut best = LOWEST.runtime();
        let mut second = LOWEST.runtime();
        for expert in group * size..(group + 1) * size {
            second = second.max(best.min(ranks[expert]));
            best = best.max(ranks[expert]);
        }
        if comptime!(rule.scoring != Scoring::Softmax && size > 1) {
            best += second;
        }
        groups[group] = best;
    }
    sync_cube();
    for expert in range_stepped(UNIT_POS as usize, rule.count, CUBE_DIM as usize) {
        if beaten(&groups, expert / size, rule.groups) >= rule.groups_kept {
            ranks[expert] = LOWEST;
        }
    }
    sync_cube();
}

/// How many values are larger than the one at `own`, or equal and earlier.
#[cube]
fn beaten(values: &[f32], own: usize, #[comptime] count: usize) -> usize {
    let mut better = 0usize;
    for other in 0..count {
        let is_better =
            values[other] > values[own] || (values[other] == values[own] && other < own);
        better += usize::cast_from(is_better);
    }
    better
}

/// A plane takes an expert: it counts its tiles, then fills them.
#[cube(launch)]
fn sort(
    picks: &[u32],
    table: &mut [u32],
    first: usize,
    size: usize,
    #[comptime] experts: usize,
    #[comptime] lanes: usize,
) {
    claim_registers();
    let mut tiles = Shared::<[u32]>::new_slice(comptime!(experts.next_multiple_of(4)));
    let (plane, lane) = (UNIT_POS as usize / lanes, UNIT_POS as usize % lanes);
    for word in range_stepped(UNIT_POS as usize, table.len(), CUBE_DIM as usize) {
        table[word] = NONE;
    }
    for expert in range_stepped(plane, experts, WIDE) {
        let mut count = 0u32;
        for pick in range_stepped(lane, picks.len(), lanes) {
            count += u32::cast_from(picks[pick] as usize == first + expert);
        }
        converge();
        tiles[expert] = plane_sum(count).div_ceil(size as u32);
    }
    sync_storage();
    sync_cube();
    for expert in range_stepped(plane, experts, WIDE) {
        let mut before = 0u32;
        for earlier in range_stepped(lane, expert, lanes) {
            before += tiles[earlier];
        }
        let mut count = 0u32;
        for pick in range_stepped(lane, picks.len(), lanes) {
            count += u32::cast_from(picks[pick] as usize == first + expert);
        }
        converge();
        let mut place = plane_sum(before) as usize * size + plane_exclusive_sum(count) as usize;
        for pick in range_stepped(lane, picks.len(), lanes) {
            if picks[pick] as usize == first + expert {
                table[place / size * (1 + size)] = expert as u32;
                table[place / size * (1 + size) + 1 + place % size] = pick as u32;
                place += 1;
            }
        }
    }
}

/// Adds the results of a row's picks in the order of their experts, if this card has them.
#[cube(launch)]
fn combine(
    results: &[f32],
    picks: &[u32],
    weights: &[f32],
    residual: &[f32],
    out: &mut [f32],
    hidden: usize,
    per_token: usize,
    first: usize,
    experts: usize,
) {
    let (row, column) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    if column < hidden {
        let mut sum = 0.0f32;
        for pick in row * per_token..(row + 1) * per_token {
            let expert = picks[pick] as usize;
            if expert >= first && expert < first + experts {
                sum = fma(weights[pick], results[pick * hidden + column], sum);
            }
        }
        out[row * hidden + column] = sum + residual[row * hidden + column];
    }
}
