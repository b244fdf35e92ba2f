//! The layers of decoders, and how they are read from a checkpoint.

use std::ops::Range;

use burn::tensor::Tensor;
use izar_common::chat::Token;
use izar_common::wire::agent::Activations;
use izar_formats::gguf::GgmlType;
use izar_formats::model::config::Config;
use izar_formats::model::weights::{Number, Raw, Source};
use izar_kernels::cpu::isa::BLOCK;
use izar_kernels::sparse::Entries;
use izar_kernels::{Format, Input, Linear, Mlp, Ops, Plan, Row, Steps};

use super::group::{Group, scaled};
use super::{Error, Options};

/// The embedding and the output layer, for this process's part of the vocabulary.
#[derive(Debug)]
pub struct Vocabulary {
    embedding: Linear,
    /// `None` if it is the embedding.
    head: Option<Linear>,
    tokens: Cut,
    group: Group,
}

impl Vocabulary {
    pub fn load(loading: &Loading<'_>, embedding: &str, head: &str) -> Result<Self, Error> {
        let (config, group) = (loading.config, loading.options.group.clone());
        let tokens = Cut {
            kept: group.channels(config.vocabulary)?,
            of: config.vocabulary,
        };
        Ok(Self {
            embedding: loading.table(embedding, &tokens)?,
            head: (!config.tied)
                .then(|| loading.table(head, &tokens))
                .transpose()?,
            tokens,
            group,
        })
    }

    /// Returns `[tokens, hidden]`. For `plan` see [`Linear::embed_tokens`].
    pub fn embed(&self, ops: &Ops, tokens: &[Token], plan: Option<&Plan>) -> Tensor<2> {
        let own = self
            .embedding
            .embed_tokens(ops, tokens, plan, &self.tokens.kept);
        self.group.sum(ops, own)
    }

    /// Like [`Vocabulary::embed`], for tokens on a card.
    #[cfg(feature = "gpu")]
    pub fn embed_on_card(&self, ops: &Ops, tokens: &izar_kernels::cuda::Buffer) -> Tensor<2> {
        let table = self.embedding.on_card();
        self.group
            .sum(ops, table.embed(tokens, self.tokens.kept.start))
    }

    /// `x` is `[rows, hidden]`, after the last norm. Returns `[rows, vocabulary]`; see [`Group::gather`].
    pub fn logits(&self, ops: &Ops, x: Input) -> Tensor<2> {
        let Cut { kept, of } = &self.tokens;
        let own = self.head.as_ref().unwrap_or(&self.embedding).forward(x);
        if self.tokens.is_whole() {
            return own;
        }
        self.group.gather(ops, own, kept.clone(), *of)
    }

    pub fn bytes(&self) -> usize {
        self.embedding.bytes() + self.head.as_ref().map_or(0, Linear::bytes)
    }
}

/// The part of an axis of weights that this process keeps.
#[derive(Debug, Clone)]
pub struct Cut {
    pub kept: Range<usize>,
    pub of: usize,
}

impl Cut {
    pub fn whole(of: usize) -> Self {
        Self { kept: 0..of, of }
    }

    /// The channels of some of `count` heads, each of which is `width` wide.
    pub fn heads(kept: &Range<usize>, count: usize, width: usize) -> Self {
        Self {
            kept: scaled(kept, width),
            of: count * width,
        }
    }

    fn is_whole(&self) -> bool {
        self.kept.len() == self.of
    }
}

/// The context for reading layers.
pub struct Loading<'a> {
    pub config: &'a Config,
    pub source: &'a Source,
    pub options: &'a Options,
    pub ops: Ops,
    /// The number of blocks in the cache.
    pub blocks: usize,
    /// The number of recurrent states.
    pub slots: usize,
    /// The most tokens of a sequence.
    pub context: usize,
}

/// Some outputs of a linear layer, as stored in the checkpoint.
enum Part {
    Rows(Vec<f32>),
    /// Quantized blocks of ggml that are used without conversion.
    Blocks(GgmlType, Vec<u8>),
    /// Floats that a card uses without conversion.
    Raw(Raw),
}

