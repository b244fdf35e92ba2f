//! Sums and gathers over the cards of a split model, through NCCL.
//!
//! NCCL adds in an order that depends on a number's place in its buffer, and thus on the batch. Two
//! terms have no order, so cards add in pairs, then pairs of pairs, and so on (recursive doubling). Four
//! cards send 4/3 of the bytes of NCCL's own ring this way, and eight cards 12/7.
//!
//! A sum's kernel waits on its card until the others have launched theirs. Meanwhile, a call such as
//! loading a kernel or pinning memory can wait for that card and hold up the other threads' launches:
//! a deadlock. So the threads meet before and after each launch, and no other call comes in between.
//! They wait only for each other, never for the cards.

use std::ops::Range;
use std::sync::{Arc, Barrier, Mutex, PoisonError};

use burn::tensor::{DType, Tensor};
use cubecl::prelude::*;
use cubecl::server::ReduceOperation;
use izar_common::wire::agent::Device;

use super::Error;
use super::card::{Buffer, Card, configure, element};
use super::check::{attempt, compare};
use crate::startup;
use crate::{AllReduce, Block, Ops, ledger, values};

/// The shapes of the known sums. NCCL has different protocols for small and large ones.
const KNOWN_SUMS: [[usize; 2]; 2] = [[1, 7], [2, 1 << 18]];

/// A card's place among those that share a model.
#[derive(Debug, Clone)]
pub struct Ring {
    rank: usize,
    /// The type in which the results of blocks are summed.
    dtype: DType,
    /// A number whose sum only orders work.
    signal: Buffer,
    members: Arc<Members>,
}

