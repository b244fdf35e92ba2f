//! Mixture of experts (MoE): routes each token to its top-k experts (pure), and sums their weighted results.
//!
//! A token's experts are added in the order of their indexes, and an expert takes any number of
//! tokens. So a token's result does not depend on the others in the batch.

use std::fmt::Display;

use burn::tensor::Tensor;
use izar_common::chat::TokenId;
use izar_common::image::is_placeholder;
use izar_formats::model::config::{self, RouterScoring};

use crate::cpu::experts::RoutedRow;
use crate::cpu::memory::{recycle_buffer, take_buffer};
use crate::cpu::pool;
use crate::cpu::scaling::ProfileSection;
#[cfg(feature = "gpu")]
use crate::cuda;
use crate::host::{add_scaled, sigmoid, softmax, top_k_indexes};
use crate::score_replay::{ScoreReplayHook, TopKScorerKind};
use crate::{ComputeBackend, DeviceOps, GatedMlp, Linear, LinearInput, cpu, values};

/// The rows of a layer's sum to which one task adds an expert's results. An expert has only a few of them.
const SCATTERED_ROWS_PER_TASK: usize = 64;

/// The router, the routed experts and the shared expert of a layer.
#[derive(Debug)]
pub struct MoeLayer {
    /// Computes a score for each expert, in f32.
    router: Linear,
    routed: RoutedExperts,
    /// The shared expert, which every token uses.
    shared: Option<GatedMlp>,
}

/// Selects the experts of a token.
pub struct MoeRouter {
    pub config: config::MoeSpec,
    /// Computes a score for each expert, in f32.
    pub gate: Linear,
    /// Affects which experts are chosen, but not their weights. `[experts]`, or `[2, experts]` if the
    /// tokens of images have their own.
    pub bias: Option<Vec<f32>>,
    /// The experts of each token, `[vocab_size, per_token]`, in a layer with hash routing.
    pub hash_table: Option<Vec<u32>>,
}

#[derive(Debug)]
enum RoutedExperts {
    Host(HostRoutedExperts),
    #[cfg(feature = "gpu")]
    Gpu(Box<cuda::GpuExperts>),
}

/// Routed experts whose routing runs on the host.
#[derive(Debug)]
struct HostRoutedExperts {
    config: config::MoeSpec,
    bias: Option<Vec<f32>>,
    hash_table: Option<Vec<u32>>,
    /// The experts of this rank, from `first_expert` on.
    experts: Vec<GatedMlp>,
    first_expert: usize,
}

impl MoeLayer {
    /// Takes this rank's `experts`, from the index `first_expert` on. On a CPU, they may be a part of each expert's
    /// width. `make_error` makes an error from the reason why a GPU cannot hold them.
    pub fn new<E>(
        ops: &DeviceOps,
        router: MoeRouter,
        first_expert: usize,
        experts: impl ExactSizeIterator<Item = Result<GatedMlp, E>>,
        shared: Option<GatedMlp>,
        make_error: impl Fn(&dyn Display) -> E,
    ) -> Result<Self, E> {
        let host_experts = HostRoutedExperts {
            config: router.config,
            bias: router.bias,
            hash_table: router.hash_table,
            experts: Vec::new(),
            first_expert,
        };
        Ok(Self {
            router: router.gate,
            routed: RoutedExperts::load(ops, host_experts, experts, make_error)?,
            shared,
        })
    }

