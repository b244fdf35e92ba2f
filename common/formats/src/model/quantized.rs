//! A quantized matrix in the one form that all file formats are read into, and all kernels are fed from.
//!
//! Each weight is a *code*. The inputs of a row form *groups*, each with a scale, and a zero point or a
//! minimum. In ggml's K-quants, each *run* of a group multiplies these by small integers. Codes take a
//! byte each here, because only one layer at a time has this form.

use std::ops::Range;

use super::minifloat::e4m3;

/// Kernels need groups that consist of whole blocks of this many inputs.
pub const BLOCK: usize = 32;

/// How a matrix is quantized. The headers of its file tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scheme {
    pub code: Code,
    /// The inputs in a group.
    pub group: usize,
    /// The inputs in a run: 16 or 32.
    pub run: Option<usize>,
    pub factors: Factors,
    /// Whether the inputs of a group may be scattered over the row (act-order).
    pub is_scattered: bool,
}

/// The number format of codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Code {
    /// An unsigned integer that fits into this many bits: 4, 5, 6 or 8.
    Integer(usize),
    E4m3,
}

/// How much room the [`Factor`] of a group needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Factors {
    /// Those of Izar's own int4 and int8. Such a matrix is read with `Source::blocks`.
    Own,
    /// A scale of 16 bits, and a zero point.
    Short,
    /// Two f32.
    Long,
}

/// What turns the codes of a group into weights.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Factor {
    /// `(code - zero) * scale`.
    Centered { scale: f32, zero: u8 },
    /// `code * scale + minimum`.
    Shifted { scale: f32, minimum: f32 },
}

/// A matrix with its rows in canonical order.
#[derive(Debug, Clone, PartialEq)]
pub struct Quantized {
    pub scheme: Scheme,
    /// `[rows, columns]`.
    pub codes: Vec<u8>,
    /// The group of each column.
    pub groups: Vec<u32>,
    /// `[rows, groups]`.
    pub factors: Vec<Factor>,
    /// What each run multiplies the scale and the minimum by, `[rows, runs]`.
    pub multipliers: Vec<[i8; 2]>,
    /// The input of each column, if [`Quantized::cut`] has sorted or padded them.
    pub order: Option<Vec<u32>>,
}

impl Code {
    pub fn bits(self) -> usize {
        match self {
            Self::Integer(bits) => bits,
            Self::E4m3 => 8,
        }
    }
}

impl Scheme {
    /// Whether even a whole row of `inputs` may need an [order](Quantized::order).
    pub fn needs_order(self, inputs: usize) -> bool {
        self.group < inputs && (self.is_scattered || !self.group.is_multiple_of(BLOCK))
    }

    /// How many columns share factors on a card, where that is the same all along a row. `is_whole` says
    /// whether the groups consist of whole pieces of a size.
    pub fn even_group(self, is_whole: impl Fn(usize) -> bool) -> usize {
        let largest = [128, 64].into_iter().find(|size| is_whole(*size));
        self.run.or(largest).unwrap_or(BLOCK)
    }
}

impl Factor {
    /// The scale and the offset in `code * scale + offset`.
    pub fn line(self) -> [f32; 2] {
        match self {
            Self::Centered { scale, zero } => [scale, -f32::from(zero) * scale],
            Self::Shifted { scale, minimum } => [scale, minimum],
        }
    }

    fn times(self, multipliers: [i8; 2]) -> Self {
        let [of_scale, of_minimum] = multipliers.map(f32::from);
        match self {
            Self::Centered { scale, zero } => Self::Centered {
                scale: scale * of_scale,
                zero,
            },
            Self::Shifted { scale, minimum } => Self::Shifted {
                scale: scale * of_scale,
                minimum: minimum * of_minimum,
            },
        }
    }
}

impl Quantized {
    pub fn columns(&self) -> usize {
        self.groups.len()
    }

    pub fn rows(&self) -> usize {
        self.codes.len() / self.columns()
    }

    /// The number of inputs. Padding makes the columns more.
    pub fn inputs(&self) -> usize {
        let last = self.order.iter().flatten().max();
        last.map_or(self.columns(), |last| *last as usize + 1)
    }

    /// The codes, the factors and the multipliers of a row.
    pub fn row(&self, row: usize) -> (&[u8], &[Factor], &[[i8; 2]]) {
        let rows = self.rows();
        let part = |length: usize| row * (length / rows)..(row + 1) * (length / rows);
        (
            &self.codes[part(self.codes.len())],
            &self.factors[part(self.factors.len())],
            &self.multipliers[part(self.multipliers.len())],
        )
    }

    /// The ranges of neighbouring columns that are in one group.
    pub fn spans(&self) -> Vec<Range<usize>> {
        let mut end = 0;
        let span = |columns: &[u32]| {
            end += columns.len();
            end - columns.len()..end
        };
        self.groups.chunk_by(u32::eq).map(span).collect()
    }

