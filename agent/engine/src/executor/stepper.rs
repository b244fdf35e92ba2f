//! One step of a language model on the executor's thread: proposals, the model, log-probabilities, draws,
//! and a part of an image.

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use izar_common::chat::{Logprobs, Token};
use izar_kernels::cpu::pool;
use izar_kernels::{Logits, ledger};
use izar_models::{CausalLm, Error, Loaded};

use super::{Computed, Facts};
use crate::draft::{Drafter, Drafting};
use crate::images::Encoder;
use crate::sampler::{self, Drawer, Failure};
use crate::sequence::SequenceId;
use crate::step::{Drawers, Drawn, Score, Scored, Step};

const OPENED: &str = "an answer was opened before it draws";

/// A language model, and what its steps keep.
pub struct Stepper {
    model: Box<dyn CausalLm>,
    encoder: Option<Encoder>,
    drafter: Option<Drafter>,
    drawers: Drawers,
    /// What the last step has drawn, for one that was planned ahead.
    last_tokens: HashMap<SequenceId, Token>,
}

/// A token to draw.
struct Draw<'a> {
    sequence: SequenceId,
    row: usize,
    /// The tokens of the next rows.
    proposals: &'a [Token],
}

impl Stepper {
    /// Computes a few steps of different sizes, so that no request pays for what is set up at first use.
    pub fn warm(mut loaded: Loaded, drafting: Option<Drafting>) -> Result<(Self, Facts), Error> {
        loaded
            .warm_up
            .run(loaded.model.as_mut(), loaded.vocabulary)?;
        let drafter = drafting.map(|drafting| Drafter::new(drafting, &loaded));
        let drafter = drafter.transpose()?;
        ledger::count(|total| *total = ledger::Ledger::default());
        let tower_bytes = loaded
            .tower
            .as_ref()
            .map_or(0, |tower| tower.weight_bytes());
        let facts = Facts {
            context: loaded.context,
            vocabulary: loaded.vocabulary,
            eos: loaded.eos,
            blocks: loaded.blocks,
            checkpoints: loaded.checkpoints,
            weight_bytes: loaded.model.weight_bytes() + tower_bytes,
            plans_ahead: loaded.plans_ahead,
            reads_images: loaded.tower.is_some(),
            drafts: drafter.is_some(),
            is_recurrent: loaded.is_recurrent,
        };
        let stepper = Self {
            model: loaded.model,
            encoder: loaded.tower.map(Encoder::new),
            drafter,
            drawers: Drawers::new(),
            last_tokens: HashMap::new(),
        };
        Ok((stepper, facts))
    }

    /// Returns `None` if the step is aborted.
    pub fn step(&mut self, mut step: Step, stop: &AtomicBool) -> Option<Computed> {
        if step.is_ahead {
            step.follow(&self.last_tokens);
        }
        for sequence in &step.closed {
            self.drawers.remove(sequence);
        }
        self.drawers.extend(std::mem::take(&mut step.opened));
        let (order, has_tokens) = (step.encode.take(), !step.batch.chunks.is_empty());
        let begun = Instant::now();
        let chunks = step.batch.chunks.iter();
        let mut computed = match chunks.map(|chunk| chunk.start + chunk.tokens).sum() {
            0 => self.compute(step, stop),
            positions => ledger::step(positions, || self.compute(step, stop)),
        }?;
        let token = |(id, drawn): &Drawn| Some((*id, drawn.as_ref().ok()?.token));
        self.last_tokens.clear();
        self.last_tokens
            .extend(computed.drawn.iter().filter_map(token));
        computed.encoded = order
            .zip(self.encoder.as_mut())
            .and_then(|(order, encoder)| {
                encoder.advance(order, has_tokens.then(|| begun.elapsed()), stop)
            });
        Some(computed)
    }

    fn compute(&mut self, mut step: Step, stop: &AtomicBool) -> Option<Computed> {
        let proposals = self.drafter.as_mut().map_or_else(Vec::new, |drafter| {
            drafter.propose(self.model.as_mut(), &self.drawers, &mut step, stop)
        });
        if step.batch.chunks.is_empty() {
            self.model.release_adapters();
            return Some(Computed::default());
        }
        let begun = Instant::now();
        let logits = self.model.forward_unless(&step.batch, stop)?;
        let drawn = draw_all(&logits, &mut self.drawers, &step, &proposals);
        let scored = score(&step.scores, &logits);
        let seconds = begun.elapsed().as_secs_f64();
        let learn = |drafter: &mut Drafter| drafter.learn(&step, &proposals, &drawn, seconds);
        Some(Computed {
            report: self.drafter.as_mut().map(learn),
            scored,
            drawn,
            encoded: None,
        })
    }
}

