//! Sums and gathers over the cards of a split model, through NCCL.
//!
//! NCCL adds in an order that depends on a number's place in its buffer, and thus on the batch. Two
//! terms have no order, so cards add in pairs, then pairs of pairs, and so on (recursive doubling). Four
//! cards send 4/3 of the bytes of NCCL's own ring this way, and eight cards 12/7.
//!
//! A sum's kernel waits on its card until the others have launched theirs. Meanwhile, a call such as
//! loading a kernel or pinning memory can wait for that card and hold up the other threads' launches:
//! a deadlock. So the threads meet before and after the launches of a sum, and no other call comes between.
//! They wait only for each other, never for the cards.

mod trial;

use std::ops::Range;
use std::sync::{Arc, Barrier, Mutex, PoisonError};

use burn::tensor::{DType, Tensor};
use cubecl::device::DeviceId;
use cubecl::prelude::*;
use cubecl::server::ReduceOperation;
use izar_common::wire::agent::Device;

use super::Error;
use super::card::{Buffer, Card, configure, element};
use crate::startup;
use crate::{AllReduce, Block, Ops, ledger, values};
pub use trial::try_graphs;

/// A card's place among those that share a model.
#[derive(Debug, Clone)]
pub struct Ring {
    rank: usize,
    /// The type in which the results of blocks are summed.
    dtype: DType,
    members: Arc<Members>,
}

#[derive(Debug)]
struct Members {
    cards: Vec<Card>,
    meeting: Barrier,
    /// Why each card has failed at its last piece of work, if it has.
    failures: Mutex<Vec<Option<String>>>,
    /// Those that each card gives to a gather.
    columns: Mutex<Vec<Range<usize>>>,
}

impl Ring {
    /// Connects cards of one type, and checks that they sum correctly. Returns the place of each.
    pub fn connect(names: &[Device], sums_in_bf16: bool) -> Result<Vec<Self>, Error> {
        let cards = open_all(names)?;
        let dtype = match sums_in_bf16 && cards[0].has_bf16 {
            true => DType::BF16,
            false => DType::F32,
        };
        let members = Arc::new(Members {
            meeting: Barrier::new(cards.len()),
            failures: Mutex::new(vec![None; cards.len()]),
            columns: Mutex::new(vec![0..0; cards.len()]),
            cards,
        });
        let place = |rank: usize| Self {
            rank,
            dtype,
            members: members.clone(),
        };
        let rings: Vec<_> = (0..names.len()).map(place).collect();
        trial::check_sums(&rings)?;
        Ok(rings)
    }

    /// Sums the result of a block over all cards, without waiting. The `residual` is added afterwards,
    /// in f32. Each card's thread must call this. `part` may be overwritten.
    pub fn sum(&self, part: Tensor<2>, residual: Option<Tensor<2>>) -> Tensor<2> {
        self.sum_in(self.dtype, part, residual)
    }

    /// Joins the `columns` of all cards to `[rows, width]` on the first card. The others get their own part back.
    ///
    /// The parts lie one after the other, and each card has zeros in place of the others'. So sums join them, of
    /// which only those count that lead to the first card.
    fn gather(&self, own: Tensor<2>, columns: Range<usize>, width: usize) -> Tensor<2> {
        let (card, rows) = (self.card(), own.dims()[0]);
        let parts = card.empty(rows * width);
        ledger::moved(4 * rows * columns.len(), parts.bytes);
        surround_with_zeros::launch(
            &card.client,
            card.grid_over([rows, width]),
            card.cube(),
            Buffer::of(own.clone()).arg(),
            parts.arg(),
            rows * columns.start,
            width,
        );
        let zeros = self.zeros_for(&parts);
        let all_columns = || {
            let all = self.members.columns.lock();
            all.unwrap_or_else(PoisonError::into_inner)
        };
        all_columns()[self.rank] = columns;

        self.meet();
        let all_columns = all_columns().clone();
        let within = |all: &Buffer, ranks: Range<usize>| {
            let start = all_columns[ranks.start].start;
            let end = all_columns[ranks.end - 1].end;
            all.part(4 * rows * start, 4 * rows * (end - start))
        };
        for (size, ranks) in self.rounds().filter(|(size, ranks)| ranks[0] % size == 0) {
            let run = ranks[0]..self.count().min(ranks[0] + 2 * size);
            let [sum, zeros] = [&parts, &zeros].map(|all| within(all, run.clone()));
            self.add(&ranks, &sum, &zeros, DType::F32);
        }
        self.end_sums();
        if self.rank > 0 {
            return own;
        }

        let all = card.empty(rows * width);
        ledger::moved(all.bytes, all.bytes);
        for (rank, columns) in all_columns.iter().enumerate() {
            place_columns::launch(
                &card.client,
                card.grid_over([rows, columns.len()]),
                card.cube(),
                within(&parts, rank..rank + 1).arg(),
                all.arg(),
                columns.start,
                columns.len(),
                width,
            );
        }
        card.wrap(all, [rows, width])
    }

