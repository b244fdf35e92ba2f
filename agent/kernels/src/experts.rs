//! A mixture of experts: chooses a few feed-forward blocks for each token (pure), and sums their
//! results.
//!
//! A token's experts are added in the order of their indexes, and an expert takes any number of
//! tokens. So a token's result does not depend on the others in the batch.

use std::fmt::Display;

use burn::tensor::Tensor;
use izar_common::chat::Token;
use izar_common::image::is_placeholder;
use izar_formats::model::config::{self, Scoring};

use crate::choices::{Chooser, Visit};
use crate::cpu::division::Part;
use crate::cpu::memory::{room, spare};
use crate::cpu::pool;
#[cfg(feature = "gpu")]
use crate::cuda;
use crate::host::{add_scaled, largest, sigmoid, softmax};
use crate::{Backend, Input, Linear, Mlp, Ops, cpu, values};

/// The experts of a layer.
#[derive(Debug)]
pub struct Experts {
    /// Computes a score for each expert, in f32.
    router: Linear,
    routed: Routed,
    /// An additional block that every token uses.
    shared: Option<Mlp>,
}

/// What chooses the experts of a token.
pub struct Router {
    pub rule: config::Experts,
    /// Computes a score for each expert, in f32.
    pub gate: Linear,
    /// Affects which experts are chosen, but not their weights. `[experts]`, or `[2, experts]` if the
    /// tokens of images have their own.
    pub bias: Option<Vec<f32>>,
    /// The experts of each token, `[vocabulary, per_token]`, in a layer that does not choose them.
    pub table: Option<Vec<u32>>,
}

#[derive(Debug)]
enum Routed {
    Host(Blocks),
    #[cfg(feature = "gpu")]
    Card(Box<cuda::Experts>),
}

/// Experts that the host chooses.
#[derive(Debug)]
struct Blocks {
    rule: config::Experts,
    bias: Option<Vec<f32>>,
    table: Option<Vec<u32>>,
    /// The experts of this process, from `first` on.
    experts: Vec<Mlp>,
    first: usize,
}

impl Experts {
    /// Takes this process's `experts`, from the index `first` on. `refuse` makes an error from the
    /// reason why a card cannot hold them.
    pub fn new<E>(
        ops: &Ops,
        router: Router,
        first: usize,
        experts: impl ExactSizeIterator<Item = Result<Mlp, E>>,
        shared: Option<Mlp>,
        refuse: impl Fn(&dyn Display) -> E,
    ) -> Result<Self, E> {
        let blocks = Blocks {
            rule: router.rule,
            bias: router.bias,
            table: router.table,
            experts: Vec::new(),
            first,
        };
        Ok(Self {
            router: router.gate,
            routed: Routed::load(ops, blocks, experts, refuse)?,
            shared,
        })
    }

    /// Computes the block and adds it to `residual`. Both `x` and `residual` are `[rows, hidden]`.
    pub fn forward_onto(&self, ops: &Ops, x: Input, residual: Tensor<2>) -> Tensor<2> {
        let _part = Part::Experts.enter();
        match &self.routed {
            Routed::Host(blocks) => {
                let shape = residual.dims();
                let inputs = [x.into_tensor(), residual].map(cpu::primitive);
                let [rows, residual] = inputs.each_ref().map(cpu::slice);
                let mut sum = blocks.sum(ops, rows, self.router.apply(ops, rows), &[]);
                pool::chunks(&mut sum, shape[1], |row, sum| {
                    add_scaled(sum, 1.0, &residual[row * shape[1]..]);
                });
                let sum = self.shared_onto(ops, rows, sum);
                inputs.into_iter().for_each(cpu::done);
                ops.tensor(sum, shape)
            }
            #[cfg(feature = "gpu")]
            Routed::Card(experts) => {
                let sum =
                    experts.forward_onto(x.clone(), self.router.forward(x.clone()), None, residual);
                match &self.shared {
                    Some(shared) => shared.forward_onto(ops, x, sum),
                    None => sum,
                }
            }
        }
    }

