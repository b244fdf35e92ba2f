//! What newly connected cards try before any weight is read: known sums, then graphs with sums.

use burn::tensor::DType;

use super::Ring;
use crate::cuda::check::{attempt, compare};
use crate::cuda::{self, Error, Inputs, Staged, Steps};
use crate::{startup, values};

/// The shapes of the known sums. NCCL has different protocols for small and large ones.
const KNOWN_SUMS: [[usize; 2]; 2] = [[1, 7], [2, 1 << 18]];

/// The sums whose memory is measured. The driver counts in units of 2 MiB.
const MEASURED_SUMS: u64 = 64;

/// No NCCL takes more for a call in a graph. Anything beyond was taken by another process on the card.
const MOST_CALL_BYTES: u64 = 3 << 20;

/// Fails unless all cards sum and gather correctly.
pub fn check_sums(rings: &[Ring]) -> Result<(), Error> {
    let action = format!("checking sums over NCCL between {} cards", rings.len());
    let _step = startup::step(rings[0].card().name, &action);
    on_each(rings, Ring::join_partners)?;
    for shape in KNOWN_SUMS {
        let verdicts = on_each(rings, |ring| ring.check(shape))?;
        for (ring, verdict) in rings.iter().zip(verdicts) {
            verdict.map_err(|why| Error::Sum(ring.card().name, why))?;
        }
    }
    Ok(())
}

/// Returns the memory that a sum in a graph takes of a card, or `None` if the cards fall back to plain launches.
pub fn try_graphs(rings: &[Ring]) -> Result<Option<u64>, Error> {
    let action = format!("{} between {} cards", startup::TRYING_GRAPHS, rings.len());
    let _step = startup::step(rings[0].card().name, &action);
    let costs = on_each(rings, Ring::measure_graphs)?;
    Ok(costs.into_iter().max().flatten())
}

/// Runs `work` on a thread for each card.
fn on_each<T: Send>(rings: &[Ring], work: impl Fn(&Ring) -> T + Sync) -> Result<Vec<T>, Error> {
    let run = |ring: &Ring| attempt(|| work(ring)).map_err(|why| Error::Sum(ring.card().name, why));
    std::thread::scope(|scope| {
        let start = |ring| scope.spawn(move || run(ring));
        let threads: Vec<_> = rings.iter().map(start).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|result| result.expect("its panics are caught"))
            .collect()
    })
}

impl Ring {
    /// Sums and gathers integers that are small enough to be exact in bf16.
    fn check(&self, shape @ [rows, width]: [usize; 2]) -> Result<(), String> {
        let (card, count) = (self.card(), self.count());
        let period = 128 / count;
        let term = |rank: usize, at: usize| ((rank + at % 1021) % period + 1) as f32;
        let own: Vec<_> = (0..rows * width).map(|at| term(self.rank, at)).collect();
        let part = || card.tensor(own.clone(), shape);
        let first = self.rank * width;
        let results = [
            self.sum_in(DType::F32, part(), None),
            self.sum(part(), None),
            self.sum(card.zeros(shape), Some(part())),
            self.gather(part(), first..first + width, count * width),
        ];

        let total = |at| (0..count).map(|rank| term(rank, at)).sum();
        let sum: Vec<f32> = (0..own.len()).map(total).collect();
        let placed = |at: usize| term(at / width % count, at / width / count * width + at % width);
        let gathered = match self.rank {
            0 => (0..count * own.len()).map(placed).collect(),
            _ => own.clone(),
        };
        let results = results.map(values);
        let mut both = results.iter().zip([&sum, &sum, &own, &gathered]);
        both.try_for_each(|(got, expected)| compare(got, expected, 0.0))
    }

    /// The first graph pays for what is set up once. The other two differ only in their sums.
    fn measure_graphs(&self) -> Option<u64> {
        let free = || cuda::memory(self.card().name).map_or(0, |memory| memory.free_bytes);
        let (mut graphs, mut taken) = (Vec::new(), Vec::new());
        for more_sums in [0, 0, MEASURED_SUMS] {
            let before = free();
            graphs.push(self.record(more_sums)?);
            taken.push(before.saturating_sub(free()));
        }
        let each = taken[2].saturating_sub(taken[1]).div_ceil(MEASURED_SUMS);
        Some(each.min(MOST_CALL_BYTES * self.rounds().count() as u64))
    }

    /// Records, replays and checks a graph with a sum, some more, and a gather. Its token is the number to sum.
    fn record(&self, more_sums: u64) -> Option<Steps> {
        let (card, shape) = (self.card(), [1, 1]);
        let inputs = Inputs {
            tokens: vec![1_f32.to_bits()],
            ..Inputs::default()
        };
        let mut steps = Steps::with_graphs(card, 0, Some(self));
        steps.run_with(&inputs, true, &mut |staged: &Staged| {
            let copy = self.convert(&staged.tokens, None, shape, [DType::F32; 2]);
            let sum = self.sum_in(DType::F32, card.wrap(copy, shape), None);
            for _ in 0..more_sums {
                self.sum_in(DType::F32, card.zeros(shape), None);
            }
            Some(self.gather(sum, self.rank..self.rank + 1, self.count()))
        });
        steps.has_graphs().then_some(steps)
    }
}
