//! Sparse attention: an indexer scores all cached keys cheaply, and a token attends to the best of them.
//!
//! [`Entries`] and [`Indexer`] also serve windowed attention. Many scores are exactly zero, so
//! ties are common; the lowest position wins. Source: DeepSeek-V3.2 (2025), section 2.1.

mod visible;

use burn::tensor::{Tensor, s};
use half::f16;
use half::slice::HalfFloatSliceExt;
use izar_formats::model::config;

use crate::cpu::division::Part;
use crate::cpu::memory::zeros;
use crate::cpu::sparse::Key;
#[cfg(feature = "gpu")]
use crate::cuda;
use crate::host::largest;
use crate::{Backend, CacheFormat, Input, Latent, LayerNorm, Linear, Ops, Plan, TOKENS, values};
pub use visible::{Among, Visible};

/// A paged cache with one entry for every `ratio` tokens. An entry lies in the block of its
/// last token, because the earlier blocks may be shared.
#[derive(Debug)]
pub struct Entries {
    numbers: Numbers,
    pub width: usize,
    ratio: usize,
}

#[derive(Debug)]
enum Numbers {
    F16(Vec<f16>),
    F32(Vec<f32>),
    #[cfg(feature = "gpu")]
    Card(Box<cuda::Cache>),
}

/// The projections to an indexer's queries and to the weights of its heads.
#[derive(Debug)]
pub struct Indexer {
    pub shape: config::Indexer,
    pub query: Linear,
    pub weights: Linear,
}

/// Latent attention to chosen positions, with its cache.
#[derive(Debug)]
pub struct SparseLatent {
    pub shape: Latent,
    /// Without one, the layer uses the choice of an earlier layer.
    pub chooser: Option<Chooser>,
    pub latents: Entries,
}

/// An indexer that makes and caches its own keys.
#[derive(Debug)]
pub struct Chooser {
    pub indexer: Indexer,
    pub key: Linear,
    pub key_norm: LayerNorm,
    pub keys: Entries,
    /// How many of a head's first channels are rotated. For `neighbours` see [`Ops::rotate`].
    pub rotary: usize,
    pub neighbours: bool,
}

/// The positions that each row of a step attends to.
#[derive(Debug)]
pub enum Choice {
    Host(Vec<Vec<usize>>),
    #[cfg(feature = "gpu")]
    Card(cuda::Keys),
}

impl Numbers {
    fn new(ops: &Ops, format: CacheFormat, blocks: usize, block: usize, width: usize) -> Self {
        match &ops.backend {
            Backend::Reference | Backend::Cpu(_) => match format {
                CacheFormat::F16 => Self::F16(zeros(blocks * block * width)),
                CacheFormat::F32 => Self::F32(zeros(blocks * block * width)),
                CacheFormat::Bf16 => unreachable!("only cards have caches in bf16"),
            },
            #[cfg(feature = "gpu")]
            Backend::Card(card) => {
                Self::Card(cuda::Cache::new(card, format, blocks, block, width).into())
            }
        }
    }
}

impl Entries {
    pub fn new(ops: &Ops, format: CacheFormat, blocks: usize, ratio: usize, width: usize) -> Self {
        Self {
            numbers: Numbers::new(ops, format, blocks, TOKENS.div_ceil(ratio), width),
            width,
            ratio,
        }
    }

    /// Clears and copies blocks before a step.
    pub fn prepare(&mut self, cleared: &[u32], copied: &[(u32, u32)]) {
        let size = TOKENS.div_ceil(self.ratio) * self.width;
        match &mut self.numbers {
            Numbers::F16(numbers) => prepare(numbers, size, cleared, copied),
            Numbers::F32(numbers) => prepare(numbers, size, cleared, copied),
            #[cfg(feature = "gpu")]
            Numbers::Card(cache) => {
                cache.clear(cleared);
                cache.copy(copied);
            }
        }
    }