    /// Computes the block and adds it to `residual`. Both `x` and `residual` are `[rows, hidden]`.
    pub fn forward_add_residual(
        &self,
        ops: &DeviceOps,
        x: LinearInput,
        residual: Tensor<2>,
    ) -> Tensor<2> {
        let _section = ProfileSection::Experts.enter();
        match &self.routed {
            RoutedExperts::Host(host_experts) => {
                let shape = residual.dims();
                let inputs = [x.into_tensor(), residual].map(cpu::into_host_tensor);
                let [rows, residual] = inputs.each_ref().map(cpu::as_f32_slice);
                let mut sum = host_experts.route_and_sum(
                    ops,
                    rows,
                    self.router.forward_on_host(ops, rows),
                    &[],
                );
                pool::for_each_chunk(&mut sum, shape[1], |row, sum| {
                    add_scaled(sum, 1.0, &residual[row * shape[1]..]);
                });
                let sum = self.add_shared_expert(ops, rows, sum);
                inputs.into_iter().for_each(cpu::recycle_tensor);
                ops.tensor(sum, shape)
            }
            #[cfg(feature = "gpu")]
            RoutedExperts::Gpu(experts) => {
                experts.prepare_input(&x);
                let sum = experts.forward_add_residual(
                    x.clone(),
                    self.router.forward(x.clone()),
                    None,
                    residual,
                );
                match &self.shared {
                    Some(shared) => shared.forward_add_residual(ops, x, sum),
                    None => sum,
                }
            }
        }
    }

    /// Computes the block for `x`, `[tokens, hidden]`, in host memory.
    pub fn forward(&self, ops: &DeviceOps, x: Vec<f32>, tokens: &[TokenId]) -> Vec<f32> {
        let _section = ProfileSection::Experts.enter();
        match &self.routed {
            RoutedExperts::Host(host_experts) => {
                let sum = host_experts.route_and_sum(
                    ops,
                    &x,
                    self.router.forward_on_host(ops, &x),
                    tokens,
                );
                let sum = self.add_shared_expert(ops, &x, sum);
                recycle_buffer(x);
                sum
            }
            #[cfg(feature = "gpu")]
            RoutedExperts::Gpu(_) => {
                let shape = [tokens.len(), x.len() / tokens.len()];
                let tokens = self.router.on_gpu().gpu().upload_words(tokens.to_vec());
                values(self.forward_on_gpu(ops, ops.tensor(x, shape).into(), &tokens))
            }
        }
    }

    /// Like [`MoeLayer::forward`], for rows and tokens on a GPU.
    #[cfg(feature = "gpu")]
    pub fn forward_on_gpu(
        &self,
        ops: &DeviceOps,
        x: LinearInput,
        tokens: &cuda::GpuBuffer,
    ) -> Tensor<2> {
        let RoutedExperts::Gpu(experts) = &self.routed else {
            unreachable!("a model has experts of its own backend")
        };
        experts.prepare_input(&x);
        let shared = match &self.shared {
            Some(shared) => shared.forward(ops, x.clone()),
            None => self.router.on_gpu().gpu().zeros(x.rows.dims()),
        };
        experts.forward_add_residual(x.clone(), self.router.forward(x), Some(tokens), shared)
    }

    fn add_shared_expert(&self, ops: &DeviceOps, x: &[f32], residual: Vec<f32>) -> Vec<f32> {
        match &self.shared {
            Some(shared) => shared.forward_add_residual_on_host(ops, x, residual),
            None => residual,
        }
    }

    pub fn bytes(&self) -> usize {
        let routed: usize = match &self.routed {
            RoutedExperts::Host(host_experts) => {
                host_experts.experts.iter().map(GatedMlp::bytes).sum()
            }
            #[cfg(feature = "gpu")]
            RoutedExperts::Gpu(experts) => experts.bytes(),
        };
        self.router.bytes() + routed + self.shared.as_ref().map_or(0, GatedMlp::bytes)
    }
}

