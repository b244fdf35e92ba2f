//! Steps in a few fixed shapes, and their graphs.
//!
//! A step is padded to a *bucket* of rows. All that differs between two steps of a bucket is in their
//! [`Inputs`], so the first decode step of each bucket is recorded as a graph, and the later ones only
//! refill one buffer and launch it. If a new graph does not give the bits of plain launches, the model
//! does without graphs. The cards of a split model record, launch and give up their graphs together.

use std::collections::HashMap;

use burn::tensor::Tensor;
use cubecl::client::Graph;
use izar_common::chat::Token;

use super::cache::Keys;
use super::card::{Buffer, Card};
use super::check::attempt;
use super::inputs::{Inputs, Staged, Table};
use super::refusals;
use super::ring::Ring;
use crate::TOKENS;
use crate::ledger::{self, Ledger};

/// Larger steps take so long that their launches do not matter, and each graph keeps its memory.
pub const GRAPH_ROWS: usize = 128;

/// CubeCL keeps some buffers of a step's first run for later ones. Only the second allocates all that the
/// recording will need.
const REHEARSALS: usize = 2;

/// What the kernels of a step share.
#[derive(Debug, Clone)]
pub struct Plan {
    pub tokens: Buffer,
    pub keys: Keys,
    /// `[rows, pairs]` of cosine and sine.
    pub(super) rotation: Buffer,
    pub(super) pairs: usize,
}

/// Runs the steps of one model.
pub struct Steps {
    card: Card,
    /// Only in a split model.
    ring: Option<Ring>,
    /// The most tokens of a sequence.
    context: usize,
    /// By their rows. `None` without graphs, and after a fall-back.
    graphs: Option<HashMap<usize, Recorded>>,
}

struct Recorded {
    graph: Graph,
    staged: Staged,
    logits: Tensor<2>,
    ledger: Ledger,
}

impl Steps {
    pub fn new(card: &Card) -> Self {
        Self {
            graphs: None,
            ..Self::with_graphs(card, 0, None)
        }
    }

    pub fn with_graphs(card: &Card, context: usize, ring: Option<&Ring>) -> Self {
        Self {
            card: card.clone(),
            ring: ring.cloned(),
            context,
            graphs: Some(HashMap::new()),
        }
    }

    /// False after a fall-back.
    pub fn has_graphs(&self) -> bool {
        self.graphs.is_some()
    }

    /// Whether a regular step with this many tokens would be computed several times, to record its graph.
    pub fn would_record(&self, tokens: usize) -> bool {
        let rows = bucket(tokens);
        rows <= GRAPH_ROWS
            && self
                .graphs
                .as_ref()
                .is_some_and(|graphs| !graphs.contains_key(&rows))
    }

    /// Like [`Steps::run_with`], for a model whose inputs are those of a [`Plan`].
    pub fn run(
        &mut self,
        host: &crate::Plan,
        tokens: &[Token],
        is_regular: bool,
        mut compute: impl FnMut(&crate::Plan) -> Option<Tensor<2>> + Send,
    ) -> Option<Tensor<2>> {
        let step = &host.step;
        let mut table = Table::new(TOKENS, self.context);
        for span in &step.spans {
            let rows = span.positions().map(|position| (position + 1, 0));
            table.push(span.blocks.iter().copied(), rows);
        }
        let angles = step.cos.iter().zip(&step.sin);
        let inputs = Inputs {
            tokens: tokens.to_vec(),
            numbers: vec![angles.flat_map(|(cos, sin)| [*cos, *sin]).collect()],
            tables: vec![table],
            positions: step.spans.iter().map(|span| span.positions().end).sum(),
        };
        self.run_with(&inputs, is_regular, &mut |staged| {
            let plan = Plan {
                tokens: staged.tokens.clone(),
                keys: staged.keys[0].clone(),
                rotation: Buffer::of(staged.numbers[0].clone()),
                pairs: step.cos.len() / tokens.len(),
            };
            compute(&crate::Plan {
                step: step.clone(),
                prepared: crate::Prepared::Card(plan),
            })
        })
    }

    /// Starts a step and returns its logits, if it has any, without waiting for them. The next step
    /// may overwrite them.
    ///
    /// If the step `is_regular`, `compute` must return logits, launch the same kernels for every step
    /// of the bucket, and neither read nor write the card's memory itself.
    pub fn run_with(
        &mut self,
        inputs: &Inputs,
        is_regular: bool,
        compute: &mut (dyn FnMut(&Staged) -> Option<Tensor<2>> + Send),
    ) -> Option<Tensor<2>> {
        let before = ledger::total();
        let logits = self.card.clone().directly(|| {
            let replayed = if is_regular && inputs.rows() <= GRAPH_ROWS {
                self.replay(inputs, |staged| {
                    compute(staged).expect("a regular step has logits")
                })
            } else {
                None
            };
            replayed.or_else(|| compute(&inputs.stage(&self.card)))
        });
        ledger::count(|total| {
            total.read_bytes += (*total - before).position_bytes * inputs.positions as u64;
        });
        logits
    }