    /// Meets the other cards. If any has a failure, all return one: their own, or the first card's.
    pub(super) fn agree<T>(&self, own: Result<T, String>) -> Result<T, String> {
        let failures = &self.members.failures;
        let failures = || failures.lock().unwrap_or_else(PoisonError::into_inner);
        let named = |why| format!("on {}, {why}", self.card().name);
        failures()[self.rank] = own.as_ref().err().map(named);
        self.meet();
        let first = failures().iter().flatten().next().cloned();
        self.wait();
        first.map_or(Ok(own?), Err)
    }

    pub fn card(&self) -> &Card {
        &self.members.cards[self.rank]
    }

    fn count(&self) -> usize {
        self.members.cards.len()
    }

    fn sum_in(&self, dtype: DType, part: Tensor<2>, residual: Option<Tensor<2>>) -> Tensor<2> {
        let shape = part.dims();
        let mut sum = Buffer::of(part);
        if dtype != DType::F32 {
            sum = self.convert(&sum, None, shape, [DType::F32, dtype]);
        }
        let zeros = self.zeros_for(&sum);
        self.meet();
        for (_, ranks) in self.rounds() {
            self.add(&ranks, &sum, &zeros, dtype);
        }
        self.end_sums();
        if dtype != DType::F32 || residual.is_some() {
            sum = self.convert(&sum, residual.map(Buffer::of), shape, [dtype, DType::F32]);
        }
        self.card().wrap(sum, shape)
    }

    /// What a card without a partner adds to `sum`. If all have partners, that is never read.
    fn zeros_for(&self, sum: &Buffer) -> Buffer {
        match self.count().is_power_of_two() {
            true => sum.clone(),
            false => Buffer::of(self.card().zeros([1, sum.bytes / 4])),
        }
    }

    /// The rounds in which this card sums, with its [`partners`]. Before one, runs of so many cards have the
    /// same sum; afterwards, runs of twice as many.
    fn rounds(&self) -> impl Iterator<Item = (usize, Vec<usize>)> {
        let sizes = (0..self.count().next_power_of_two().ilog2()).map(|round| 1 << round);
        sizes
            .map(|size| (size, partners(self.rank, self.count(), size)))
            .filter(|(_, ranks)| ranks.len() > 1)
    }

    /// Lets NCCL allocate for all rounds while no sum is under way.
    fn join_partners(&self) {
        for (_, ranks) in self.rounds() {
            let mut client = self.card().client.clone();
            client.ensure_init_collective(self.ids(&ranks));
        }
    }

    fn add(&self, ranks: &[usize], sum: &Buffer, zeros: &Buffer, dtype: DType) {
        let has_term = self.rank == ranks[0] || self.rank == ranks[ranks.len() - 1];
        ledger::moved(sum.bytes, sum.bytes);
        self.card().client.clone().all_reduce(
            if has_term { sum } else { zeros }.handle.clone(),
            sum.handle.clone(),
            element(dtype),
            self.ids(ranks),
            ReduceOperation::Sum,
        );
    }

    fn ids(&self, ranks: &[usize]) -> Vec<DeviceId> {
        let id = |rank: &usize| self.members.cards[*rank].device.to_id();
        ranks.iter().map(id).collect()
    }

    /// Makes the card's next kernels wait for its sums.
    fn end_sums(&self) {
        self.card().client.sync_collective();
        self.meet();
    }

    /// Waits until every card's calls have passed through CubeCL's queue to the driver.
    fn meet(&self) {
        self.card().client.exclusive(|| ()).expect("the card works");
        self.wait();
    }

    fn wait(&self) {
        ledger::count(|total| total.barriers += 1);
        self.members.meeting.wait();
    }

    fn convert(
        &self,
        x: &Buffer,
        residual: Option<Buffer>,
        shape @ [rows, width]: [usize; 2],
        types @ [from, to]: [DType; 2],
    ) -> Buffer {
        let card = self.card();
        let out = card.empty((rows * width * to.size()).div_ceil(4));
        let added = residual.as_ref().map_or(0, |residual| residual.bytes);
        ledger::moved(x.bytes + added, out.bytes);
        convert_terms::launch(
            &card.client,
            card.grid_over(shape),
            card.cube(),
            x.arg_of(from.size()),
            residual.as_ref().map(Buffer::arg).into(),
            out.arg_of(to.size()),
            width,
            types.map(element),
        );
        out
    }
}

