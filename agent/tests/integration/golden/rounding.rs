//! Bounds the error of arithmetic in few bits, in every row.
//!
//! The reference has the same rounded weights, and computes with them in f32. The tested model makes the
//! reference's choice of experts and keys (see `izar_kernels::score_replay`). What remains is the rounding of
//! activations and of the cache, so no row has an excuse.

use izar_common::wire::agent::{
    ActivationPrecision, ComputeDevice, EngineOptions, WeightQuantization,
};
use izar_formats::model::config::{AttentionSpec, LayerSpec};
use izar_kernels::score_replay::{RecordedTopKScores, TopKScoreReplay};
use izar_kernels::{DeviceOps, WeightRow};

use super::*;

/// No test accepts a larger error in any row. A row of zeros has the error 1.
const LARGEST_BOUND: f32 = 0.2;

/// The logits of some sequences of equal length, and the scores behind its choices.
pub struct Reference {
    sequences: Vec<Vec<TokenId>>,
    /// One sequence after the other.
    rows: Vec<Vec<f32>>,
    scores: RecordedTopKScores,
}

impl Reference {
    /// Computes with the weights that a model gets with these `options`. Integers are rounded in blocks,
    /// which begin where a part begins, so the reference is `split` like the model.
    pub fn new(
        folder: &Path,
        options: &ModelOptions,
        split: usize,
        sequences: Vec<Vec<TokenId>>,
    ) -> Self {
        let chunks: Vec<_> = (0..)
            .zip(&sequences)
            .map(|(id, tokens)| (id, 0, &tokens[..]))
            .collect();
        let compute = |tp_group| {
            let options = ModelOptions {
                // A checkpoint's own formats are exact in f32.
                weight_format: if options.keeps_native_format {
                    PackedWeightFormat::F32
                } else {
                    options.weight_format
                },
                int4_experts: options.int4_experts,
                importance: options.importance.clone(),
                tp_group,
                kv_cache_bytes: 8 << 20,
                ..exact(izar_kernels::BackendPreference::Reference)
            };
            let mut model = load(folder, &options).model;
            RecordedTopKScores::record(|| step(model.as_mut(), &chunks).concat())
        };
        let (rows, scores) = std::thread::scope(|scope| {
            let mut groups = group(split);
            let first = groups.next().unwrap();
            for tp_group in groups {
                scope.spawn(|| compute(tp_group));
            }
            compute(first)
        });
        Self {
            sequences,
            rows,
            scores,
        }
    }

    /// Computes the sequences together, `chunk` tokens of each in a step, with a newly loaded model.
    /// Returns the error of the worst row; as `Err` if it exceeds the `bound`.
    pub fn check(
        &self,
        loaded: LoadedModel,
        device: ComputeDevice,
        chunk: usize,
        bound: f32,
    ) -> Result<f32, f32> {
        self.judge(&self.follow(loaded, device, chunk, bound), bound)
    }

    fn follow(
        &self,
        loaded: LoadedModel,
        device: ComputeDevice,
        chunk: usize,
        bound: f32,
    ) -> Vec<Vec<f32>> {
        // Scores are about as exact as logits.
        let replay = TopKScoreReplay::new(&self.scores, 2.0 * bound, device);
        let mut model = loaded.model;
        let length = self.sequences[0].len();
        let mut got = vec![Vec::new(); self.rows.len()];
        for start in (0..length).step_by(chunk) {
            let positions = start..length.min(start + chunk);
            let chunks: Vec<_> = (0..)
                .zip(&self.sequences)
                .map(|(id, tokens)| (id, start, &tokens[positions.clone()]))
                .collect();
            let rows: Vec<usize> = (0..got.len())
                .filter(|row| positions.contains(&(row % length)))
                .collect();
            let logits = replay.run_step(&rows, || step(model.as_mut(), &chunks));
            for (row, logits) in rows.iter().zip(logits.concat()) {
                got[*row] = logits;
            }
        }
        got
    }

    fn judge(&self, got: &[Vec<f32>], bound: f32) -> Result<f32, f32> {
        assert!(bound <= LARGEST_BOUND);
        match worst_row(got, &self.rows) {
            error if error <= bound => Ok(error),
            error => Err(error),
        }
    }
}

/// Collects comparisons, so that one run shows all that fail.
#[derive(Default)]
pub struct Verdicts {
    count: usize,
    wrong: Vec<String>,
}

impl Verdicts {
    /// Takes a result of [`Reference::check`].
    pub fn add(&mut self, name: &str, result: Result<f32, f32>) {
        let (Ok(error) | Err(error)) = result;
        let line = format!("{name}: worst row {error:.5}");
        println!("{line}");
        self.count += 1;
        self.wrong.extend(result.is_err().then_some(line));
    }

    pub fn assert_all_right(self) {
        assert!(self.count > 0, "nothing was compared");
        assert!(self.wrong.is_empty(), "{:#?}", self.wrong);
    }
}

#[test]
fn every_row_stays_within_the_bound_of_its_format() {
    let mut verdicts = Verdicts::default();
    for (folder, golden) in checkpoints() {
        let prompt = &golden.cases.last().unwrap().prompt;
        for quant in [
            WeightQuantization::F16,
            WeightQuantization::Int8,
            WeightQuantization::Int4,
            WeightQuantization::Int4Experts,
        ] {
            if quant == WeightQuantization::Int4Experts && !has_experts(&folder) {
                continue;
            }
            let reference = Reference::new(&folder, &on_cpu(quant), 1, vec![prompt.clone()]);
            for (activations, bound) in bounds(&folder, quant) {
                let options = ModelOptions {
                    activations,
                    ..on_cpu(quant)
                };
                let loaded = load(&folder, &options);
                let name = folder.file_name().unwrap().display();
                verdicts.add(
                    &format!("{name} {quant}, activations {activations}"),
                    reference.check(loaded, ComputeDevice::Cpu, prompt.len(), bound),
                );
            }
        }
    }
    verdicts.assert_all_right();
}