    /// Returns a function that gives the factor of each column in a row, multipliers included.
    pub fn factors_of(&self, row: usize) -> impl Fn(usize) -> Factor {
        let (_, factors, multipliers) = self.row(row);
        move |column| {
            let factor = factors[self.groups[column] as usize];
            match self.scheme.run {
                Some(run) => factor.times(multipliers[column / run]),
                None => factor,
            }
        }
    }

    /// The weights, `[rows, columns]`, to the last bit as the formats define them in f32.
    pub fn values(&self) -> Vec<f32> {
        let pieces = match self.scheme.run {
            Some(run) => (0..self.columns())
                .step_by(run)
                .map(|at| at..at + run)
                .collect(),
            None => self.spans(),
        };
        let mut out = Vec::with_capacity(self.codes.len());
        for (row, codes) in self.codes.chunks_exact(self.columns()).enumerate() {
            let factor_of = self.factors_of(row);
            for piece in &pieces {
                let codes = codes[piece.clone()].iter().copied();
                match factor_of(piece.start) {
                    Factor::Centered { scale, .. } if self.scheme.code == Code::E4m3 => {
                        out.extend(codes.map(|code| e4m3(code) * scale));
                    }
                    Factor::Centered { scale, zero } => {
                        out.extend(codes.map(|code| (f32::from(code) - f32::from(zero)) * scale));
                    }
                    Factor::Shifted { scale, minimum } => {
                        out.extend(codes.map(|code| f32::from(code) * scale + minimum));
                    }
                }
            }
        }
        out
    }

    /// Takes some rows and inputs of a matrix that was just read, and arranges them for kernels: the
    /// columns of each group follow each other, and all groups but the last are padded to whole blocks
    /// with weights of zero. Returns `None` if that would divide a run, or pad a group that has no code
    /// for zero.
    pub fn cut(&self, rows: Range<usize>, inputs: Range<usize>) -> Option<Self> {
        let is_aligned = inputs.start.is_multiple_of(BLOCK) && inputs.end.is_multiple_of(BLOCK);
        let runs = match self.scheme.run {
            Some(run) => is_aligned.then_some(inputs.start / run..inputs.end / run)?,
            None => 0..0,
        };
        let mut sorted: Vec<usize> = inputs.clone().collect();
        sorted.sort_by_key(|input| self.groups[*input]);
        let members: Vec<_> = sorted
            .chunk_by(|a, b| self.groups[*a] == self.groups[*b])
            .collect();

        let mut groups = Vec::new();
        let mut order = Vec::new();
        let mut ends = Vec::new();
        for (group, own) in members.iter().enumerate() {
            order.extend(own.iter().map(|input| (input - inputs.start) as u32));
            if group + 1 < members.len() {
                // Repeating an input leaves the rounding of the block's activations as it is.
                order.resize(order.len().next_multiple_of(BLOCK), order[order.len() - 1]);
            }
            groups.resize(order.len(), group as u32);
            ends.push(order.len());
        }
        let is_in_order = order.iter().copied().eq(0..inputs.len() as u32);

        let mut part = Self {
            scheme: self.scheme,
            codes: Vec::with_capacity(rows.len() * groups.len()),
            groups,
            factors: Vec::with_capacity(rows.len() * members.len()),
            multipliers: Vec::with_capacity(rows.len() * runs.len()),
            order: (!is_in_order).then_some(order),
        };
        for row in rows {
            let (codes, factors, multipliers) = self.row(row);
            let factors = members
                .iter()
                .map(|own| factors[self.groups[own[0]] as usize]);
            part.factors.extend(factors.clone());
            part.multipliers.extend(&multipliers[runs.clone()]);
            if is_in_order {
                part.codes.extend(&codes[inputs.clone()]);
                continue;
            }
            let start = part.codes.len();
            for ((own, end), factor) in members.iter().zip(&ends).zip(factors) {
                let Factor::Centered { zero, .. } = factor else {
                    return None;
                };
                part.codes.extend(own.iter().map(|input| codes[*input]));
                part.codes.resize(start + end, zero);
            }
        }
        Some(part)
    }

    /// Whether two results of [`Quantized::cut`] can be rows of one matrix.
    pub fn is_like(&self, other: &Self) -> bool {
        self.scheme == other.scheme && self.groups == other.groups && self.order == other.order
    }

    /// Adds the rows of a matrix that [is like](Quantized::is_like) this one.
    pub fn append(&mut self, other: &Self) {
        self.codes.extend(&other.codes);
        self.factors.extend(&other.factors);
        self.multipliers.extend(&other.multipliers);
    }

    /// Whether every weight is finite.
    pub(super) fn is_finite(&self) -> bool {
        // No code is as large, even with its multiplier.
        const LARGEST: f32 = 65_536.0;
        let mut numbers = self.factors.iter().flat_map(|factor| factor.line());
        let has_nan = self.scheme.code == Code::E4m3
            && [0x7f, 0xff].iter().any(|nan| self.codes.contains(nan));
        !has_nan && numbers.all(|number| (number * LARGEST).is_finite())
    }
}

/// The group of each input, if groups consist of neighbours.
pub(super) fn even_groups(inputs: usize, group: usize) -> Vec<u32> {
    (0..inputs).map(|input| (input / group) as u32).collect()
}