impl RoutedExperts {
    /// Completes `host_experts` with its `experts`. A GPU stacks them as they are read.
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    fn load<E>(
        ops: &DeviceOps,
        host_experts: HostRoutedExperts,
        experts: impl ExactSizeIterator<Item = Result<GatedMlp, E>>,
        make_error: impl Fn(&dyn Display) -> E,
    ) -> Result<Self, E> {
        match &ops.backend {
            ComputeBackend::Reference | ComputeBackend::Cpu(_) => {
                Ok(Self::Host(HostRoutedExperts {
                    experts: experts.collect::<Result<_, _>>()?,
                    ..host_experts
                }))
            }
            #[cfg(feature = "gpu")]
            ComputeBackend::Gpu(gpu) => {
                let mut swiglu_limit = None;
                let mut stacks = [(); 2].map(|()| cuda::MatrixStackBuilder::new(experts.len()));
                for expert in experts {
                    let expert = expert?;
                    swiglu_limit = expert.swiglu_limit;
                    for (stack, linear) in stacks.iter_mut().zip([expert.gate_up, expert.down]) {
                        let pushed = stack.push(linear.on_gpu());
                        pushed.map_err(|reason| make_error(&reason))?;
                    }
                }
                let [gate_up, down] = stacks.map(cuda::MatrixStackBuilder::finish);
                let experts = cuda::GpuExperts::new(
                    gpu,
                    &host_experts.config,
                    (
                        host_experts.bias.as_deref(),
                        host_experts.hash_table.as_deref(),
                    ),
                    gate_up.zip(down).map(Into::into),
                    host_experts.first_expert,
                    swiglu_limit,
                );
                Ok(Self::Gpu(experts.into()))
            }
        }
    }
}

impl HostRoutedExperts {
    /// The weighted sum of each row's experts. Only a layer with a hash table or two biases needs the `tokens`.
    fn route_and_sum(
        &self,
        ops: &DeviceOps,
        x: &[f32],
        mut logits: Vec<f32>,
        tokens: &[TokenId],
    ) -> Vec<f32> {
        let config = &self.config;
        let hook = ScoreReplayHook::for_scorer(TopKScorerKind::Router);
        let hidden = x.len() * config.count / logits.len();
        let rows = logits.chunks_exact_mut(config.count).enumerate();
        let chosen = pool::map(rows, |(row, logits)| {
            hook.record_or_replace(row, logits);
            match &self.hash_table {
                Some(table) => {
                    let fixed =
                        &table[tokens[row] as usize * config.per_token..][..config.per_token];
                    routing_weights(
                        config,
                        &router_scores(config, logits),
                        fixed.iter().map(|i| *i as usize).collect(),
                    )
                }
                None => {
                    let bias = self.bias.as_deref().map(|bias| bias.split_at(config.count));
                    let bias = bias.map(|(text, image)| {
                        if !image.is_empty() && is_placeholder(tokens[row]) {
                            image
                        } else {
                            text
                        }
                    });
                    select_experts(config, bias, logits)
                }
            }
        });
        recycle_buffer(logits);

        // For each expert, the rows that use it and their weights.
        let mut assignments = vec![Vec::new(); config.count];
        for (row, chosen) in chosen.into_iter().enumerate() {
            for SelectedExpert { expert, weight } in chosen {
                assignments[expert].push(RoutedRow { row, weight });
            }
        }
        self.run_experts(ops, x, hidden, &assignments[self.first_expert..])
    }

    /// Sums this rank's experts for their `assignments`: the rows that use each expert, with their weights.
    fn run_experts(
        &self,
        ops: &DeviceOps,
        x: &[f32],
        hidden: usize,
        assignments: &[Vec<RoutedRow>],
    ) -> Vec<f32> {
        let mut sum = take_buffer(x.len());
        pool::for_each_chunk(&mut sum, hidden, |_, sum| sum.fill(0.0));
        let used = self
            .experts
            .iter()
            .zip(assignments)
            .filter(|(_, assignments)| !assignments.is_empty());
        let packed = used.clone().map(|(expert, assignments)| {
            Some(cpu::experts::RoutedExpert {
                gate_up: expert.gate_up.on_cpu()?,
                down: expert.down.on_cpu()?,
                swiglu_limit: expert.swiglu_limit,
                routed_rows: assignments,
            })
        });
        if let (ComputeBackend::Cpu(isa), Some(packed)) =
            (&ops.backend, packed.collect::<Option<Vec<_>>>())
        {
            cpu::experts::accumulate(*isa, &packed, x, &mut sum);
            return sum;
        }
        for (expert, assignments) in used {
            let mut expert_input = take_buffer(assignments.len() * hidden);
            pool::for_each_chunk(&mut expert_input, hidden, |index, expert_input| {
                expert_input.copy_from_slice(&x[assignments[index].row * hidden..][..hidden]);
            });
            let y =
                values(expert.forward(ops, ops.tensor(expert_input, [assignments.len(), hidden])));
            scatter_add(&mut sum, hidden, assignments, &y);
            recycle_buffer(y);
        }
        sum
    }
}

