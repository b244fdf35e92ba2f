//! The paged cache of a layer, and the kernels that write to it.
//!
//! A *slot* holds all that a layer keeps of one token: `[kv_heads, 2, dim]` for keys and values, or
//! one latent vector. Kernels find slots through [`Keys`], so their launches never depend on the
//! lengths of the sequences.

use burn::tensor::{Bytes, DType, Tensor};
use cubecl::prelude::*;

use super::card::{Buffer, Card, NONE, PLANES, element, grid};
use super::rows::{angle, norm_scale};
use super::step::Plan;
use crate::{CacheFormat, Grouped, HeadNorms, Latent, LatentParts, TOKENS, ledger};

/// `[blocks, slots in a block, width]`.
#[derive(Debug)]
pub struct Cache {
    pub(super) card: Card,
    pub(super) buffer: Buffer,
    pub(super) dtype: DType,
    pub(super) width: usize,
    block: usize,
    /// The weights of the query norm, then those of the key norm; copied at their first use. An encoder's
    /// layers share one cache, so there may be several.
    norms: Vec<(HeadNorms, Buffer)>,
}

/// The slots that each row of a step attends to. The last one is the row's own.
#[derive(Debug, Clone)]
pub struct Keys {
    /// For each row, its number of keys and where its list begins; then the lists. A row that only
    /// fills a bucket has no keys.
    pub(super) table: Buffer,
    pub(super) rows: usize,
    /// Neighbouring slots that one item of a list stands for: those of a block, or 1.
    pub(super) run: usize,
    /// No row has more keys.
    pub(super) most: usize,
}

impl Keys {
    /// Lists the slots of each row one by one.
    pub fn listed(card: &Card, lists: &[Vec<u32>]) -> Self {
        let mut table = Vec::new();
        let mut start = 2 * lists.len();
        for list in lists {
            table.extend([list.len() as u32, start as u32]);
            start += list.len();
        }
        table.extend(lists.iter().flatten());
        let buffer = card.growing(table.len());
        card.client.write(&buffer.handle, Bytes::from_elems(table));
        Self {
            table: buffer,
            rows: lists.len(),
            run: 1,
            most: lists.iter().map(Vec::len).max().unwrap_or(0),
        }
    }

    /// One row with the first `count` slots of a cache, in blocks of `run`.
    pub fn first(card: &Card, count: usize, run: usize) -> Self {
        let blocks = 0..count.div_ceil(run) as u32;
        let table = [count as u32, 2].into_iter().chain(blocks);
        Self {
            table: card.words(table.collect()),
            rows: 1,
            run,
            most: count,
        }
    }

    /// Waits for the list of the first row, and returns it.
    pub fn read_list(&self, card: &Card) -> Vec<u32> {
        let table = card.read(&self.table);
        table[table[1] as usize..][..(table[0] as usize).div_ceil(self.run)].to_vec()
    }

    /// Counts that a kernel reads this many bytes of each key.
    pub(super) fn count(&self, bytes: usize) {
        match self.run {
            1 => ledger::moved(self.rows * self.most * bytes, 0),
            run => ledger::count(|total| total.position_bytes += (bytes * run / TOKENS) as u64),
        }
    }
}

impl Cache {
    /// Allocates `blocks` blocks of `block` slots. No kernel reads a slot before it is written.
    pub fn new(
        card: &Card,
        format: CacheFormat,
        blocks: usize,
        block: usize,
        width: usize,
    ) -> Self {
        let dtype = match format {
            CacheFormat::F16 => DType::F16,
            CacheFormat::Bf16 => DType::BF16,
            CacheFormat::F32 => DType::F32,
        };
        // Blocks are moved as words.
        let block = (block * width * dtype.size()).div_ceil(4);
        Self {
            card: card.clone(),
            buffer: card.lasting(4 * blocks * block),
            dtype,
            width,
            block,
            norms: Vec::new(),
        }
    }

    /// Treats the rows of a tensor as slots.
    pub fn of(card: &Card, rows: Tensor<2>) -> Self {
        let width = rows.dims()[1];
        Self {
            card: card.clone(),
            buffer: Buffer::of(rows),
            dtype: DType::F32,
            width,
            block: width,
            norms: Vec::new(),
        }
    }

    pub fn card(&self) -> &Card {
        &self.card
    }

    /// Resets blocks to zero.
    pub fn clear(&mut self, blocks: &[u32]) {
        self.move_blocks(blocks.iter().flat_map(|to| [NONE, *to]).collect());
    }

    /// Copies whole blocks, given as `(from, to)`, one after the other.
    pub fn copy(&mut self, blocks: &[(u32, u32)]) {
        self.move_blocks(blocks.iter().flat_map(|(from, to)| [*from, *to]).collect());
    }

