//! The checks of newly connected GPUs, before any weight is read: all-reduces with known results, then CUDA graphs with
//! all-reduces.

use burn::tensor::DType;

use super::NcclCommunicator;
use crate::cuda::check::{catch_kernel_panic, compare};
use crate::cuda::{self, Error, GpuStepInputs, GpuStepRunner, HostStepInputs};
use crate::{startup, values};

/// The shapes of a small and a large all-reduce. NCCL connects the ranks for each kind of call at its first use.
const ALL_REDUCE_CHECK_SHAPES: [[usize; 2]; 2] = [[1, 7], [3, 100_001]];

/// The all-reduces whose memory is measured. The driver counts in units of 2 MiB.
const NCCL_GRAPH_MEMORY_PROBE_ALL_REDUCES: u64 = 64;

/// Those are small, and make one call of NCCL. A large one makes two.
const MAX_CALLS_PER_ALL_REDUCE: u64 = 2;

/// No NCCL takes more for a call in a graph. Anything beyond was taken by another process on the GPU.
const MAX_NCCL_GRAPH_OVERHEAD_BYTES: u64 = 3 << 20;

/// Fails unless all ranks all-reduce and gather correctly.
pub fn check_collectives(communicators: &[NcclCommunicator]) -> Result<(), Error> {
    for shape in ALL_REDUCE_CHECK_SHAPES {
        let results = on_each_rank(communicators, |communicator| {
            communicator.check_shape(shape)
        })?;
        for (communicator, result) in communicators.iter().zip(results) {
            result
                .map_err(|reason| Error::AllReduceFailed(communicator.gpu().device_name, reason))?;
        }
    }
    Ok(())
}

/// Returns the GPU memory that an all-reduce takes in a CUDA graph, or `None` if the GPUs fall back to eager launches.
pub fn try_graphs(communicators: &[NcclCommunicator]) -> Result<Option<u64>, Error> {
    let action = format!(
        "{} between {} cards",
        startup::GRAPH_CHECK_STAGE_NAME,
        communicators.len()
    );
    let _step = startup::begin_stage(communicators[0].gpu().device_name, &action);
    let costs = on_each_rank(communicators, NcclCommunicator::measure_graph_memory)?;
    Ok(costs.into_iter().max().flatten())
}

/// Runs `work` on a thread for each GPU.
fn on_each_rank<T: Send>(
    communicators: &[NcclCommunicator],
    work: impl Fn(&NcclCommunicator) -> T + Sync,
) -> Result<Vec<T>, Error> {
    let run = |communicator: &NcclCommunicator| {
        catch_kernel_panic(|| work(communicator))
            .map_err(|reason| Error::AllReduceFailed(communicator.gpu().device_name, reason))
    };
    std::thread::scope(|scope| {
        let start = |communicator| scope.spawn(move || run(communicator));
        let threads: Vec<_> = communicators.iter().map(start).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|result| result.expect("its panics are caught"))
            .collect()
    })
}

impl NcclCommunicator {
    /// All-reduces and gathers integers that are small enough to be exact in bf16.
    fn check_shape(&self, shape @ [rows, width]: [usize; 2]) -> Result<(), String> {
        let gpu = self.gpu();
        let count = self.world_size();
        let period = 128 / count;
        let term = |rank: usize, at: usize| ((rank + at % 1021) % period + 1) as f32;
        let local: Vec<_> = (0..rows * width).map(|at| term(self.rank, at)).collect();
        let part = || gpu.tensor(local.clone(), shape);
        let first = self.rank * width;
        let results = [
            self.all_reduce_as(DType::F32, part(), None),
            self.all_reduce_output(part(), None),
            self.all_reduce_output(gpu.zeros(shape), Some(part())),
            self.gather(part(), first..first + width, count * width),
        ];

        let total = |at| (0..count).map(|rank| term(rank, at)).sum();
        let sum: Vec<f32> = (0..local.len()).map(total).collect();
        let placed = |at: usize| term(at / width % count, at / width / count * width + at % width);
        let gathered = match self.rank {
            0 => (0..count * local.len()).map(placed).collect(),
            _ => local.clone(),
        };
        let results = results.map(values);
        let mut pairs = results.iter().zip([&sum, &sum, &local, &gathered]);
        pairs.try_for_each(|(got, expected)| compare(got, expected, 0.0))
    }

    /// The first graph pays for what is set up once. The other two differ only in their all-reduces.
    fn measure_graph_memory(&self) -> Option<u64> {
        let free =
            || cuda::memory_stats(self.gpu().device_name).map_or(0, |memory| memory.free_bytes);
        let mut graphs = Vec::new();
        let mut used_bytes = Vec::new();
        for extra_all_reduces in [0, 0, NCCL_GRAPH_MEMORY_PROBE_ALL_REDUCES] {
            let before = free();
            graphs.push(self.capture_graph(extra_all_reduces)?);
            used_bytes.push(before.saturating_sub(free()));
        }
        let bytes_each = used_bytes[2]
            .saturating_sub(used_bytes[1])
            .div_ceil(NCCL_GRAPH_MEMORY_PROBE_ALL_REDUCES);
        Some(bytes_each.min(MAX_NCCL_GRAPH_OVERHEAD_BYTES) * MAX_CALLS_PER_ALL_REDUCE)
    }

    /// Captures, replays and checks a graph with one or more all-reduces and a gather. Its token is the number to
    /// reduce.
    fn capture_graph(&self, extra_all_reduces: u64) -> Option<GpuStepRunner> {
        let gpu = self.gpu();
        let shape = [1, 1];
        let inputs = HostStepInputs {
            tokens: vec![1_f32.to_bits()],
            ..HostStepInputs::default()
        };
        let limits = crate::GraphLimits {
            max_rows: inputs.padded_rows(),
            max_context: 0,
        };
        let mut step_runner = GpuStepRunner::with_graphs(gpu, limits, Some(self));
        step_runner.run_with_inputs(&inputs, true, &mut |gpu_inputs: &GpuStepInputs| {
            let token = gpu.wrap(gpu_inputs.tokens.clone(), shape);
            let sum = self.all_reduce_as(DType::F32, token, None);
            for _ in 0..extra_all_reduces {
                self.all_reduce_as(DType::F32, gpu.zeros(shape), None);
            }
            Some(self.gather(sum, self.rank..self.rank + 1, self.world_size()))
        });
        step_runner.has_graphs().then_some(step_runner)
    }
}