impl Part {
    fn row(&self, index: usize, inputs: &Cut) -> Row<'_> {
        match self {
            Self::Rows(rows) => Row::F32(&rows[index * inputs.of..][inputs.kept.clone()]),
            Self::Blocks(kind, bytes) => {
                let at = |input| (index * inputs.of + input) / BLOCK * kind.block_bytes() as usize;
                let row = &bytes[at(inputs.kept.start)..at(inputs.kept.end)];
                match kind {
                    GgmlType::Q4_0 => Row::Q4_0(row),
                    GgmlType::Q4_1 => Row::Q4_1(row),
                    _ => Row::Q8_0(row),
                }
            }
            Self::Raw(raw) => {
                let (kept, [height, width]) = (&inputs.kept, raw.tile);
                let at = |input| (index * inputs.of + input) * raw.number.bits() / 8;
                let first = index / height * inputs.of.div_ceil(width);
                let scales = first + kept.start / width..first + kept.end.div_ceil(width);
                Row::Raw {
                    number: raw.number,
                    bytes: &raw.bytes[at(kept.start)..at(kept.end)],
                    scales: raw.scales.get(scales).unwrap_or_default(),
                    group: width,
                }
            }
        }
    }

    /// What the parts of one layer must have in common.
    fn kind(&self) -> (Option<(Number, usize)>, Option<Format>) {
        match self {
            Self::Rows(_) => (None, None),
            Self::Blocks(GgmlType::Q8_0, _) => (None, Some(Format::Int8)),
            Self::Blocks(..) => (None, Some(Format::Int4)),
            Self::Raw(raw) => (Some((raw.number, raw.tile[1])), None),
        }
    }
}