    /// Stores `rows`, `[places, width]`. A place is a sequence's blocks and the number of an entry.
    pub fn put(&mut self, places: &[(&[u32], usize)], rows: &[f32]) {
        let width = self.width;
        let slots: Vec<_> = places
            .iter()
            .map(|(blocks, entry)| Self::slot(self.ratio, blocks, *entry))
            .collect();
        let each = slots.iter().zip(rows.chunks_exact(width));
        match &mut self.numbers {
            Numbers::F16(numbers) => {
                each.for_each(|(slot, row)| {
                    numbers[slot * width..][..width].convert_from_f32_slice(row)
                });
            }
            Numbers::F32(numbers) => {
                each.for_each(|(slot, row)| numbers[slot * width..][..width].copy_from_slice(row));
            }
            #[cfg(feature = "gpu")]
            Numbers::Card(_) => unreachable!("a card writes its entries itself"),
        }
    }

    /// The numbers of entries that are on a card.
    #[cfg(feature = "gpu")]
    pub fn on_card(&self) -> &cuda::Cache {
        match &self.numbers {
            Numbers::Card(cache) => cache,
            _ => unreachable!("a model has caches of its own backend"),
        }
    }

    /// An entry of a sequence with these `blocks`. Not on a card.
    fn get(&self, blocks: &[u32], entry: usize) -> Key<'_> {
        // With a constant ratio there are no divisions, which take a third as long as scoring the entry.
        let slot = match self.ratio {
            1 => Self::slot(1, blocks, entry),
            2 => Self::slot(2, blocks, entry),
            4 => Self::slot(4, blocks, entry),
            ratio => Self::slot(ratio, blocks, entry),
        };
        match &self.numbers {
            Numbers::F16(numbers) => Key::F16(&numbers[slot * self.width..][..self.width]),
            Numbers::F32(numbers) => Key::F32(&numbers[slot * self.width..][..self.width]),
            #[cfg(feature = "gpu")]
            Numbers::Card(_) => unreachable!("a card reads its entries itself"),
        }
    }

    /// Where an entry of a sequence with these `blocks` lies.
    pub fn slot(ratio: usize, blocks: &[u32], entry: usize) -> usize {
        let last = (entry + 1) * ratio - 1;
        blocks[last / TOKENS] as usize * TOKENS.div_ceil(ratio) + last % TOKENS / ratio
    }

    /// The entries in each block if all have equally many, and otherwise 1.
    pub fn run(ratio: usize) -> usize {
        match TOKENS.is_multiple_of(ratio) {
            true => TOKENS / ratio,
            false => 1,
        }
    }
}

impl Indexer {
    pub fn bytes(&self) -> usize {
        self.query.bytes() + self.weights.bytes()
    }
}

impl SparseLatent {
    pub fn prepare(&mut self, cleared: &[u32], copied: &[(u32, u32)]) {
        if let Some(chooser) = &mut self.chooser {
            chooser.keys.prepare(cleared, copied);
        }
        self.latents.prepare(cleared, copied);
    }

    /// Like [`Ops::attend_latent`], for the positions that the indexer chooses. Its `inputs` are the
    /// layer's own, `[rows, hidden]`, and that of the query projection, `[rows, q_rank]`.
    pub fn attend(
        &mut self,
        ops: &Ops,
        inputs: [Input; 2],
        queries: Tensor<3>,
        new: Tensor<2>,
        plan: &Plan,
        choice: &mut Option<Choice>,
    ) -> Tensor<3> {
        if let Some(chooser) = &mut self.chooser {
            *choice = Some(chooser.choose(ops, inputs, plan));
        }
        match choice.as_ref().expect("the first layer has an indexer") {
            Choice::Host(chosen) => self.attend_chosen(ops, queries, new, chosen, plan),
            #[cfg(feature = "gpu")]
            Choice::Card(chosen) => {
                let latents = self.latents.on_card();
                latents.put(new, &plan.on_card().keys);
                latents.attend_latent(self.shape, queries, chosen)
            }
        }
    }

    fn attend_chosen(
        &mut self,
        ops: &Ops,
        queries: Tensor<3>,
        new: Tensor<2>,
        chosen: &[Vec<usize>],
        plan: &Plan,
    ) -> Tensor<3> {
        let (shape, places, queries) = (self.shape, places(plan), values(queries));
        self.latents.put(&places, &values(new));
        let rows = places
            .iter()
            .zip(chosen)
            .map(|((blocks, _), chosen)| Visible {
                window: &[],
                blocks,
                entries: Among::Listed(chosen),
            });
        let out = ops.attend_visible(
            shape,
            queries,
            None,
            Some(&self.latents),
            &Vec::from_iter(rows),
        );
        ops.tensor(out, [places.len(), shape.heads, shape.rank])
    }

