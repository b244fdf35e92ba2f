//! The compressors and the attention of a layer on a card. `v4::compressor` and `v4::attention` explain
//! them.

use burn::tensor::Tensor;
use izar_kernels::cuda::{Cache, Card, Keys, Turn};
use izar_kernels::sparse::Entries;
use izar_kernels::{CacheFormat, Heads, Input};
use izar_sizing::Lookback;

use super::Pass;
use super::pages::Pages;
use super::plan::Plan;
use crate::v4::Layer;
use crate::v4::attention::Attention;
use crate::v4::compressor::{Compressed, Compressor, Index, KeyMaker};
use crate::v4::vector::Vector;

/// What only a card keeps for a layer.
pub struct Resident {
    window: Cache,
    /// The last tokens of the compressor for entries, and of that for index keys.
    tokens: [Option<Cache>; 2],
    output: Output,
}

/// This card's groups of heads, and their projections.
pub struct Output {
    groups: usize,
    down: Heads,
}

impl Output {
    /// Takes the projections out of `attention`, and stacks them.
    pub fn take(attention: &mut Attention) -> Self {
        Self {
            groups: attention.output_down.len(),
            down: Heads::new(std::mem::take(&mut attention.output_down)),
        }
    }
}

impl Resident {
    pub fn new(card: &Card, pages: &Pages, format: CacheFormat, layer: &mut Layer) -> Self {
        let cache = |lookback: Lookback, format, width| {
            Cache::new(card, format, pages.count(lookback), lookback.page(), width)
        };
        let tokens = |Compressor { shape, norm, .. }: &Compressor| {
            let width = 2 * shape.groups() * norm.len();
            Some(cache(
                Lookback::compressor(*shape)?,
                CacheFormat::F32,
                width,
            ))
        };
        let compressed = layer.compressed.as_ref();
        let for_entries = compressed.and_then(|compressed| tokens(&compressed.compressor));
        let for_keys = compressed.and_then(|compressed| match &compressed.index.as_ref()?.maker {
            KeyMaker::Tokens(compressor) => tokens(compressor),
            KeyMaker::Entry(..) => None,
        });
        let attention = &mut layer.attention;
        Self {
            window: cache(
                Lookback::window(attention.window),
                format,
                attention.shape.width,
            ),
            tokens: [for_entries, for_keys],
            output: Output::take(attention),
        }
    }
}