    /// Computes the block for `x`, `[tokens, hidden]`, in host memory.
    pub fn forward(&self, ops: &Ops, x: Vec<f32>, tokens: &[Token]) -> Vec<f32> {
        let _part = Part::Experts.enter();
        match &self.routed {
            Routed::Host(blocks) => {
                let sum = blocks.sum(ops, &x, self.router.apply(ops, &x), tokens);
                let sum = self.shared_onto(ops, &x, sum);
                spare(x);
                sum
            }
            #[cfg(feature = "gpu")]
            Routed::Card(_) => {
                let shape = [tokens.len(), x.len() / tokens.len()];
                let tokens = self.router.on_card().card().words(tokens.to_vec());
                values(self.forward_on_card(ops, ops.tensor(x, shape).into(), &tokens))
            }
        }
    }

    /// Like [`Experts::forward`], for rows and tokens on a card.
    #[cfg(feature = "gpu")]
    pub fn forward_on_card(&self, ops: &Ops, x: Input, tokens: &cuda::Buffer) -> Tensor<2> {
        let Routed::Card(experts) = &self.routed else {
            unreachable!("a model has experts of its own backend")
        };
        let shared = match &self.shared {
            Some(shared) => shared.forward(ops, x.clone()),
            None => self.router.on_card().card().zeros(x.rows.dims()),
        };
        experts.forward_onto(x.clone(), self.router.forward(x), Some(tokens), shared)
    }

    fn shared_onto(&self, ops: &Ops, x: &[f32], residual: Vec<f32>) -> Vec<f32> {
        match &self.shared {
            Some(shared) => shared.apply_onto(ops, x, residual),
            None => residual,
        }
    }

    pub fn bytes(&self) -> usize {
        let routed: usize = match &self.routed {
            Routed::Host(blocks) => blocks.experts.iter().map(Mlp::bytes).sum(),
            #[cfg(feature = "gpu")]
            Routed::Card(experts) => experts.bytes(),
        };
        self.router.bytes() + routed + self.shared.as_ref().map_or(0, Mlp::bytes)
    }
}

impl Routed {
    /// Completes `blocks` with its `experts`. A card stacks them as they are read.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    fn load<E>(
        ops: &Ops,
        blocks: Blocks,
        experts: impl ExactSizeIterator<Item = Result<Mlp, E>>,
        refuse: impl Fn(&dyn Display) -> E,
    ) -> Result<Self, E> {
        match &ops.backend {
            Backend::Reference | Backend::Cpu(_) => Ok(Self::Host(Blocks {
                experts: experts.collect::<Result<_, _>>()?,
                ..blocks
            })),
            #[cfg(feature = "gpu")]
            Backend::Card(card) => {
                let mut limit = None;
                let mut stacks = [(); 2].map(|()| cuda::Stack::new(experts.len()));
                for expert in experts {
                    let expert = expert?;
                    limit = expert.limit;
                    for (stack, linear) in stacks.iter_mut().zip([expert.gate_up, expert.down]) {
                        let pushed = stack.push(linear.on_card());
                        pushed.map_err(|why| refuse(&why))?;
                    }
                }
                let [gate_up, down] = stacks.map(cuda::Stack::finish);
                let experts = cuda::Experts::new(
                    card,
                    &blocks.rule,
                    (blocks.bias.as_deref(), blocks.table.as_deref()),
                    gate_up.zip(down).map(Into::into),
                    blocks.first,
                    limit,
                );
                Ok(Self::Card(experts.into()))
            }
        }
    }
}