    /// Stores `new`, `[rows, width]`, in the last slot of each row.
    pub fn put(&self, new: Tensor<2>, keys: &Keys) {
        let (card, new) = (&self.card, Buffer::of(new));
        ledger::moved(new.bytes, new.bytes / 4 * self.dtype.size());
        put::launch(
            &card.client,
            grid(keys.rows, 1, 1),
            card.cube(),
            new.arg(),
            keys.table.arg(),
            self.arg(),
            self.width,
            keys.run,
            element(self.dtype),
        );
    }

    /// Normalizes and rotates the heads of `qkv`, stores keys and values, and returns the queries.
    pub(super) fn put_grouped(
        &mut self,
        shape: Grouped,
        norms: Option<&HeadNorms>,
        qkv: Tensor<2>,
        plan: &Plan,
    ) -> Buffer {
        let gains = norms.map(|norms| self.gains(norms));
        let (card, rows, qkv) = (&self.card, plan.keys.rows, Buffer::of(qkv));
        let queries = card.empty(rows * shape.heads * shape.dim);
        ledger::moved(
            qkv.bytes,
            queries.bytes + rows * self.width * self.dtype.size(),
        );
        split_heads::launch(
            &card.client,
            grid((shape.heads + 2 * shape.kv_heads).div_ceil(PLANES), rows, 1),
            card.cube(),
            qkv.arg(),
            gains.as_ref().map(Buffer::arg).into(),
            plan.rotation.arg(),
            plan.keys.table.arg(),
            queries.arg(),
            self.arg(),
            shape.heads,
            shape.kv_heads,
            shape.dim,
            plan.pairs,
            norms.map_or(0.0, |norms| norms.epsilon),
            plan.keys.run,
            card.lanes,
            element(self.dtype),
        );
        queries
    }

    pub(super) fn arg(&self) -> BufferArg {
        self.buffer.arg_of(self.dtype.size())
    }

    fn gains(&mut self, norms: &HeadNorms) -> Buffer {
        let known = self
            .norms
            .iter()
            .find(|(known, _)| std::sync::Arc::ptr_eq(&known.q, &norms.q));
        known.map(|(_, gains)| gains.clone()).unwrap_or_else(|| {
            let gains = self
                .card
                .upload(f32::as_bytes(&[&norms.q[..], &norms.k[..]].concat()));
            self.norms.push((norms.clone(), gains.clone()));
            gains
        })
    }

    fn move_blocks(&mut self, moves: Vec<u32>) {
        if moves.is_empty() {
            return;
        }
        let card = &self.card;
        ledger::moved(0, 2 * moves.len() * self.block);
        // If there is no memory for the list, this copy counts as refused. After `Card::words`, CubeCL would skip
        // the kernel in silence.
        let list = card.empty(moves.len());
        card.client.write(&list.handle, Bytes::from_elems(moves));
        move_blocks::launch(
            &card.client,
            grid(self.block.div_ceil(card.cube().x as usize), 1, 1),
            card.cube(),
            list.arg(),
            self.buffer.arg(),
            self.block,
        );
    }
}

impl Card {
    /// See [`crate::Ops::join_latent`].
    pub fn join_latent(
        &self,
        shape: Latent,
        parts: LatentParts<'_>,
        plan: &Plan,
    ) -> (Tensor<3>, Tensor<2>) {
        let [rows, heads, query_width] = parts.queries.dims();
        let (queries, new) = (
            self.empty(rows * heads * shape.width),
            self.empty(rows * shape.width),
        );
        ledger::moved(queries.bytes + new.bytes, queries.bytes + new.bytes);
        join_latent::launch(
            &self.client,
            grid(rows, heads + 1, 1),
            self.cube(),
            Buffer::of(parts.absorbed).arg(),
            Buffer::of(parts.queries).arg(),
            Buffer::of(parts.kv).arg(),
            Buffer::of(parts.norm.clone()).arg(),
            plan.rotation.arg(),
            queries.arg(),
            new.arg(),
            query_width,
            shape.rank,
            plan.pairs,
            parts.epsilon,
            parts.neighbours,
            self.lanes,
        );
        (
            self.wrap(queries, [rows, heads, shape.width]),
            self.wrap(new, [rows, shape.width]),
        )
    }
}

/// The number of keys of a row.
#[cube]
pub fn key_count(table: &[u32], row: usize) -> usize {
    table[2 * row] as usize
}

/// The slot of one of a row's keys.
#[cube]
pub fn slot(table: &[u32], row: usize, key: usize, #[comptime] run: usize) -> usize {
    table[table[2 * row + 1] as usize + key / run] as usize * run + key % run
}