/// Adds an expert's results `y`, `[assignments, hidden]`, to their rows of `sum`. `assignments` are ordered by row.
fn scatter_add(sum: &mut [f32], hidden: usize, assignments: &[RoutedRow], y: &[f32]) {
    pool::for_each_chunk(sum, SCATTERED_ROWS_PER_TASK * hidden, |task, sum| {
        let first_row = task * SCATTERED_ROWS_PER_TASK;
        let [from, to] = [first_row, first_row + SCATTERED_ROWS_PER_TASK]
            .map(|row| assignments.partition_point(|routed| routed.row < row));
        let results = y[from * hidden..].chunks_exact(hidden);
        for (RoutedRow { row, weight }, y) in assignments[from..to].iter().zip(results) {
            sum[(row - first_row) * hidden..][..hidden]
                .iter_mut()
                .zip(y)
                .for_each(|(sum, y)| *sum += weight * y);
        }
    });
}

/// One of the experts that a token is routed to.
#[derive(Debug)]
struct SelectedExpert {
    expert: usize,
    weight: f32,
}

/// Chooses the experts for a token from the router's logits, `[experts]`. Returns them with their
/// weights, ordered by index.
///
/// Sources: DeepSeek-V2 (2024) section 2.2, DeepSeek-V3 (2024) section 2.1.2; the constants as in
/// transformers.
fn select_experts(
    config: &config::MoeSpec,
    bias: Option<&[f32]>,
    logits: &[f32],
) -> Vec<SelectedExpert> {
    let scores = router_scores(config, logits);
    let mut selection_scores = scores.clone();
    if let Some(bias) = bias {
        selection_scores
            .iter_mut()
            .zip(bias)
            .for_each(|(score, bias)| *score += bias);
    }
    if config.groups > 1 {
        keep_top_groups(config, &mut selection_scores);
    }
    routing_weights(
        config,
        &scores,
        top_k_indexes(&selection_scores, config.per_token),
    )
}

fn router_scores(config: &config::MoeSpec, logits: &[f32]) -> Vec<f32> {
    let softplus = |x: f32| x.max(0.0) + (-x.abs()).exp().ln_1p();
    match config.scoring {
        RouterScoring::Softmax => softmax(logits),
        RouterScoring::Sigmoid => logits.iter().map(|x| sigmoid(*x)).collect(),
        RouterScoring::SqrtSoftplus => logits.iter().map(|x| softplus(*x).sqrt()).collect(),
    }
}

fn routing_weights(
    config: &config::MoeSpec,
    scores: &[f32],
    mut chosen: Vec<usize>,
) -> Vec<SelectedExpert> {
    chosen.sort_unstable();
    let total: f32 = chosen.iter().map(|i| scores[*i]).sum();
    let scale = if config.normalized {
        config.scale / (total + 1e-20)
    } else {
        config.scale
    };
    chosen
        .into_iter()
        .map(|expert| SelectedExpert {
            expert,
            weight: scores[expert] * scale,
        })
        .collect()
}

