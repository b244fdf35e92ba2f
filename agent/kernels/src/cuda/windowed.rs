//! What windowed attention needs around its products: the norms and rotations of heads, and the
//! compression of tokens into entries.

use burn::tensor::Tensor;
use cubecl::prelude::*;
use izar_formats::model::config::Compression;

use super::cache::{Cache, Keys, key_count, slot};
use super::card::{Buffer, Card, LOWEST, PLANES, grid};
use super::nvidia::converge;
use super::rows::norm_scale;
use crate::ledger;

/// What [`Card::turn`] does to each head.
#[derive(Debug, Clone, Copy)]
pub enum Turn<'a> {
    Forth,
    Back,
    /// Normalizes it with this epsilon and perhaps a weight, `[dim]`, then turns it forth.
    Normed(f32, Option<&'a Tensor<1>>),
}

impl Card {
    /// Like [`crate::host::Angles::rotate`], in place. `x` is `[rows, heads * dim]`, and `angles` is
    /// `[rows, pairs]` of cosine and sine.
    pub fn turn(&self, x: &mut Tensor<2>, dim: usize, angles: &Tensor<2>, turn: Turn<'_>) {
        let [rows, rotated] = angles.dims();
        let heads = x.dims()[1] / dim;
        let (sign, epsilon, gain) = match turn {
            Turn::Forth => (1.0, None, None),
            Turn::Back => (-1.0, None, None),
            Turn::Normed(epsilon, gain) => (1.0, Some(epsilon), gain),
        };
        let bytes = 4 * rows * heads * epsilon.map_or(rotated, |_| dim);
        ledger::moved(bytes, bytes);
        turn_heads::launch(
            &self.client,
            grid(heads.div_ceil(PLANES), rows, 1),
            self.cube(),
            Buffer::of(angles.clone()).arg(),
            gain.map(|gain| Buffer::of(gain.clone()).arg()).into(),
            self.in_place(x).arg(),
            heads,
            dim,
            rotated,
            sign,
            epsilon.unwrap_or(0.0),
            epsilon.is_some(),
            self.lanes,
        );
    }
}

impl Cache {
    /// [`crate::host::entries::average`] over the `tokens` of each row, in a cache of f32. They begin
    /// with a group; a row that does not end one gets zeros. `bias`, `[ratio, groups, dim]`, is added to
    /// the gates. Returns `[rows, dim]`.
    pub fn compress(
        &self,
        tokens: &Keys,
        shape: Compression,
        bias: Option<&Tensor<1>>,
    ) -> Tensor<2> {
        let (card, dim) = (&self.card, self.width / 2 / shape.groups());
        let out = card.empty(tokens.rows * dim);
        ledger::moved(4 * tokens.rows * self.width, out.bytes);
        compress::launch(
            &card.client,
            card.grid_over([tokens.rows, dim]),
            card.cube(),
            self.arg(),
            tokens.table.arg(),
            bias.map(|bias| Buffer::of(bias.clone()).arg()).into(),
            out.arg(),
            dim,
            self.width / 2,
            shape.ratio,
            tokens.run,
        );
        card.wrap(out, [tokens.rows, dim])
    }
}

/// A plane takes one head. The two threads of a pair exchange their channels and their angle.
#[cube(launch)]
fn turn_heads(
    angles: &[f32],
    gain: ComptimeOption<&[f32]>,
    x: &mut [f32],
    heads: usize,
    dim: usize,
    rotated: usize,
    sign: f32,
    epsilon: f32,
    #[comptime] is_normed: bool,
    #[comptime] lanes: usize,
) {
    let (row, head) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize / lanes);
    if head >= heads {
        terminate!();
    }
    let lane = UNIT_POS as usize % lanes;
    let start = (row * heads + head) * dim;
    let mut scale = 1.0f32;
    if is_normed {
        scale = norm_scale(&*x, start, dim, 0.0f32, epsilon, lanes);
        for channel in range_stepped(lane, dim - rotated, lanes) {
            x[start + channel] *= factor(gain, channel, scale);
        }
    }
    for begin in range_stepped(0usize, rotated, lanes) {
        let own = (begin + lane).min(rotated - 1);
        let channel = dim - rotated + own;
        let value = x[start + channel] * factor(gain, channel, scale);
        let angle = angles[row * rotated + own];
        converge();
        let other = plane_shuffle(value, (lane ^ 1) as u32);
        let cos = plane_shuffle(angle, (lane / 2 * 2) as u32);
        let sin = plane_shuffle(angle, (lane | 1) as u32) * select(lane % 2 == 1, sign, -sign);
        if begin + lane < rotated {
            x[start + channel] = fma(value, cos, other * sin);
        }
    }
}

#[cube]
fn factor(gain: ComptimeOption<&[f32]>, channel: usize, scale: f32) -> f32 {
    let mut product = scale;
    #[comptime]
    if let ComptimeOption::Some(gain) = gain {
        product *= gain[channel];
    }
    product
}

/// A thread takes one channel, with an online softmax. A token has `width` values, then their gates.
#[cube(launch)]
fn compress(
    tokens: &[f32],
    table: &[u32],
    bias: ComptimeOption<&[f32]>,
    out: &mut [f32],
    dim: usize,
    width: usize,
    ratio: usize,
    #[comptime] run: usize,
) {
    let (row, channel) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    if channel >= dim {
        terminate!();
    }
    let listed = key_count(table, row);
    let count = select(listed.is_multiple_of(ratio), listed, 0);
    let mut largest = LOWEST.runtime();
    let mut total = 0.0f32;
    let mut sum = 0.0f32;
    for token in 0..count {
        let column = select(token + ratio < count, 0, width - dim) + channel;
        let at = slot(table, row, token, run) * 2 * width + column;
        let mut gate = tokens[at + width];
        #[comptime]
        if let ComptimeOption::Some(bias) = bias {
            gate += bias[token % ratio * width + column];
        }
        let old = (largest - largest.max(gate)).exp();
        largest = largest.max(gate);
        let weight = (gate - largest).exp();
        total = fma(total, old, weight);
        sum = fma(tokens[at], weight, sum * old);
    }
    out[row * dim + channel] = select(count > 0, sum / total, 0.0);
}
