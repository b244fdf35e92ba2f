//! Draws whose logits are on a card. The host states the rules of each, while the card is still
//! computing the step, and gets only the tokens back, and the rows of those who want log-probabilities.

use std::collections::BTreeMap;

use izar_common::chat::Token;
use izar_kernels::cpu::pool;
use izar_kernels::{Draw, Edit, Logits};

use super::{Drawer, Drawn, forbid, row, score, uniform};

/// Like [`Drawer::draw`], for several drawers, each with its row. The host's part runs in the pool.
pub fn draw_on_card(logits: &Logits, drawers: &mut [(Drawer, usize)]) -> Vec<Option<Drawn>> {
    let vocabulary = logits.vocabulary();
    let mut drawn = vec![None; drawers.len()];
    let mut ordering: Vec<_> = drawers.iter_mut().map(|own| (own, None)).collect();
    pool::each(&mut ordering, |_, (own, order)| {
        *order = own.0.order(own.1, vocabulary)
    });
    let (mut orders, mut waiting) = (Vec::new(), Vec::new());
    for ((own, order), result) in ordering.into_iter().zip(&mut drawn) {
        if let Some(order) = order {
            orders.push(order);
            waiting.push((own, result));
        }
    }
    let tokens = match orders.is_empty() {
        true => Vec::new(),
        false => logits.draw_on_card(&orders),
    };

    let (mut rows, mut reading) = (Vec::new(), Vec::new());
    for (((drawer, row), result), token) in waiting.into_iter().zip(tokens) {
        if token.is_none() || drawer.logprobs.is_some() {
            rows.push(*row);
            reading.push((drawer, token, result));
        } else {
            *result = drawer.accept(token, &[]);
        }
    }
    let mut copy = Vec::new();
    let rows = logits.rows_at(&rows, &mut copy);
    pool::each(&mut reading, |at, (drawer, token, result)| {
        **result = drawer.accept(*token, rows[at])
    });
    drawn
}

impl Drawer {
    /// Describes the next draw, from this row of logits. Returns `None` like [`Drawer::draw`].
    fn order(&mut self, row: usize, vocabulary: usize) -> Option<Draw> {
        let grammar = self.mask()?;
        let grammar = grammar.as_ref().map(|mask| mask.words());
        let shape = self.shape;
        Some(Draw {
            row,
            temperature: if shape.temperature < row::GREEDY {
                0.0
            } else {
                shape.temperature
            },
            top_k: shape.top_k,
            min_p: shape.min_p,
            top_p: shape.top_p,
            at: uniform(self.place) as f32,
            mask: self.allowed(grammar, vocabulary),
            edits: self.edits(),
        })
    }

    /// Takes the card's answer to the last order. `logits` are read only for log-probabilities, or to
    /// explain a failure.
    fn accept(&mut self, token: Option<Token>, logits: &[f32]) -> Option<Drawn> {
        let Some(token) = token else {
            self.failure = Some(self.no_token(logits));
            return None;
        };
        let logprobs = self.logprobs.and_then(|count| score(logits, token, count));
        self.advance(token);
        Some(Drawn { token, logprobs })
    }

    /// A bit for each token that the grammar and the request allow.
    fn allowed(&self, grammar: Option<&[u32]>, vocabulary: usize) -> Option<Vec<u32>> {
        let Some(excluded) = &self.excluded else {
            return grammar.map(<[u32]>::to_vec);
        };
        let mut row = vec![0.0; vocabulary];
        grammar.into_iter().for_each(|mask| forbid(mask, &mut row));
        excluded.apply(self.place.position, &mut row);
        let word = |logits: &[f32]| {
            let bits = logits.iter().enumerate();
            bits.fold(0, |word, (bit, logit)| {
                word | u32::from(*logit == 0.0) << bit
            })
        };
        Some(row.chunks(32).map(word).collect())
    }

    fn edits(&self) -> Vec<Edit> {
        let mut edits = BTreeMap::new();
        let none = |token| Edit {
            token,
            bias: 0.0,
            repetition: 1.0,
            penalty: 0.0,
        };
        for (token, repetition, penalty) in self.penalties.iter().flat_map(|all| all.each()) {
            edits.insert(
                token,
                Edit {
                    repetition,
                    penalty,
                    ..none(token)
                },
            );
        }
        for (token, bias) in &self.bias {
            edits.entry(*token).or_insert(none(*token)).bias += bias;
        }
        edits.into_values().collect()
    }
}

#[cfg(all(test, feature = "wgpu-tests"))]
mod tests {
    use std::sync::{Mutex, MutexGuard, PoisonError};

    use izar_common::chat::Sampling;
    use izar_common::wire::agent::Device;
    use izar_kernels::cpu::isa::Isa;
    use izar_kernels::cuda::check::seeded;
    use izar_kernels::{Ops, Path, ledger};

