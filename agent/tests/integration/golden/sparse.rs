//! DeepSeek V3.2, V4 and V4.1 on one GPU and split over several. It needs four GPUs: `tests/gpu/run
//! sparse` simulates them.

use izar_common::wire::agent::{
    ComputeDevice, EngineOptions, KernelBackend, KvCacheDtype, WeightQuantization,
};
use izar_kernels::{GpuSamplingParams, gpu_counters};

use super::pairs::on_gpus;
use super::*;

/// The last tokens of a prompt, which are decoded one by one. They complete a group of four.
const DECODED: usize = 5;

#[test]
fn logits_agree_in_any_batch_and_a_decode_step_waits_once() {
    let _turn = gpu::turn();
    for (folder, golden) in families() {
        let case = golden.cases.last().unwrap();
        let mut cpu = load(
            &folder,
            &exact(izar_kernels::BackendPreference::Kernels(Isa::best())),
        );
        let expected = step(cpu.model.as_mut(), &[(0, 0, &case.prompt)]).remove(0);
        for split in [1, 3] {
            let rows = whole_and_decoded(&folder, &golden, &engine(split));
            let name = format!("{} on {split} cards", folder.display());
            check_rows(&name, case, &rows);
            let error = worst_row(&rows, &expected);
            println!("{name}: worst row {error:e}");
            assert!(error <= TOLERANCE, "{name}: worst row {error}");
        }
    }
}

/// The batch is so large that the GPUs exchange slices.
#[test]
fn sums_in_bf16_are_near_and_have_the_same_bits_in_any_batch() {
    let _turn = gpu::turn();
    let devices = [0, 1, 2, 3].map(ComputeDevice::Cuda);
    let terms = [0, 1, 2, 3].map(|seed| izar_kernels::cuda::check::seeded_values(2100 * 65, seed));
    let exact: Vec<f32> = (0..65)
        .map(|at| terms.iter().map(|own| own[at]).sum())
        .collect();
    let rings = izar_kernels::cuda::NcclCommunicator::connect(&devices, true).unwrap();
    std::thread::scope(|scope| {
        for (communicator, own) in rings.iter().zip(&terms) {
            scope.spawn(|| {
                let [alone, batch] = [1, 2100].map(|rows| {
                    let part = communicator
                        .gpu()
                        .tensor(own[..rows * 65].to_vec(), [rows, 65]);
                    izar_kernels::values(communicator.all_reduce_output(part, None))
                });
                assert_eq!(alone, batch[..65]);
                assert!(batch.iter().all(|sum| sum.is_finite()));
                assert!(alone.iter().all(|sum| sum.to_bits() << 16 == 0));
                assert!(distance(&alone, &exact) < 0.01);
            });
        }
    });
}

/// Two jobs do not fit at once, and the third resumes from what the first has left in the cache.
#[test]
fn answers_agree_after_preemption_and_from_a_checkpoint() {
    let _turn = gpu::turn();
    for (folder, golden) in families().skip(1) {
        let case = golden.cases.last().unwrap();
        let blocks = 2 * case.prompt.len().div_ceil(izar_kernels::BLOCK_TOKENS) + 1;
        let cases = [(0, 0), (1, 0), (0, 5)];
        let jobs = cases.map(|(tenant, delivered)| WorkerJob {
            cache_salt: [tenant; 16],
            ..job(case, delivered)
        });
        let options = ModelOptions {
            max_context: case.prompt.len() + case.greedy.len(),
            ..ModelOptions::from_engine_options(&engine(1)).unwrap()
        };
        let answers = answers_with(options, folder.clone(), (2, blocks), jobs.into());
        for ((tokens, _), (_, delivered)) in answers.into_iter().zip(cases) {
            assert_eq!(tokens, case.greedy[delivered..], "{}", folder.display());
        }
    }
}

fn families() -> impl Iterator<Item = (PathBuf, Golden)> {
    izar_kernels::cuda::configure(true);
    let find = |name| {
        let mut all = checkpoints().into_iter();
        all.find(|(folder, _)| folder.ends_with(name)).unwrap()
    };
    ["deepseek-v3.2", "deepseek-v4", "deepseek-v4.1"]
        .into_iter()
        .map(find)
}

fn engine(split: u32) -> EngineOptions {
    EngineOptions {
        device: ComputeDevice::Cuda(0),
        kernels: KernelBackend::Portable,
        quant: WeightQuantization::F32,
        cache: KvCacheDtype::F32,
        cache_bytes: 8 << 20,
        max_context: 512,
        max_batch: 2,
        split,
        ..EngineOptions::default()
    }
}

/// Returns the logits of the longest prompt. The first of them must not change if they are decoded.
fn whole_and_decoded(folder: &Path, golden: &Golden, engine: &EngineOptions) -> Vec<Vec<f32>> {
    let mut model = on_gpus(folder, engine, true).model;
    let prompt = &golden.cases.last().unwrap().prompt;
    // Beyond the window, and beyond what the indexer and the candidates keep.
    let start = 45.min(prompt.len() - DECODED);
    let blocks = [200, 201, 202, 203];
    let mut batch = ForwardBatch::default();
    batch.push(0, &prompt[..start], LogitsSelection::Nothing, &blocks);
    model.forward(&batch);
    let whole = step(model.as_mut(), &[(0, 0, prompt)]).remove(0);

    for position in start..start + DECODED {
        let mut batch = ForwardBatch::default();
        batch.push(
            position,
            &prompt[position..=position],
            LogitsSelection::Last,
            &blocks,
        );
        let before = gpu_counters::total();
        let logits = model.forward(&batch);
        logits.sample_on_gpu(&[GpuSamplingParams::default()], drop);
        let counts = gpu_counters::total() - before;
        let name = format!("{} at {position} on {}", folder.display(), engine.split);
        assert_eq!((counts.launches, counts.syncs), (2, 1), "{name}");
        assert!(logits.rows().eq([&whole[position][..]]), "{name}");
    }
    whole
}