/// Draws a token for each of a step's draws, and again for each that has drawn its proposal. A draw
/// depends on those before it, through penalties and grammars.
fn draw_all(
    logits: &Logits,
    drawers: &mut Drawers,
    step: &Step,
    proposals: &[Vec<Token>],
) -> Vec<Drawn> {
    let is_scored = |row: &usize| {
        let has = |score: &Score| (score.row..score.row + score.tokens.len()).contains(row);
        step.scores.iter().any(has)
    };
    let mut rows = (0..step.batch.wanted().len()).filter(|row| !is_scored(row));
    let mut round = Vec::new();
    for (at, sequence) in step.draws.iter().enumerate() {
        let proposals = proposals.get(at).map_or(&[][..], Vec::as_slice);
        let last = rows.nth(proposals.len()).expect("a draw has its rows");
        round.push(Draw {
            sequence: *sequence,
            row: last - proposals.len(),
            proposals,
        });
    }
    assert_eq!(
        rows.next(),
        None,
        "a step requests only the rows that it uses"
    );

    let mut all = Vec::new();
    while !round.is_empty() {
        let results = draw_round(logits, drawers, &round);
        for (draw, result) in std::mem::take(&mut round).into_iter().zip(results) {
            if let (Ok(drawn), [proposal, rest @ ..]) = (&result, draw.proposals)
                && drawn.token == *proposal
            {
                round.push(Draw {
                    sequence: draw.sequence,
                    row: draw.row + 1,
                    proposals: rest,
                });
            }
            all.push((draw.sequence, result));
        }
    }
    all
}

fn draw_round(
    logits: &Logits,
    drawers: &mut Drawers,
    round: &[Draw<'_>],
) -> Vec<Result<sampler::Drawn, Failure>> {
    let take = |draw: &Draw<'_>| (drawers.remove(&draw.sequence).expect(OPENED), draw.row);
    let mut drawing: Vec<_> = round.iter().map(take).collect();
    let drawn = match logits.is_on_card() {
        true => sampler::draw_on_card(logits, &mut drawing),
        false => draw_on_host(logits, &mut drawing),
    };
    let mut results = Vec::new();
    for ((draw, (drawer, _)), drawn) in round.iter().zip(drawing).zip(drawn) {
        results.push(drawn.ok_or_else(|| failure(&drawer)));
        drawers.insert(draw.sequence, drawer);
    }
    results
}

/// Draws a token for each drawer, from its row.
fn draw_on_host(logits: &Logits, drawers: &mut [(Drawer, usize)]) -> Vec<Option<sampler::Drawn>> {
    let rows: Vec<&[f32]> = logits.rows().collect();
    let mut drawing: Vec<_> = drawers.iter_mut().map(|own| (own, None)).collect();
    pool::each(&mut drawing, |_, (own, drawn)| {
        *drawn = own.0.draw(rows[own.1])
    });
    drawing.into_iter().map(|(_, drawn)| drawn).collect()
}

/// Computes the log-probabilities of known tokens.
fn score(scores: &[Score], logits: &Logits) -> Vec<Scored> {
    let own_rows = |score: &Score| score.row..score.row + score.tokens.len();
    let rows: Vec<_> = scores.iter().flat_map(own_rows).collect();
    let mut copy = Vec::new();
    let mut rows = logits.rows_at(&rows, &mut copy).into_iter();
    let mut each = Vec::new();
    for score in scores {
        let own = score.tokens.iter().zip(rows.by_ref());
        each.extend(own.map(|(token, row)| (row, *token, score.count, None)));
    }
    pool::each(&mut each, |_, (row, token, count, found)| {
        *found = sampler::score(row, *token, *count)
    });
    let mut found: Vec<Option<Logprobs>> = each.into_iter().map(|(.., found)| found).collect();
    let take = |score: &Score| {
        let logprobs: Option<_> = found.drain(..score.tokens.len()).collect();
        (score.sequence, logprobs.ok_or_else(Failure::no_number))
    };
    scores.iter().map(take).collect()
}

fn failure(drawer: &Drawer) -> Failure {
    let failure = drawer.failure();
    failure.expect("a failed draw has a reason").clone()
}