    /// Computes a step through its graph. Returns `None` if there is none.
    fn replay(
        &mut self,
        inputs: &Inputs,
        compute: impl FnMut(&Staged) -> Tensor<2> + Send,
    ) -> Option<Tensor<2>> {
        let rows = inputs.rows();
        if let Some(recorded) = self.graphs.as_ref()?.get(&rows) {
            if let Err(why) = self.launch(recorded, inputs) {
                panic!("a graph of size {rows} cannot be launched: {why}");
            }
        } else {
            let before = ledger::total();
            let recorded = refusals::trial(&self.card, || self.record_checked(inputs, compute));
            // The ledger is about steps, not about their preparation.
            ledger::count(|total| *total = before);
            match recorded {
                Ok(recorded) => drop(self.graphs.as_mut()?.insert(rows, recorded)),
                Err(why) => {
                    let why = format!("a graph of size {rows} failed its check: {why}");
                    self.card.fall_back("plain launches replace graphs", &why);
                    self.graphs = None;
                }
            }
        }
        let recorded = &self.graphs.as_ref()?[&rows];
        ledger::count(|total| *total += recorded.ledger);
        Some(recorded.logits.clone())
    }

    /// Records a graph, and computes the step with it.
    fn record_checked(
        &self,
        inputs: &Inputs,
        mut compute: impl FnMut(&Staged) -> Tensor<2> + Send,
    ) -> Result<Recorded, String> {
        let card = &self.card;
        let staged = inputs.reserve(card);
        inputs.refill(card, &staged);
        let bits = |logits: Tensor<2>| {
            let count = 4 * inputs.tokens.len() * logits.dims()[1];
            card.read_bytes(&Buffer::of(logits), 0, count)
        };
        let used_tensor_cores = card.uses_tensor_cores();
        let mut expected = bits(compute(&staged));
        if self.on_any_card(card.uses_tensor_cores() != used_tensor_cores) {
            expected = bits(compute(&staged));
        }

        // Recorded with other tokens, the graph cannot pass by leaving old results in place.
        let mut other = inputs.clone();
        other.tokens.iter_mut().for_each(|token| *token ^= 1);
        other.refill(card, &staged);
        // A graph keeps every page that it touches, and pages are as large as the tensors of prompts. So its
        // tensors get buffers of their own.
        let record = |staged| self.record(staged, compute);
        let recorded = card.client.memory_persistent_allocation(staged, record)?;
        self.launch(&recorded, inputs)?;
        let got = self.together(|| bits(recorded.logits.clone()))?;
        match self.on_any_card(got != expected) {
            true => Err("its logits differ".to_owned()),
            false => Ok(recorded),
        }
    }

    /// Nothing may be compiled or allocated while a graph is recorded, so the step is rehearsed.
    /// That is harmless, because a step overwrites the same slots of the cache each time.
    fn record(
        &self,
        staged: Staged,
        mut compute: impl FnMut(&Staged) -> Tensor<2>,
    ) -> Result<Recorded, String> {
        let client = &self.card.client;
        self.together(|| client.graph_prepare().expect("the card records graphs"))?;
        for _ in 0..REHEARSALS {
            let logits = compute(&staged);
            self.together(|| self.card.check(logits))?;
        }

        let begun = ledger::total();
        let started = self.together(|| client.start_capture().expect("the card records graphs"));
        let logits = started.map(|()| compute(&staged));
        // This card must stop recording even if another could not start.
        let graph = self.together(|| client.stop_capture().expect("the step can be recorded"));
        Ok(Recorded {
            logits: logits?,
            graph: graph?,
            staged,
            ledger: Ledger {
                launches: 1,
                barriers: 0,
                ..ledger::total() - begun
            },
        })
    }

    /// The graph of a split model contains sums, so the cards meet before and after its launch.
    fn launch(&self, recorded: &Recorded, inputs: &Inputs) -> Result<(), String> {
        self.together(|| inputs.refill(&self.card, &recorded.staged))?;
        // SAFETY: the model keeps its weights and its cache, `staged` keeps the inputs, and the graph
        // guards the memory in between. All work is ordered on one stream.
        self.together(|| unsafe { recorded.graph.replay() }.expect("the card works"))
    }

    /// Runs `work` and meets the other cards. Fails if any of them has panicked in it.
    fn together<T>(&self, work: impl FnOnce() -> T) -> Result<T, String> {
        self.agree(attempt(work))
    }

    fn on_any_card(&self, holds: bool) -> bool {
        self.agree(if holds { Err(String::new()) } else { Ok(()) })
            .is_err()
    }

    fn agree<T>(&self, own: Result<T, String>) -> Result<T, String> {
        match &self.ring {
            Some(ring) => ring.agree(own),
            None => own,
        }
    }
}

/// The rows that a step with this many tokens is padded to.
pub fn bucket(rows: usize) -> usize {
    rows.next_multiple_of(match rows {
        ..=16 => 1,
        17..=32 => 8,
        33..=64 => 16,
        65..=128 => 32,
        _ => 64,
    })
}