#[derive(Debug)]
struct Members {
    cards: Vec<Card>,
    meeting: Barrier,
    /// Why each card has failed at its last piece of work, if it has.
    failures: Mutex<Vec<Option<String>>>,
    /// What each card gives to a gather.
    parts: Mutex<Vec<Option<Buffer>>>,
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
            parts: Mutex::new(vec![None; cards.len()]),
            cards,
        });
        let place = |rank: usize| Self {
            rank,
            dtype,
            signal: members.cards[rank].upload(&[0; 4]),
            members: members.clone(),
        };
        let rings: Vec<_> = (0..names.len()).map(place).collect();

        let action = format!("checking sums over NCCL between {} cards", names.len());
        let _step = startup::step(names[0], &action);
        for shape in KNOWN_SUMS {
            std::thread::scope(|scope| {
                let start = |ring| scope.spawn(move || Self::check(ring, shape));
                let threads: Vec<_> = rings.iter().map(start).collect();
                threads
                    .into_iter()
                    .try_for_each(|thread| thread.join().expect("a check catches its panics"))
            })?;
        }
        Ok(rings)
    }

    /// Sums the result of a block over all cards, without waiting. The `residual` is added afterwards,
    /// in f32. Each card's thread must call this. `part` may be overwritten.
    pub fn sum(&self, part: Tensor<2>, residual: Option<Tensor<2>>) -> Tensor<2> {
        self.sum_in(self.dtype, part, residual)
    }

    /// Joins the columns of all cards' parts on the first card. The others get their own part back.
    fn gather(&self, own: Tensor<2>) -> Tensor<2> {
        let Members { cards, parts, .. } = &*self.members;
        let parts = || parts.lock().unwrap_or_else(PoisonError::into_inner);
        parts()[self.rank] = Some(Buffer::of(own.clone()));
        // CubeCL lets a sum wait for the card's earlier kernels, but not a transfer to the card. That
        // could overwrite memory that they still use, so a sum goes first.
        self.meet();
        self.add_round(1, &self.signal, &self.signal, DType::F32);

        let mut arrived = Vec::new();
        let mut on_the_way = Vec::new();
        for mut holder in (0..cards.len()).filter(|_| self.rank == 0) {
            let mut part = parts()[holder].take().expect("each card has left its part");
            // It passes along the pairs of the sums, because each further connection takes memory.
            while holder > 0 {
                let next = holder & (holder - 1);
                let mut client = cards[holder].client.clone();
                on_the_way.push(part.clone());
                part.handle =
                    client.to_client(part.handle, &cards[next].client, element(DType::F32));
                holder = next;
            }
            arrived.push(part);
        }
        // Only after the first meeting have all transfers entered the cards' queues.
        self.meet();
        self.card().client.sync_collective();
        self.meet();
        match self.rank {
            0 => self.join(&arrived, own.dims()[0]),
            _ => own,
        }
    }

    /// Meets the other cards. If any has a failure, all return one: their own, or the first card's.
    pub(super) fn agree<T>(&self, own: Result<T, String>) -> Result<T, String> {
        let Members {
            failures, meeting, ..
        } = &*self.members;
        let failures = || failures.lock().unwrap_or_else(PoisonError::into_inner);
        let named = |why| format!("on {}, {why}", self.card().name);
        failures()[self.rank] = own.as_ref().err().map(named);
        self.meet();
        let first = failures().iter().flatten().next().cloned();
        ledger::count(|total| total.barriers += 1);
        meeting.wait();
        first.map_or(Ok(own?), Err)
    }

    pub fn card(&self) -> &Card {
        &self.members.cards[self.rank]
    }

    fn sum_in(&self, dtype: DType, part: Tensor<2>, residual: Option<Tensor<2>>) -> Tensor<2> {
        let (card, shape) = (self.card(), part.dims());
        let count = self.members.cards.len();
        let mut sum = Buffer::of(part);
        if dtype != DType::F32 {
            sum = self.convert(&sum, None, shape, [DType::F32, dtype]);
        }
        let zeros = (!count.is_power_of_two()).then(|| Buffer::of(card.zeros([1, sum.bytes / 4])));
        self.meet();
        for round in 0..count.next_power_of_two().ilog2() {
            self.add_round(1 << round, &sum, zeros.as_ref().unwrap_or(&sum), dtype);
        }
        card.client.sync_collective();
        if dtype != DType::F32 || residual.is_some() {
            sum = self.convert(&sum, residual.map(Buffer::of), shape, [dtype, DType::F32]);
        }
        card.wrap(sum, shape)
    }

    /// Before, runs of `size` cards have the same `sum`; afterwards, runs of twice as many.
    fn add_round(&self, size: usize, sum: &Buffer, zeros: &Buffer, dtype: DType) {
        let cards = &self.members.cards;
        let ranks = partners(self.rank, cards.len(), size);
        if let [first, .., last] = ranks[..] {
            let has_term = self.rank == first || self.rank == last;
            ledger::moved(sum.bytes, sum.bytes);
            self.card().client.clone().all_reduce(
                if has_term { sum } else { zeros }.handle.clone(),
                sum.handle.clone(),
                element(dtype),
                ranks.iter().map(|at| cards[*at].device.to_id()).collect(),
                ReduceOperation::Sum,
            );
        }
        self.meet();
    }

    /// Waits until every card's calls have passed through CubeCL's queue to the driver.
    fn meet(&self) {
        self.card().client.exclusive(|| ()).expect("the card works");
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

    fn join(&self, parts: &[Buffer], rows: usize) -> Tensor<2> {
        let card = self.card();
        let width = |part: &Buffer| part.bytes / 4 / rows;
        let total = parts.iter().map(width).sum();
        let all = card.empty(rows * total);
        ledger::moved(all.bytes, all.bytes);
        let mut first = 0;
        for part in parts {
            place_columns::launch(
                &card.client,
                card.grid_over([rows, width(part)]),
                card.cube(),
                part.arg(),
                all.arg(),
                first,
                width(part),
                total,
            );
            first += width(part);
        }
        card.wrap(all, [rows, total])
    }

    /// Sums and gathers integers that are small enough to be exact in bf16.
    fn check(&self, shape @ [rows, width]: [usize; 2]) -> Result<(), Error> {
        let (card, count) = (self.card(), self.members.cards.len());
        let period = 128 / count;
        let term = |rank: usize, at: usize| ((rank + at % 1021) % period + 1) as f32;
        let own: Vec<_> = (0..rows * width).map(|at| term(self.rank, at)).collect();
        let results = attempt(|| {
            let part = || card.tensor(own.clone(), shape);
            let results = [
                self.sum_in(DType::F32, part(), None),
                self.sum(part(), None),
                self.sum(card.zeros(shape), Some(part())),
                self.gather(part()),
            ];
            results.map(values)
        });

        let total = |at| (0..count).map(|rank| term(rank, at)).sum();
        let sum: Vec<f32> = (0..own.len()).map(total).collect();
        let placed = |at: usize| term(at / width % count, at / width / count * width + at % width);
        let gathered = match self.rank {
            0 => (0..count * own.len()).map(placed).collect(),
            _ => own.clone(),
        };
        let compared = results.and_then(|results| {
            let mut both = results.iter().zip([&sum, &sum, &own, &gathered]);
            both.try_for_each(|(got, expected)| compare(got, expected, 0.0))
        });
        compared.map_err(|why| Error::Sum(card.name, why))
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
        _columns: Range<usize>,
        _width: usize,
    ) -> Tensor<2> {
        self.gather(own)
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