    pub fn bytes(&self) -> usize {
        self.chooser
            .as_ref()
            .map_or(0, |chooser| chooser.indexer.bytes() + chooser.key.bytes())
    }
}

impl Chooser {
    /// Stores the index keys, and returns the positions that each row attends to.
    fn choose(&mut self, ops: &Ops, inputs: [Input; 2], plan: &Plan) -> Choice {
        match &ops.backend {
            Backend::Reference | Backend::Cpu(_) => self.choose_on_host(ops, inputs, plan),
            #[cfg(feature = "gpu")]
            Backend::Card(_) => self.choose_on_card(ops, inputs, plan),
        }
    }

    #[cfg(feature = "gpu")]
    fn choose_on_card(&self, ops: &Ops, [x, low_rank]: [Input; 2], plan: &Plan) -> Choice {
        let config::Indexer { heads, dim, top_k } = self.indexer.shape;
        let (rows, all) = (x.rows.dims()[0], &plan.on_card().keys);
        // The card's rotation leaves the channels beyond the plan's pairs alone.
        let rotated =
            |x: Tensor<2>, heads| ops.rotate(x.reshape([rows, heads, dim]), plan, self.neighbours);
        let keys = self.keys.on_card();
        let key = ops.layer_norm(self.key.forward(x.clone()), &self.key_norm);
        keys.put(rotated(key, 1).reshape([rows, dim]), all);
        let asking = rotated(self.indexer.query.forward(low_rank), heads);
        let scores = keys.index_scores(asking, self.indexer.weights.forward(x), all);
        Choice::Card(keys.card().choose(scores, all, top_k))
    }

    fn choose_on_host(&mut self, ops: &Ops, [x, low_rank]: [Input; 2], plan: &Plan) -> Choice {
        let config::Indexer { heads, dim, top_k } = self.indexer.shape;
        let _part = Part::Indexer.enter();
        let (places, rotary) = (places(plan), self.rotary);
        // Unlike the attention itself, the indexer rotates its first channels.
        let rotated = |x: Tensor<2>, heads: usize| {
            let x = x.reshape([places.len(), heads, dim]);
            let first = ops.rotate(
                x.clone().slice(s![.., .., 0..rotary]),
                plan,
                self.neighbours,
            );
            values(x.slice_assign(s![.., .., 0..rotary], first))
        };
        let keys = rotated(
            ops.layer_norm(self.key.forward(x.clone()), &self.key_norm),
            1,
        );
        self.keys.put(&places, &keys);

        let queries = rotated(self.indexer.query.forward(low_rank), heads);
        let weights = values(self.indexer.weights.forward(x));
        // A row that keeps all of its positions needs no scores.
        let rows = places.iter().map(|&(blocks, position)| {
            (
                blocks,
                Among::First(if position < top_k { 0 } else { position + 1 }),
            )
        });
        let choose = |row: usize, scores: &[f32]| match scores {
            [] => (0..=places[row].1).collect(),
            _ => largest(scores, top_k),
        };
        let chosen = ops.score_entries(
            &self.keys,
            &queries,
            &weights,
            &Vec::from_iter(rows),
            choose,
        );
        Choice::Host(chosen)
    }
}

/// The blocks and the position of each row.
fn places(plan: &Plan) -> Vec<(&[u32], usize)> {
    plan.spans()
        .iter()
        .flat_map(|span| {
            span.positions()
                .map(|position| (&span.blocks[..], position))
        })
        .collect()
}

fn prepare<T: Copy + Default>(
    numbers: &mut [T],
    size: usize,
    cleared: &[u32],
    copied: &[(u32, u32)],
) {
    let of = |block: &u32| *block as usize * size..(*block as usize + 1) * size;
    cleared
        .iter()
        .for_each(|block| numbers[of(block)].fill(T::default()));
    copied
        .iter()
        .for_each(|(from, to)| numbers.copy_within(of(from), of(to).start));
}