impl Pass<'_> {
    /// Stores the entries of the groups that end in this step.
    pub(super) fn extend(&mut self, compressed: &Compressed, resident: &Resident, x: Input) {
        let compressor = &compressed.compressor;
        let (ends, angles) = self.plan.new_entries(&self.staged, compressor.shape.ratio);
        let store = |to: &Entries, mut new, norm| {
            self.turn_key(&mut new, norm, angles);
            to.on_card().put(new, ends);
        };
        let entries = self.compress(compressor, &resident.tokens[0], x.clone());
        if let Some(Index { maker, keys }) = &compressed.index {
            match maker {
                KeyMaker::Tokens(second) => {
                    store(
                        keys,
                        self.compress(second, &resident.tokens[1], x),
                        &second.norm,
                    );
                }
                KeyMaker::Entry(projection, norm) => {
                    let normed = self.normed(entries.clone(), &compressor.norm);
                    store(keys, projection.forward(normed), norm);
                }
            }
        }
        store(&compressed.entries, entries, &compressor.norm);
        self.chosen = None;
    }

    /// Returns this card's part of the attention's result, `[rows, hidden]`.
    pub(super) fn attend(
        &mut self,
        attention: &Attention,
        resident: &Resident,
        x: Input,
        source: Option<&Compressed>,
    ) -> Tensor<2> {
        let card = self.card;
        let source = source.filter(|_| attention.ratio > 0);
        let angles = &Plan::angles(&self.staged, source.is_some());
        let rows = angles.dims()[0];

        let window = self
            .plan
            .recent(&self.staged, Lookback::window(attention.window));
        let mut keys = attention.key.forward(x.clone());
        self.turn_key(&mut keys, &attention.key_norm, angles);
        resident.window.put(keys, window);
        let mut sources = vec![(&resident.window, window.clone())];

        let low_rank = self.normed(
            attention.query_down.forward(x.clone()),
            &attention.query_norm,
        );
        if let Some(source) = source {
            let all = self.plan.entries(&self.staged, attention.ratio);
            if let (Some(indexer), Some(index)) = (&attention.indexer, &source.index) {
                let sizes = indexer.shape;
                let mut queries = indexer.query.forward(low_rank.clone());
                card.turn(&mut queries, sizes.dim, angles, Turn::Forth);
                let queries = queries.reshape([rows, sizes.heads, sizes.dim]);
                let among = self.candidates.as_ref().unwrap_or(all);
                let weights = indexer.weights.forward(x);
                let scores = index.keys.on_card().index_scores(queries, weights, among);
                self.chosen = Some(card.choose(scores.clone(), among, sizes.top_k));
                if let Some(rule) = attention.candidates {
                    self.candidates = Some(card.candidates(scores, all, rule));
                }
            }
            let chosen = self.chosen.as_ref().unwrap_or(all);
            sources.push((source.entries.on_card(), chosen.clone()));
        }

        self.mix(attention, &resident.output, low_rank, angles, &sources)
    }

    /// Like [`Attention::forward_block`]. The step's first table has the rows of each chunk, and its second
    /// their keys in `windows`.
    pub(super) fn attend_block(
        &self,
        attention: &Attention,
        output: &Output,
        x: Input,
        windows: &Cache,
    ) -> Tensor<2> {
        let angles = &Plan::angles(&self.staged, false);
        let mut keys = attention.key.forward(x.clone());
        self.turn_key(&mut keys, &attention.key_norm, angles);
        let (own, tables) = (Cache::of(self.card, keys), &self.staged.keys);
        let sources = [(&own, tables[0].clone()), (windows, tables[1].clone())];
        let low_rank = self.normed(attention.query_down.forward(x), &attention.query_norm);
        self.mix(attention, output, low_rank, angles, &sources)
    }

    /// Makes the queries, attends them to the `sources`, and projects the result.
    fn mix(
        &self,
        attention: &Attention,
        output: &Output,
        low_rank: Input,
        angles: &Tensor<2>,
        sources: &[(&Cache, Keys)],
    ) -> Tensor<2> {
        let (card, shape, rows) = (self.card, attention.shape, angles.dims()[0]);
        let mut queries = attention.query_up.forward(low_rank);
        let turn = match attention.has_head_norm {
            true => Turn::Normed(self.model.config.norm_epsilon, None),
            false => Turn::Forth,
        };
        card.turn(&mut queries, shape.width, angles, turn);
        let queries = queries.reshape([rows, shape.heads, shape.width]);
        let sinks = attention.sinks.tensor.clone();
        let mut heads = Cache::attend_all(shape, queries, sinks, sources).flatten(1, 2);
        card.turn(&mut heads, shape.width, angles, Turn::Back);

        let width = shape.heads * shape.width / output.groups;
        let groups = heads.reshape([rows, output.groups, width]);
        let projected = output.down.forward(groups, width);
        attention.output_up.forward(projected.flatten::<2>(1, 2))
    }

    /// Returns an entry before its norm for each row. Only those of rows that end a group count.
    fn compress(&self, compressor: &Compressor, tokens: &Option<Cache>, x: Input) -> Tensor<2> {
        let new = compressor.projection.forward(x);
        let (Some(tokens), Some(lookback)) = (tokens, Lookback::compressor(compressor.shape))
        else {
            return new;
        };
        let recent = self.plan.recent(&self.staged, lookback);
        tokens.put(new, recent);
        let bias = compressor.place_bias.as_ref().map(|bias| &bias.tensor);
        tokens.compress(recent, compressor.shape, bias)
    }

    fn turn_key(&self, keys: &mut Tensor<2>, norm: &Vector, angles: &Tensor<2>) {
        let turn = Turn::Normed(self.model.config.norm_epsilon, Some(&norm.tensor));
        self.card.turn(keys, norm.len(), angles, turn);
    }
}