#[cube(launch)]
fn put<C: Float>(
    new: &[f32],
    table: &[u32],
    cache: &mut [C],
    width: usize,
    #[comptime] run: usize,
    #[define(C)] _type: ElemType,
) {
    let row = CUBE_POS_X as usize;
    let count = key_count(table, row);
    if count > 0 {
        let start = slot(table, row, count - 1, run) * width;
        for column in range_stepped(UNIT_POS as usize, width, CUBE_DIM as usize) {
            cache[start + column] = C::cast_from(new[row * width + column]);
        }
    }
}

/// A plane takes one head of the queries, keys or values.
#[cube(launch)]
fn split_heads<C: Float>(
    qkv: &[f32],
    norms: ComptimeOption<&[f32]>,
    rotation: &[f32],
    table: &[u32],
    queries: &mut [f32],
    cache: &mut [C],
    heads: usize,
    kv_heads: usize,
    dim: usize,
    pairs: usize,
    epsilon: f32,
    #[comptime] run: usize,
    #[comptime] lanes: usize,
    #[define(C)] _type: ElemType,
) {
    let row = CUBE_POS_Y as usize;
    let head = ABSOLUTE_POS_X as usize / lanes;
    let count = key_count(table, row);
    if head >= heads + 2 * kv_heads || count == 0 {
        terminate!();
    }
    let start = (row * (heads + 2 * kv_heads) + head) * dim;
    let mut scale = 1.0f32;
    if comptime!(norms.is_some()) {
        scale = norm_scale(qkv, start, dim, 0.0f32, epsilon, lanes);
    }
    for channel in range_stepped(UNIT_POS as usize % lanes, dim, lanes) {
        let mut value = qkv[start + channel];
        if head < heads + kv_heads {
            let (partner, cos, sin) = angle(rotation, row, channel, pairs, false);
            let mut other = qkv[start + partner];
            #[comptime]
            if let ComptimeOption::Some(norms) = norms {
                let first = select(head < heads, 0, dim);
                value *= scale * norms[first + channel];
                other *= scale * norms[first + partner];
            }
            if channel < 2 * pairs {
                value = fma(value, cos, other * sin);
            }
        }
        if head < heads {
            queries[(row * heads + head) * dim + channel] = value;
        } else {
            let own = slot(table, row, count - 1, run) * kv_heads + (head - heads) % kv_heads;
            cache[(2 * own + (head - heads) / kv_heads) * dim + channel] = C::cast_from(value);
        }
    }
}

/// A cube takes one head of the queries; one more takes the new key.
#[cube(launch)]
fn join_latent(
    absorbed: &[f32],
    q: &[f32],
    kv: &[f32],
    gain: &[f32],
    rotation: &[f32],
    queries: &mut [f32],
    new: &mut [f32],
    query_width: usize,
    rank: usize,
    pairs: usize,
    epsilon: f32,
    #[comptime] neighbours: bool,
    #[comptime] lanes: usize,
) {
    let row = CUBE_POS_X as usize;
    let heads = CUBE_COUNT_Y as usize - 1;
    let width = rank + 2 * pairs;
    if CUBE_POS_Y as usize == heads {
        let start = row * width;
        let scale = norm_scale(kv, start, rank, 0.0f32, epsilon, lanes);
        for column in range_stepped(UNIT_POS as usize, rank, CUBE_DIM as usize) {
            new[start + column] = kv[start + column] * scale * gain[column];
        }
        rotate_into(
            kv,
            start + rank,
            new,
            start + rank,
            rotation,
            pairs,
            neighbours,
        );
    } else {
        let head = row * heads + CUBE_POS_Y as usize;
        for column in range_stepped(UNIT_POS as usize, rank, CUBE_DIM as usize) {
            queries[head * width + column] = absorbed[head * rank + column];
        }
        let from = (head + 1) * query_width - 2 * pairs;
        rotate_into(
            q,
            from,
            queries,
            head * width + rank,
            rotation,
            pairs,
            neighbours,
        );
    }
}

#[cube]
fn rotate_into(
    x: &[f32],
    from: usize,
    out: &mut [f32],
    to: usize,
    rotation: &[f32],
    pairs: usize,
    #[comptime] neighbours: bool,
) {
    for channel in range_stepped(UNIT_POS as usize, 2 * pairs, CUBE_DIM as usize) {
        let (partner, cos, sin) = angle(rotation, CUBE_POS_X as usize, channel, pairs, neighbours);
        out[to + channel] = fma(x[from + channel], cos, x[from + partner] * sin);
    }
}

/// A thread takes the same word of every block, so the moves keep their order.
#[cube(launch)]
fn move_blocks(moves: &[u32], cache: &mut [u32], block: usize) {
    if ABSOLUTE_POS < block {
        for index in 0..moves.len() / 2 {
            let mut word = 0u32;
            if moves[2 * index] != NONE {
                word = cache[moves[2 * index] as usize * block + ABSOLUTE_POS];
            }
            cache[moves[2 * index + 1] as usize * block + ABSOLUTE_POS] = word;
        }
    }
}