impl Blocks {
    /// The weighted sum of each row's experts. Only a layer with a table or two biases needs the
    /// `tokens`.
    fn sum(&self, ops: &Ops, x: &[f32], mut logits: Vec<f32>, tokens: &[Token]) -> Vec<f32> {
        let rule = &self.rule;
        let visit = Visit::of(Chooser::Router);
        let hidden = x.len() * rule.count / logits.len();
        let rows = logits.chunks_exact_mut(rule.count).enumerate();
        let chosen = pool::map(rows, |(row, logits)| {
            visit.settle(row, logits);
            match &self.table {
                Some(table) => {
                    let fixed = &table[tokens[row] as usize * rule.per_token..][..rule.per_token];
                    weigh(
                        rule,
                        &scores(rule, logits),
                        fixed.iter().map(|i| *i as usize).collect(),
                    )
                }
                None => {
                    let bias = self.bias.as_deref().map(|bias| bias.split_at(rule.count));
                    let bias = bias.map(|(text, image)| {
                        match !image.is_empty() && is_placeholder(tokens[row]) {
                            true => image,
                            false => text,
                        }
                    });
                    choose(rule, bias, logits)
                }
            }
        });
        spare(logits);

        // For each expert, the rows that use it and their weights.
        let mut users = vec![Vec::new(); rule.count];
        for (row, chosen) in chosen.into_iter().enumerate() {
            for (expert, weight) in chosen {
                users[expert].push((row, weight));
            }
        }
        self.compute(ops, x, hidden, &users[self.first..])
    }

    /// Sums this process's experts for their `users`.
    fn compute(
        &self,
        ops: &Ops,
        x: &[f32],
        hidden: usize,
        users: &[Vec<(usize, f32)>],
    ) -> Vec<f32> {
        let mut sum = room(x.len());
        pool::chunks(&mut sum, hidden, |_, sum| sum.fill(0.0));
        let used = self
            .experts
            .iter()
            .zip(users)
            .filter(|(_, users)| !users.is_empty());
        let packed = used.clone().map(|(expert, users)| {
            Some(cpu::experts::Expert {
                gate_up: expert.gate_up.on_cpu()?,
                down: expert.down.on_cpu()?,
                limit: expert.limit,
                users,
            })
        });
        if let (Backend::Cpu(isa), Some(packed)) =
            (&ops.backend, packed.collect::<Option<Vec<_>>>())
        {
            cpu::experts::add(*isa, &packed, x, &mut sum);
            return sum;
        }
        for (expert, users) in used {
            let mut own = room(users.len() * hidden);
            for (own, (row, _)) in own.chunks_exact_mut(hidden).zip(users) {
                own.copy_from_slice(&x[row * hidden..][..hidden]);
            }
            let y = values(expert.forward(ops, ops.tensor(own, [users.len(), hidden])));
            for ((row, weight), y) in users.iter().zip(y.chunks_exact(hidden)) {
                sum[row * hidden..][..hidden]
                    .iter_mut()
                    .zip(y)
                    .for_each(|(sum, y)| *sum += weight * y);
            }
            spare(y);
        }
        sum
    }
}

/// Chooses the experts for a token from the router's logits, `[experts]`. Returns them with their
/// weights, ordered by index.
///
/// Sources: DeepSeek-V2 (2024) section 2.2, DeepSeek-V3 (2024) section 2.1.2; the constants as in
/// transformers.
fn choose(rule: &config::Experts, bias: Option<&[f32]>, logits: &[f32]) -> Vec<(usize, f32)> {
    let scores = scores(rule, logits);
    let mut ranks = scores.clone();
    if let Some(bias) = bias {
        ranks
            .iter_mut()
            .zip(bias)
            .for_each(|(rank, bias)| *rank += bias);
    }
    if rule.groups > 1 {
        keep_groups(rule, &mut ranks);
    }
    weigh(rule, &scores, largest(&ranks, rule.per_token))
}

fn scores(rule: &config::Experts, logits: &[f32]) -> Vec<f32> {
    let softplus = |x: f32| x.max(0.0) + (-x.abs()).exp().ln_1p();
    match rule.scoring {
        Scoring::Softmax => softmax(logits),
        Scoring::Sigmoid => logits.iter().map(|x| sigmoid(*x)).collect(),
        Scoring::SqrtSoftplus => logits.iter().map(|x| softplus(*x).sqrt()).collect(),
    }
}

