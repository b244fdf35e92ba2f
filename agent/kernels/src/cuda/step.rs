//! Steps in a few fixed shapes, and their graphs.
//!
//! A step is padded to a *bucket* of rows. All that differs between two steps of a bucket is in three
//! small buffers, so the first decode step of each bucket is recorded as a graph, and the later ones
//! only refill the buffers and launch it. If a new graph does not give the bits of plain launches,
//! the model does without graphs.

use std::collections::HashMap;

use burn::tensor::{Bytes, Tensor};
use cubecl::client::Graph;
use izar_common::chat::Token;

use super::cache::Keys;
use super::card::{Buffer, Card};
use super::check::attempt;
use crate::TOKENS;
use crate::cpu::Step;
use crate::ledger::{self, Ledger};

/// Larger steps take so long that their launches do not matter, and each graph keeps its memory.
pub const GRAPH_ROWS: usize = 128;

/// A step with a tensor that is larger than the allocator's pages makes it replace them on the way.
/// Only the next run allocates all that the recording will need.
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
    /// The most tokens of a sequence.
    context: usize,
    /// By their rows. `None` without graphs, and after a fall-back.
    graphs: Option<HashMap<usize, Recorded>>,
}

struct Recorded {
    graph: Graph,
    plan: Plan,
    logits: Tensor<2>,
    ledger: Ledger,
}

impl Plan {
    /// Copies a step to the card, and pads it to `rows` rows.
    fn new(card: &Card, step: &Step, tokens: &[Token], rows: usize) -> Self {
        let [tokens, table, rotation] = contents(step, tokens, rows).map(|words| card.words(words));
        let ends = step.spans.iter().map(|span| span.positions().end);
        Self::of([tokens, table, rotation], rows, ends.max().unwrap_or(0))
    }

    fn of([tokens, table, rotation]: [Buffer; 3], rows: usize, most: usize) -> Self {
        Self {
            tokens,
            keys: Keys {
                table,
                rows,
                run: TOKENS,
                most,
            },
            pairs: rotation.bytes / 8 / rows,
            rotation,
        }
    }

    fn refill(&self, card: &Card, contents: [Vec<u32>; 3]) {
        let buffers = [&self.tokens, &self.keys.table, &self.rotation];
        for (buffer, words) in buffers.into_iter().zip(contents) {
            assert!(4 * words.len() <= buffer.bytes, "a step fits its bucket");
            card.client.write(&buffer.handle, Bytes::from_elems(words));
        }
    }
}

impl Steps {
    pub fn new(card: &Card) -> Self {
        Self {
            graphs: None,
            ..Self::with_graphs(card, 0)
        }
    }

