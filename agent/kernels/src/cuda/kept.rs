//! Matrices on a card that keep the codes and factors of their checkpoint, and the order of their columns.

use burn::tensor::DType;
use cubecl::prelude::*;
use izar_formats::model::quantized::{BLOCK, Code, Quantized};
use izar_formats::model::weights::Number;

use super::card::{Buffer, Card, grid};
use super::check::Subject;
use super::matrix::{Coding, Matrix};
use crate::{Format, Input, Row, ledger};

/// Which input each column meets. Padding makes the columns more than the inputs.
#[derive(Debug, Clone)]
pub struct Order {
    /// `[matrices, columns]`.
    pub(super) sources: Buffer,
    pub(super) inputs: usize,
}

/// The expert that each row meets, and the first expert of the stack. Without, rows take turns.
type Picks<'a> = Option<(&'a Buffer, usize)>;

impl Matrix {
    /// See [`crate::Ops::keep`].
    pub fn keep(card: &Card, matrix: &Quantized, bias: Option<Vec<f32>>) -> Self {
        let shape @ [outputs, columns] = [matrix.rows(), matrix.columns()];
        let spans = matrix.spans();
        let group = matrix
            .scheme
            .even_group(|size| spans.iter().all(|span| span.start.is_multiple_of(size)));
        let lines = |output| {
            let factor_of = matrix.factors_of(output);
            (0..columns)
                .step_by(group)
                .map(move |column| factor_of(column).line())
        };
        let integers = |output, codes: &mut [u8], factors: &mut [[f32; 2]]| {
            codes.copy_from_slice(matrix.row(output).0);
            factors
                .iter_mut()
                .zip(lines(output))
                .for_each(|(to, line)| *to = line);
        };
        let kept = match matrix.scheme.code {
            // Tensor cores take nibbles only in whole blocks.
            Code::Integer(4) if group >= BLOCK => {
                Self::integers(card, Coding::Nibbles(group), shape, integers, bias)
            }
            Code::Integer(_) => Self::integers(card, Coding::Bytes(group), shape, integers, bias),
            Code::E4m3 => {
                let scales: Vec<_> = (0..outputs)
                    .flat_map(lines)
                    .map(|[scale, _]| scale)
                    .collect();
                let each = columns.div_ceil(group);
                let row = |output| Row::Raw {
                    number: Number::E4m3,
                    bytes: matrix.row(output).0,
                    scales: &scales[output * each..][..each],
                    group,
                };
                Self::new(card, Format::F16, shape, row, bias)
            }
        };

        // An expert that happens to be in order must match the others in its stack.
        let plain = || {
            matrix
                .scheme
                .needs_order(columns)
                .then(|| (0..columns as u32).collect())
        };
        let order = matrix.order.clone().or_else(plain).map(|sources| Order {
            sources: card.upload(u32::as_bytes(&sources)),
            inputs: matrix.inputs(),
        });
        Self { order, ..kept }
    }

    /// Gives the input the order of the columns, if they have one. With `picks`, that makes a row for
    /// each pick.
    pub(super) fn reordered(&self, x: Input, picks: Picks<'_>) -> Input {
        let Some(order) = &self.order else {
            return x;
        };
        let card = &self.card;
        let check = || {
            let counting = card.words((0..order.inputs as u32).collect());
            let all = card.words((0..self.count as u32).collect());
            let found = self.gather(order, &counting, Some((&all, 0)));
            match card.read(&found) == card.read(&order.sources) {
                true => Ok(()),
                false => Err("they are in other places".to_owned()),
            }
        };
        if let Err(why) = card.check_once(Subject::Order(self.inputs), check) {
            card.refuse(format!("reordering {} inputs", order.inputs), why);
        }

        let x = match x.norm {
            Some(_) => card.rounded(x, DType::F32),
            None => Buffer::of(x.rows),
        };
        let out = self.gather(order, &x, picks);
        let rows = out.bytes / 4 / self.inputs;
        card.wrap(out, [rows, self.inputs]).into()
    }

    fn gather(&self, order: &Order, x: &Buffer, picks: Picks<'_>) -> Buffer {
        let card = &self.card;
        let given = x.bytes / 4 / order.inputs;
        let rows = picks.map_or(given, |(picks, _)| picks.bytes / 4);
        let out = card.empty(rows * self.inputs);
        ledger::moved(x.bytes + out.bytes, out.bytes);
        reorder::launch(
            &card.client,
            grid(rows, self.inputs.div_ceil(card.cube().x as usize), 1),
            card.cube(),
            x.arg(),
            order.sources.arg(),
            // Without picks, these numbers are ignored.
            picks.map_or(x, |(picks, _)| picks).arg(),
            out.arg(),
            u32::from(picks.is_some()),
            picks.map_or(0, |(_, first)| first),
            self.count,
            rows / given,
            order.inputs,
            self.inputs,
        );
        out
    }
}

#[cube(launch)]
fn reorder(
    x: &[u32],
    sources: &[u32],
    picks: &[u32],
    out: &mut [u32],
    has_picks: u32,
    first: usize,
    count: usize,
    repeats: usize,
    inputs: usize,
    columns: usize,
) {
    let row = CUBE_POS_X as usize;
    let column = (CUBE_POS_Y * CUBE_DIM + UNIT_POS) as usize;
    let pick = select(has_picks == 1, picks[row] as usize, row % count);
    // The rows for experts on other cards are never read.
    let matrix = (pick.max(first) - first).min(count - 1);
    if column < columns {
        let source = sources[matrix * columns + column] as usize;
        out[row * columns + column] = x[row / repeats * inputs + source];
    }
}