fn weigh(rule: &config::Experts, scores: &[f32], mut chosen: Vec<usize>) -> Vec<(usize, f32)> {
    chosen.sort_unstable();
    let total: f32 = chosen.iter().map(|i| scores[*i]).sum();
    let scale = if rule.normalized {
        rule.scale / (total + 1e-20)
    } else {
        rule.scale
    };
    chosen.into_iter().map(|i| (i, scores[i] * scale)).collect()
}

/// Excludes the experts outside of the best groups.
fn keep_groups(rule: &config::Experts, ranks: &mut [f32]) {
    let size = ranks.len() / rule.groups;
    let count = match rule.scoring {
        Scoring::Softmax => 1,
        Scoring::Sigmoid | Scoring::SqrtSoftplus => 2,
    };
    let best = |group: &[f32]| largest(group, count).into_iter().map(|i| group[i]).sum();
    let groups: Vec<f32> = ranks.chunks_exact(size).map(best).collect();
    let kept = largest(&groups, rule.groups_kept);
    for (group, ranks) in ranks.chunks_exact_mut(size).enumerate() {
        if !kept.contains(&group) {
            ranks.fill(f32::NEG_INFINITY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(
        scoring: Scoring,
        groups: usize,
        groups_kept: usize,
        normalized: bool,
    ) -> config::Experts {
        config::Experts {
            count: 4,
            per_token: 2,
            intermediate: 1,
            shared: 0,
            scoring,
            groups,
            groups_kept,
            normalized,
            scale: 2.0,
            is_hashed: false,
            swiglu_limit: None,
        }
    }
    fn check(got: Vec<(usize, f32)>, expected: &[(usize, f32)]) {
        assert_eq!(got.len(), expected.len(), "{got:?}");
        for (a, b) in got.iter().zip(expected) {
            assert!(
                a.0 == b.0 && (a.1 - b.1).abs() < 1e-6,
                "{got:?} {expected:?}"
            );
        }
    }

    #[test]
    fn the_best_are_chosen_and_weighted_by_their_share() {
        let logits = [4.0_f32.ln(), 0.0, 2.0_f32.ln(), 0.0];
        check(
            choose(&rule(Scoring::Softmax, 1, 1, false), None, &logits),
            &[(0, 1.0), (2, 0.5)],
        );
        check(
            choose(&rule(Scoring::Softmax, 1, 1, true), None, &logits),
            &[(0, 4.0 / 3.0), (2, 2.0 / 3.0)],
        );
    }

    #[test]
    fn among_equals_the_first_are_chosen() {
        let chosen = choose(&rule(Scoring::Softmax, 1, 1, false), None, &[0.0; 4]);
        check(chosen, &[(0, 0.5), (1, 0.5)]);
    }

    #[test]
    fn groups_limit_the_choice() {
        // The best and the second best are in different groups, of which only one is kept.
        let logits = [3.0, 0.0, 2.0, 2.0];
        let chosen = |scoring| {
            let chosen = choose(&rule(scoring, 2, 1, false), None, &logits);
            chosen.into_iter().map(|(i, _)| i).collect::<Vec<_>>()
        };
        assert_eq!(chosen(Scoring::Softmax), [0, 1], "by the best of a group");
        assert_eq!(
            chosen(Scoring::Sigmoid),
            [2, 3],
            "by the best two of a group"
        );
    }

    #[test]
    fn a_bias_affects_only_the_choice() {
        let chosen = choose(
            &rule(Scoring::Sigmoid, 1, 1, false),
            Some(&[0.0, 5.0, 0.0, 0.0]),
            &[0.0; 4],
        );
        check(chosen, &[(0, 1.0), (1, 1.0)]);
    }

    #[test]
    fn nan_does_not_break_the_choice() {
        let chosen = choose(&rule(Scoring::Softmax, 1, 1, false), None, &[f32::NAN; 4]);
        assert_eq!(chosen.len(), 2);
    }
}