    pub fn with_graphs(card: &Card, context: usize) -> Self {
        Self {
            card: card.clone(),
            context,
            graphs: Some(HashMap::new()),
        }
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

    /// Starts a step and returns its logits, if it has any, without waiting for them. The next step
    /// may overwrite them.
    ///
    /// If the step `is_regular`, `compute` must return logits, launch the same kernels for every step
    /// of the bucket, and neither read nor write the card's memory itself.
    pub fn run(
        &mut self,
        host: &crate::Plan,
        tokens: &[Token],
        is_regular: bool,
        mut compute: impl FnMut(&crate::Plan) -> Option<Tensor<2>>,
    ) -> Option<Tensor<2>> {
        let step = &host.step;
        let mut compute = |plan: &Plan| {
            compute(&crate::Plan {
                card: Some(plan.clone()),
                ..host.clone()
            })
        };
        let (rows, before) = (bucket(tokens.len()), ledger::total());
        let replayed = if is_regular && rows <= GRAPH_ROWS {
            let compute = |plan: &Plan| compute(plan).expect("a regular step has logits");
            self.replay(step, tokens, compute)
        } else {
            None
        };
        let logits = replayed.or_else(|| compute(&Plan::new(&self.card, step, tokens, rows)));
        let positions: usize = step.spans.iter().map(|span| span.positions().end).sum();
        ledger::count(|total| {
            total.read_bytes += (*total - before).position_bytes * positions as u64;
        });
        logits
    }

    /// Computes a step through its graph. Returns `None` if there is none.
    fn replay(
        &mut self,
        step: &Step,
        tokens: &[Token],
        mut compute: impl FnMut(&Plan) -> Tensor<2>,
    ) -> Option<Tensor<2>> {
        let (card, graphs, rows) = (&self.card, self.graphs.as_mut()?, bucket(tokens.len()));
        let contents = contents(step, tokens, rows);
        if let Some(recorded) = graphs.get(&rows) {
            return Some(recorded.replay(card, contents));
        }

        let before = ledger::total();
        let table = rows * (2 + self.context.div_ceil(TOKENS));
        let buffers = [rows, table, contents[2].len()].map(|words| card.lasting(4 * words));
        let plan = Plan::of(buffers, rows, self.context);
        plan.refill(card, contents.clone());
        let bits = |logits: Tensor<2>| {
            let count = 4 * tokens.len() * logits.dims()[1];
            card.read_bytes(&Buffer::of(logits), 0, count)
        };
        let used_tensor_cores = card.uses_tensor_cores();
        let mut expected = bits(compute(&plan));
        if card.uses_tensor_cores() != used_tensor_cores {
            expected = bits(compute(&plan));
        }

        // Recorded with other tokens, the graph cannot pass by leaving old results in place.
        let mut other = contents.clone();
        other[0].iter_mut().for_each(|token| *token ^= 1);
        plan.refill(card, other);
        let checked = attempt(|| {
            let recorded = record(card, plan, compute);
            match bits(recorded.replay(card, contents)) == expected {
                true => Ok(recorded),
                false => Err("its logits differ".to_owned()),
            }
        });
        // The ledger is about steps, not about their preparation.
        ledger::count(|total| *total = before);
        match checked.flatten() {
            Ok(recorded) => {
                ledger::count(|total| *total += recorded.ledger);
                Some(graphs.entry(rows).or_insert(recorded).logits.clone())
            }
            Err(why) => {
                let why = format!("a graph of size {rows} failed its check: {why}");
                card.fall_back("plain launches replace graphs", &why);
                self.graphs = None;
                None
            }
        }
    }
}

impl Recorded {
    fn replay(&self, card: &Card, contents: [Vec<u32>; 3]) -> Tensor<2> {
        self.plan.refill(card, contents);
        // SAFETY: the model keeps its weights and its cache, `plan` keeps the inputs, and the graph
        // guards the memory in between. All work is on one stream.
        unsafe { self.graph.replay() }.expect("the card works");
        ledger::count(|total| *total += self.ledger);
        self.logits.clone()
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

/// Nothing may be compiled or allocated while a graph is recorded, so the step is rehearsed.
/// That is harmless, because a step overwrites the same slots of the cache each time.
fn record(card: &Card, plan: Plan, mut compute: impl FnMut(&Plan) -> Tensor<2>) -> Recorded {
    let client = &card.client;
    client.graph_prepare().expect("the card records graphs");
    (0..REHEARSALS).for_each(|_| card.check(compute(&plan)));

    let begun = ledger::total();
    client.start_capture().expect("the card records graphs");
    let logits = compute(&plan);
    let graph = client
        .stop_capture()
        .expect("a regular step can be recorded");
    let ledger = Ledger {
        launches: 1,
        ..ledger::total() - begun
    };
    Recorded {
        graph,
        plan,
        logits,
        ledger,
    }
}

/// The tokens, the table of [`Keys`] and the rotations of a step with `rows` rows.
fn contents(step: &Step, tokens: &[Token], rows: usize) -> [Vec<u32>; 3] {
    let mut table = vec![0; 2 * rows];
    for span in &step.spans {
        let list = table.len() as u32;
        table.extend(&span.blocks);
        for (row, position) in span.rows.clone().zip(span.positions()) {
            table[2 * row..][..2].copy_from_slice(&[position as u32 + 1, list]);
        }
    }
    let angles = step.cos.iter().zip(&step.sin);
    let mut rotation: Vec<_> = angles
        .flat_map(|(cos, sin)| [cos.to_bits(), sin.to_bits()])
        .collect();
    rotation.resize(rotation.len() / tokens.len() * rows, 0);
    let mut tokens = tokens.to_vec();
    tokens.resize(rows, 0);
    [tokens, table, rotation]
}