/// Excludes the experts outside of the best groups.
fn keep_top_groups(config: &config::MoeSpec, selection_scores: &mut [f32]) {
    let group_size = selection_scores.len() / config.groups;
    let count = match config.scoring {
        RouterScoring::Softmax => 1,
        RouterScoring::Sigmoid | RouterScoring::SqrtSoftplus => 2,
    };
    let best = |group: &[f32]| {
        top_k_indexes(group, count)
            .into_iter()
            .map(|i| group[i])
            .sum()
    };
    let groups: Vec<f32> = selection_scores
        .chunks_exact(group_size)
        .map(best)
        .collect();
    let top_groups = top_k_indexes(&groups, config.top_k_groups);
    for (group, selection_scores) in selection_scores.chunks_exact_mut(group_size).enumerate() {
        if !top_groups.contains(&group) {
            selection_scores.fill(f32::NEG_INFINITY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(
        scoring: RouterScoring,
        groups: usize,
        top_k_groups: usize,
        normalized: bool,
    ) -> config::MoeSpec {
        config::MoeSpec {
            count: 4,
            per_token: 2,
            intermediate_size: 1,
            shared: 0,
            scoring,
            groups,
            top_k_groups,
            normalized,
            scale: 2.0,
            is_hashed: false,
            swiglu_limit: None,
        }
    }
    fn check(got: Vec<SelectedExpert>, expected: &[(usize, f32)]) {
        assert_eq!(got.len(), expected.len(), "{got:?}");
        for (selected, (expert, weight)) in got.iter().zip(expected) {
            assert!(
                selected.expert == *expert && (selected.weight - weight).abs() < 1e-6,
                "{got:?} {expected:?}"
            );
        }
    }

    #[test]
    fn the_best_are_chosen_and_weighted_by_their_share() {
        let logits = [4.0_f32.ln(), 0.0, 2.0_f32.ln(), 0.0];
        check(
            select_experts(&rule(RouterScoring::Softmax, 1, 1, false), None, &logits),
            &[(0, 1.0), (2, 0.5)],
        );
        check(
            select_experts(&rule(RouterScoring::Softmax, 1, 1, true), None, &logits),
            &[(0, 4.0 / 3.0), (2, 2.0 / 3.0)],
        );
    }

    #[test]
    fn among_equals_the_first_are_chosen() {
        let chosen = select_experts(&rule(RouterScoring::Softmax, 1, 1, false), None, &[0.0; 4]);
        check(chosen, &[(0, 0.5), (1, 0.5)]);
    }

    #[test]
    fn groups_limit_the_choice() {
        // The best and the second best are in different groups, of which only one is kept.
        let logits = [3.0, 0.0, 2.0, 2.0];
        let chosen = |scoring| {
            let chosen = select_experts(&rule(scoring, 2, 1, false), None, &logits);
            chosen
                .into_iter()
                .map(|selected| selected.expert)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            chosen(RouterScoring::Softmax),
            [0, 1],
            "by the best of a group"
        );
        assert_eq!(
            chosen(RouterScoring::Sigmoid),
            [2, 3],
            "by the best two of a group"
        );
    }

    #[test]
    fn a_bias_affects_only_the_choice() {
        let chosen = select_experts(
            &rule(RouterScoring::Sigmoid, 1, 1, false),
            Some(&[0.0, 5.0, 0.0, 0.0]),
            &[0.0; 4],
        );
        check(chosen, &[(0, 1.0), (1, 1.0)]);
    }

    #[test]
    fn each_result_is_added_to_its_own_row() {
        // A hash table may name an expert twice.
        let edge = SCATTERED_ROWS_PER_TASK;
        let rows = [0, edge - 1, edge, edge, 3 * edge];
        let assignments = rows.map(|row| RoutedRow { row, weight: 2.0 });
        let y: Vec<f32> = (1..=10_u8).map(f32::from).collect();
        let mut sum = vec![1.0_f32; (3 * edge + 1) * 2];
        let mut expected = sum.clone();
        for (at, y) in y.iter().enumerate() {
            expected[rows[at / 2] * 2 + at % 2] += 2.0 * y;
        }
        scatter_add(&mut sum, 2, &assignments, &y);
        assert_eq!(sum, expected);
    }

    #[test]
    fn nan_does_not_break_the_choice() {
        let chosen = select_experts(
            &rule(RouterScoring::Softmax, 1, 1, false),
            None,
            &[f32::NAN; 4],
        );
        assert_eq!(chosen.len(), 2);
    }
}