impl Loading<'_> {
    /// Reads a tensor as f32 numbers.
    pub fn rows(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, Error> {
        Ok(self.source.rows(self.config, name, shape)?)
    }
    pub fn vector(&self, name: &str, width: usize) -> Result<Tensor<1>, Error> {
        Ok(self.ops.tensor(self.rows(name, &[width])?, [width]))
    }

    /// What runs the model's steps.
    pub fn steps(&self) -> Steps {
        let context = self.options.graphs.then_some(self.context);
        Steps::new(&self.ops, context, self.options.group.link())
    }

    /// Allocates a cache with an entry of `width` numbers for every `ratio` tokens.
    pub fn entries(&self, ratio: usize, width: usize) -> Entries {
        Entries::new(&self.ops, self.options.cache, self.blocks, ratio, width)
    }

    /// Creates a linear layer from weights `[outputs, inputs]`.
    pub fn linear_of(&self, format: Format, rows: &[f32], outputs: usize, inputs: usize) -> Linear {
        self.ops.linear(
            format,
            outputs,
            inputs,
            |output| Row::F32(&rows[output * inputs..][..inputs]),
            None,
            1,
        )
    }

    /// Reads several projections of the same input as one layer. Their outputs follow each other.
    pub fn linear(
        &self,
        format: Format,
        projections: &[(&str, usize)],
        inputs: usize,
        biased: bool,
    ) -> Result<Linear, Error> {
        let whole: Vec<_> = projections
            .iter()
            .map(|(name, outputs)| (*name, Cut::whole(*outputs)))
            .collect();
        self.cut(format, &whole, &Cut::whole(inputs), biased)
    }

    /// Reads one projection without a bias, in the deployment's format.
    pub fn projection(&self, name: &str, outputs: Cut, inputs: Cut) -> Result<Linear, Error> {
        self.cut(self.options.format, &[(name, outputs)], &inputs, false)
    }

    /// Like [`Loading::linear`], for a part of the outputs or inputs.
    pub fn cut(
        &self,
        format: Format,
        projections: &[(&str, Cut)],
        inputs: &Cut,
        biased: bool,
    ) -> Result<Linear, Error> {
        let terms = match self.options.activations {
            Activations::Int16 => 2,
            Activations::Auto | Activations::Int8 => 1,
        };
        self.layer(format, terms, projections, inputs, biased)
    }

    fn layer(
        &self,
        format: Format,
        terms: usize,
        projections: &[(&str, Cut)],
        inputs: &Cut,
        biased: bool,
    ) -> Result<Linear, Error> {
        let mut parts = Vec::with_capacity(projections.len());
        let mut bias = Vec::new();
        for (name, outputs) in projections {
            parts.push((
                &outputs.kept,
                self.part(format, &format!("{name}.weight"), outputs.of, inputs)?,
            ));
            if biased {
                bias.extend(
                    &self.rows(&format!("{name}.bias"), &[outputs.of])?[outputs.kept.clone()],
                );
            }
        }
        // A card keeps the checkpoint's own format only if the projections have the same.
        let kind = parts[0].1.kind();
        let format = match format {
            Format::F16 if parts.iter().all(|(_, part)| part.kind() == kind) => {
                kind.1.unwrap_or(format)
            }
            Format::F16 => {
                for ((name, outputs), (_, part)) in projections.iter().zip(&mut parts) {
                    *part =
                        Part::Rows(self.rows(&format!("{name}.weight"), &[outputs.of, inputs.of])?);
                }
                format
            }
            _ => format,
        };
        let row = |mut output: usize| {
            for (outputs, part) in &parts {
                match output.checked_sub(outputs.len()) {
                    Some(rest) => output = rest,
                    None => return part.row(outputs.start + output, inputs),
                }
            }
            unreachable!("an output belongs to a projection")
        };
        let total = projections
            .iter()
            .map(|(_, outputs)| outputs.kept.len())
            .sum();
        Ok(self.ops.linear(
            format,
            total,
            inputs.kept.len(),
            row,
            biased.then_some(bias),
            terms,
        ))
    }

    /// Reads a table with a row for each token: the embedding or the output layer. Rounding errors
    /// matter most in these two, because one is the input of everything, and the other decides
    /// between tokens. So int4 models store them as int8, unless the checkpoint itself has them in
    /// 4 bits, and activations have two terms.
    fn table(&self, name: &str, tokens: &Cut) -> Result<Linear, Error> {
        let (config, mut format) = (self.config, self.options.format);
        let shape = [config.vocabulary, config.hidden];
        if format == Format::Int4 {
            let blocks = self
                .source
                .blocks(config, &format!("{name}.weight"), &shape)?;
            let rounded =
                blocks.is_some_and(|blocks| matches!(blocks.kind, GgmlType::Q4_0 | GgmlType::Q4_1));
            format = if rounded { Format::Int4 } else { Format::Int8 };
        }
        self.layer(
            format,
            2,
            &[(name, tokens.clone())],
            &Cut::whole(config.hidden),
            false,
        )
    }

    fn part(
        &self,
        format: Format,
        name: &str,
        outputs: usize,
        inputs: &Cut,
    ) -> Result<Part, Error> {
        let shape = [outputs, inputs.of];
        let is_native = self.options.is_native && format == Format::F16;
        if is_native && let Some(raw) = self.source.raw(name, shape)? {
            // Kernels read eight weights at once, with one scale.
            let width = raw.tile[1];
            let is_aligned = raw.scales.is_empty()
                || width.is_multiple_of(8) && inputs.kept.start.is_multiple_of(width);
            if is_aligned {
                return Ok(Part::Raw(raw));
            }
        }
        if inputs.kept.start.is_multiple_of(BLOCK)
            && inputs.kept.end.is_multiple_of(BLOCK)
            && (is_native || matches!(format, Format::Int8 | Format::Int4))
            && let Some(blocks) = self.source.blocks(self.config, name, &shape)?
        {
            match (format, blocks.kind) {
                (Format::Int4, GgmlType::Q4_0 | GgmlType::Q4_1)
                | (Format::Int8, GgmlType::Q8_0)
                | (Format::F16, _) => {
                    return Ok(Part::Blocks(blocks.kind, blocks.bytes));
                }
                _ => {}
            }
        }
        Ok(Part::Rows(self.rows(name, &shape)?))
    }

    /// Reads this process's part of a feed-forward block that every token uses.
    pub fn dense(&self, name: &str, intermediate: usize, limit: Option<f32>) -> Result<Mlp, Error> {
        self.mlp(
            name,
            Cut {
                kept: self.options.group.channels(intermediate)?,
                of: intermediate,
            },
            limit,
        )
    }

    /// Reads a feed-forward block.
    pub fn mlp(&self, name: &str, inner: Cut, limit: Option<f32>) -> Result<Mlp, Error> {
        let hidden = Cut::whole(self.config.hidden);
        let [gate, up, down] = self
            .config
            .family
            .layout
            .mlp_names
            .map(|part| format!("{name}.{part}"));
        Ok(Mlp {
            gate_up: self.cut(
                self.options.format,
                &[(&gate, inner.clone()), (&up, inner.clone())],
                &hidden,
                false,
            )?,
            down: self.projection(&down, hidden, inner)?,
            limit,
        })
    }
}