    use super::*;
    use crate::sampler::Grammars;
    use crate::sequence::tests::job;

    const VOCABULARY: usize = 1237;

    /// Opens the card for one test at a time.
    fn card() -> (MutexGuard<'static, ()>, Ops) {
        static CARD: Mutex<()> = Mutex::new(());
        let alone = CARD.lock().unwrap_or_else(PoisonError::into_inner);
        let device =
            std::env::var("IZAR_DEVICE").map_or(Device::Wgpu, |word| word.parse().unwrap());
        let ops = Ops::open(device, Path::Kernels(Isa::Portable), false).unwrap();
        (alone, ops)
    }

    /// Draws 20 tokens on the host and on the card, where each draw has company.
    fn check(logits: &[f32], change: impl Fn(&mut Sampling)) {
        let (_alone, ops) = card();
        let mut job = job(&[1, 2, 900], &[], 100);
        job.sampling.temperature = 0.8;
        change(&mut job.sampling);
        let [mut host, mut own] =
            [(); 2].map(|()| Drawer::new(&job, &[7], &Grammars::new(None)).unwrap());
        let both = ops.tensor([&seeded(VOCABULARY, 9), logits].concat(), [2, VOCABULARY]);
        for _ in 0..20 {
            let orders = [Draw::default(), own.order(1, VOCABULARY).unwrap()];
            let token = ops.card().unwrap().draw(both.clone(), &orders)[1];
            assert_eq!(
                own.accept(token, logits),
                host.draw(logits),
                "{:?}",
                job.sampling
            );
            assert_eq!(own.failure(), host.failure());
        }
    }

    #[test]
    fn a_card_draws_the_tokens_that_the_host_draws() {
        let smooth: Vec<_> = seeded(VOCABULARY, 1).iter().map(|x| 6.0 * x).collect();
        let tied: Vec<_> = smooth.iter().map(|x| x.round()).collect();
        for logits in [&smooth, &tied] {
            check(logits, |_| {});
            check(logits, |sampling| sampling.temperature = 0.0);
            check(logits, |sampling| sampling.top_k = 5);
            check(logits, |sampling| sampling.top_k = 5000);
            check(logits, |sampling| sampling.top_p = 0.3);
            check(logits, |sampling| sampling.top_p = 1e-9);
            check(logits, |sampling| {
                (sampling.top_k, sampling.min_p, sampling.top_p) = (200, 0.2, 0.9)
            });
            check(logits, |sampling| {
                (sampling.temperature, sampling.logprobs) = (0.0, Some(3));
                sampling.logit_bias = vec![(3, 20.0), (900, 9.0), (5000, 50.0)];
                sampling.repetition_penalty = 1.3;
                (sampling.frequency_penalty, sampling.presence_penalty) = (1.5, 0.5);
            });
            check(logits, |sampling| {
                (sampling.allowed_tokens, sampling.min_tokens) = (vec![7, 40, 41, 1236], 10);
                sampling.bad_words = vec![vec![40, 41]];
            });
        }
    }

    #[test]
    fn only_the_rows_of_those_who_want_log_probabilities_are_copied() {
        const ROWS: usize = 128;
        let (_alone, ops) = card();
        let numbers = seeded(ROWS * VOCABULARY, 3);
        let logits = Logits::of(&ops, ops.tensor(numbers.clone(), [ROWS, VOCABULARY]), ROWS);
        for wanting in [vec![], vec![77], (5..ROWS).step_by(7).collect()] {
            let drawer = |row: usize| {
                let mut job = job(&[1], &[], 100);
                job.sampling.logprobs = wanting.contains(&row).then_some(2);
                Drawer::new(&job, &[], &Grammars::new(None)).unwrap()
            };
            let mut drawers: Vec<_> = (0..ROWS).map(|row| (drawer(row), row)).collect();
            let before = ledger::total();
            let drawn = draw_on_card(&logits, &mut drawers);
            let returned = (ledger::total() - before).returned_bytes as usize;
            assert_eq!(returned, 4 * (ROWS + wanting.len() * VOCABULARY));

            let on_host = |(row, logits)| drawer(row).draw(logits);
            let expected = numbers.chunks(VOCABULARY).enumerate().map(on_host);
            assert_eq!(drawn, expected.collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_card_never_draws_what_is_no_number_and_says_why_it_has_no_token() {
        let mut logits = vec![f32::NAN; VOCABULARY];
        check(&logits, |_| {});
        (logits[17], logits[18], logits[1200]) = (-3.0, f32::NEG_INFINITY, -2.5);
        check(&logits, |_| {});
        check(&logits, |sampling| sampling.allowed_tokens = vec![18]);
        logits[600] = f32::INFINITY;
        check(&logits, |_| {});
    }
}