impl AllReduce for Ring {
    fn sum_in_place(&self, numbers: &mut [f32]) {
        let part = self.card().tensor(numbers.to_vec(), [1, numbers.len()]);
        numbers.copy_from_slice(&values(self.sum_in(DType::F32, part, None)));
    }

    fn sum_tensor(&self, _ops: &Ops, part: Tensor<2>) -> Tensor<2> {
        self.sum_in(DType::F32, part, None)
    }

    fn sum_onto(
        &self,
        _ops: &Ops,
        _is_first: bool,
        residual: Tensor<2>,
        block: Block<'_>,
    ) -> Tensor<2> {
        // Cards may round what they sum, so the residual stays out of it.
        self.sum(block(self.card().zeros(residual.dims())), Some(residual))
    }

    fn join_columns(
        &self,
        _ops: &Ops,
        own: Tensor<2>,
        columns: Range<usize>,
        width: usize,
    ) -> Tensor<2> {
        self.gather(own, columns, width)
    }

    fn ring(&self) -> Option<&Ring> {
        Some(self)
    }
}

fn open_all(names: &[Device]) -> Result<Vec<Card>, Error> {
    configure(true);
    let mut cards = Vec::new();
    for name in names {
        let _step = startup::step(*name, "opening the card");
        let (first, other) = (super::name(names[0])?, super::name(*name)?);
        if other != first {
            let first = format!("{} is {first}", names[0]);
            return Err(Error::MixedCards(first, format!("{name} is {other}")));
        }
        let card = Card::open(*name, false)?;
        #[cfg(feature = "cuda")]
        card.client
            .exclusive(super::driver::ignore_other_recordings)
            .expect("the card works");
        cards.push(card);
    }
    match cards[0].client.has_device_transport() {
        true => Ok(cards),
        false => Err(Error::NoNccl),
    }
}

/// The cards with which `rank` sums when two runs of `size` cards are joined. The first and the last
/// have the terms. If the second run is short, cards without a partner listen in between.
fn partners(rank: usize, count: usize, size: usize) -> Vec<usize> {
    let first = rank - rank % (2 * size);
    let second = first + size;
    let pairs = count.saturating_sub(second).min(size);
    if pairs == 0 {
        return vec![rank];
    }
    let pair = rank % size % pairs;
    let early = (first + pair..second).step_by(pairs);
    early.chain([second + pair]).collect()
}

#[cube(launch)]
fn convert_terms<A: Float, B: Float>(
    x: &[A],
    residual: ComptimeOption<&[f32]>,
    out: &mut [B],
    width: usize,
    #[define(A, B)] _types: [ElemType; 2],
) {
    if (ABSOLUTE_POS_X as usize) < width {
        let at = CUBE_POS_Y as usize * width + ABSOLUTE_POS_X as usize;
        let mut value = f32::cast_from(x[at]);
        #[comptime]
        if let ComptimeOption::Some(residual) = residual {
            value += residual[at];
        }
        out[at] = B::cast_from(value);
    }
}

#[cube(launch)]
fn surround_with_zeros(part: &[f32], all: &mut [f32], first: usize, width: usize) {
    if (ABSOLUTE_POS_X as usize) < width {
        let at = CUBE_POS_Y as usize * width + ABSOLUTE_POS_X as usize;
        let mut value = 0.0f32;
        if at >= first && at < first + part.len() {
            value = part[at - first];
        }
        all[at] = value;
    }
}

#[cube(launch)]
fn place_columns(part: &[f32], all: &mut [f32], first: usize, width: usize, total: usize) {
    let (row, column) = (CUBE_POS_Y as usize, ABSOLUTE_POS_X as usize);
    if column < width {
        all[row * total + first + column] = part[row * width + column];
    }
}

#[cfg(test)]
mod tests {
    use super::partners;

    #[test]
    fn any_number_of_cards_adds_each_term_once() {
        for count in 2..=64_usize {
            let mut sums: Vec<Vec<usize>> = (0..count).map(|rank| vec![rank]).collect();
            for size in (0..count.next_power_of_two().ilog2()).map(|round| 1 << round) {
                let add = |rank: usize| {
                    let ranks = partners(rank, count, size);
                    assert!(ranks.contains(&rank));
                    assert!(ranks.iter().all(|at| partners(*at, count, size) == ranks));
                    match ranks[..] {
                        [first, .., last] => [&sums[first][..], &sums[last]].concat(),
                        _ => sums[rank].clone(),
                    }
                };
                sums = (0..count).map(add).collect();
            }
            assert!(sums.into_iter().all(|sum| sum.into_iter().eq(0..count)));
        }
    }
}