/// Every comparison of rows goes through `judge`, with this bound or a smaller one.
#[test]
fn one_wrong_row_fails_a_comparison() {
    let mut all = checkpoints().into_iter();
    let (folder, golden) = all.find(|one| one.0.ends_with("deepseek-v4.1")).unwrap();
    let prompt = golden.cases.last().unwrap().prompt[..48].to_vec();
    let options = on_cpu(WeightQuantization::Int4);
    let reference = Reference::new(&folder, &options, 1, vec![prompt]);
    let right = reference.follow(
        load(&folder, &options),
        ComputeDevice::Cpu,
        16,
        LARGEST_BOUND,
    );
    assert!(reference.judge(&right, LARGEST_BOUND).is_ok());

    for row in 0..right.len() {
        let scaled = |factor: f32| right[row].iter().map(|logit| factor * logit).collect();
        let neighbour = right[(row + 1) % right.len()].clone();
        let mut one_nan = right[row].clone();
        one_nan[row] = f32::NAN;
        for wrong in [scaled(0.0), scaled(0.5), neighbour, one_nan] {
            let mut planted = right.clone();
            planted[row] = wrong;
            assert!(reference.judge(&planted, LARGEST_BOUND).is_err(), "{row}");
        }
    }
}

/// Following the reference must not hide a fault in the model itself.
#[test]
fn a_model_that_reads_one_wrong_token_fails_a_comparison() {
    let options = on_cpu(WeightQuantization::Int8);
    for (folder, golden) in checkpoints().iter().filter(|one| has_experts(&one.0)) {
        let prompt = golden.cases.last().unwrap().prompt[..24].to_vec();
        let mut reference = Reference::new(folder, &options, 1, vec![prompt]);
        reference.sequences[0][23] ^= 1;
        let result = reference.check(load(folder, &options), ComputeDevice::Cpu, 8, LARGEST_BOUND);
        assert!(result.is_err(), "{}: {result:?}", folder.display());
    }
}

#[test]
fn int4_experts_differs_from_int8_only_in_routed_experts() {
    let bytes = |format: PackedWeightFormat, outputs: usize, inputs: usize| {
        let ops = DeviceOps::cpu(on_cpu(WeightQuantization::Int8).kernel_choice);
        let zeros = vec![0.0; inputs];
        let layer = ops.linear(format, outputs, inputs, |_| WeightRow::F32(&zeros), None, 1);
        layer.bytes()
    };
    for (folder, golden) in checkpoints() {
        let [mut mixed, mut int8] = [WeightQuantization::Int4Experts, WeightQuantization::Int8]
            .map(|quant| load(&folder, &on_cpu(quant)).model);
        let config = WeightSource::open(&folder).unwrap().config().unwrap();
        let routed = |format: PackedWeightFormat| -> usize {
            let mixtures = config.layers.iter().filter_map(LayerSpec::moe);
            let each = mixtures.map(|experts| {
                let gate_up = bytes(format, 2 * experts.intermediate_size, config.hidden_size);
                experts.count
                    * (gate_up + bytes(format, config.hidden_size, experts.intermediate_size))
            });
            each.sum()
        };
        let expected = routed(PackedWeightFormat::Int8) - routed(PackedWeightFormat::Int4);
        let saved = int8.weight_bytes() - mixed.weight_bytes();
        assert_eq!(saved, expected, "{}", folder.display());

        let chunks = [(0, 0, &golden.cases[0].prompt[..])];
        let is_same = step(mixed.as_mut(), &chunks) == step(int8.as_mut(), &chunks);
        assert_eq!(is_same, !has_experts(&folder), "{}", folder.display());
    }
}

/// The activations to try on a CPU, each with its bound. `docs/numerics.md` has them too.
fn bounds(folder: &Path, quant: WeightQuantization) -> Vec<(ActivationPrecision, f32)> {
    let layers = WeightSource::open(folder).unwrap().config().unwrap().layers;
    let has = |kind: fn(&AttentionSpec) -> bool| layers.iter().any(|layer| kind(&layer.attention));
    if quant == WeightQuantization::F16 {
        return vec![(ActivationPrecision::Auto, 0.004)];
    }
    let wide = (ActivationPrecision::Int16, 0.004);
    // For a sequence's first token, a recurrent head returns `(q · k) v`, normalized. Where `q · k` is
    // nearly 0, 8 bits can flip that sign, so nothing is bounded. Other families test the same products.
    if has(|attention| matches!(attention, AttentionSpec::Recurrent(_))) {
        vec![wide]
    } else {
        vec![wide, (ActivationPrecision::Auto, LARGEST_BOUND)]
    }
}

fn on_cpu(quant: WeightQuantization) -> ModelOptions {
    let engine = EngineOptions {
        quant,
        cache_bytes: 8 << 20,
        ..EngineOptions::default()
    };
    ModelOptions::from_engine_options(&engine).unwrap()
}

fn has_experts(folder: &Path) -> bool {
    let config = WeightSource::open(folder).unwrap().config().unwrap();
    config.moe().is_some()
}
