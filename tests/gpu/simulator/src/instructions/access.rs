//! Loads, stores, atomic operations and asynchronous copies.

use super::{Action, Operands, compute, unknown};
use crate::memory::{LOCAL, PARAMETERS, SHARED};
use crate::warp::{Copying, LANES, Lanes, Register, Value, Warp, each, has, lanes};
use crate::{Result, ptx};

/// An operand in brackets.
#[derive(Clone, Copy)]
pub struct Address {
    register: Register,
    offset: u64,
    /// The generic address at which its space begins.
    base: u64,
}

/// An address in a cluster's shared memory has the rank of its block above these bits.
const RANK_SHIFT: u32 = 24;

pub fn compile(words: &[&str], operands: &mut Operands<'_, '_>) -> Result<Action> {
    let is_hint = |word: &&str| {
        matches!(
            *word,
            "nc" | "ca"
                | "cg"
                | "cs"
                | "volatile"
                | "relaxed"
                | "L2::128B"
                | "L2::256B"
                | "v2"
                | "v4"
        )
    };
    let words: Vec<_> = words
        .iter()
        .copied()
        .filter(|word| !is_hint(word))
        .collect();
    match words[..] {
        ["cvta", "to", space, "u64"] => {
            let base = base(&[space])?;
            operands.unary(move |address: u64| address.wrapping_sub(base))
        }
        ["cvta", space, "u64"] => {
            let base = base(&[space])?;
            operands.unary(move |address: u64| address.wrapping_add(base))
        }
        ["mapa", "shared::cluster", "u32"] => {
            operands.binary(|address: u32, rank: u32| rank << RANK_SHIFT | address)
        }
        ["ld", "shared::cluster", "f32"] => load_from_cluster(operands),
        [name @ ("ld" | "st"), ref space @ .., kind] => {
            let is_load = name == "ld";
            let address = Address::of(operands, is_load.into(), space)?;
            let values = operands.list((!is_load).into())?;
            with_type!((kind.starts_with('s'), ptx::size_of(kind)?), T => match values.len() {
                1 => transfer::<T, { size_of::<T>() }>(is_load, address, values),
                2 => transfer::<T, { 2 * size_of::<T>() }>(is_load, address, values),
                4 if size_of::<T>() < 8 => transfer::<T, { 4 * size_of::<T>() }>(is_load, address, values),
                _ => unknown(),
            }, [(false, 1) => u8, (true, 1) => i8, (false, 2) => u16, (true, 2) => i16, (false, 4) => u32,
                (true, 4) => i32, (_, 8) => u64])
        }
        ["atom" | "red", ref space @ .., "add", "u32" | "s32"] => {
            atomic(operands, space, u32::wrapping_add)
        }
        ["atom" | "red", ref space @ .., "add", "f32"] => {
            atomic(operands, space, |a: f32, b| a + b)
        }
        ["atom", ref space @ .., "exch", "b32"] => atomic(operands, space, |_: u32, new| new),
        ["cp", "async", "shared" | "shared::cta", "global"] => match operands.constant(2)? {
            4 => start_copy::<4>(operands),
            8 => start_copy::<8>(operands),
            16 => start_copy::<16>(operands),
            _ => unknown(),
        },
        ["cp", "async", "commit_group"] => compute(|warp, _| {
            lanes(warp.active).for_each(|lane| warp.groups[lane] += 1);
            Ok(())
        }),
        ["cp", "async", "wait_group"] => finish_copies(Some(operands.constant(0)?)),
        ["cp", "async", "wait_all"] => finish_copies(None),
        _ => unknown(),
    }
}

impl Address {
    pub fn of(operands: &mut Operands<'_, '_>, index: usize, space: &[&str]) -> Result<Self> {
        let inside = operands.text(index)?.trim_matches(['[', ']']);
        let (name, offset) = inside.split_once('+').unwrap_or((inside, "0"));
        Ok(Self {
            register: operands.names.operand(name.trim())?,
            offset: ptx::constant(offset.trim()).ok_or("an offset must be a constant")?,
            base: base(space)?,
        })
    }

    /// The generic address in each lane.
    #[inline(always)]
    pub fn get(&self, warp: &Warp) -> Lanes<u64> {
        let bits = if self.register.is_wide {
            u64::MAX
        } else {
            u32::MAX.into()
        };
        let values = warp.get::<u64>(self.register);
        each(|lane| (values[lane].wrapping_add(self.offset) & bits).wrapping_add(self.base))
    }
}

fn base(space: &[&str]) -> Result<u64> {
    match space {
        [] | ["global"] => Ok(0),
        ["shared" | "shared::cta"] => Ok(SHARED),
        ["local"] => Ok(LOCAL),
        ["param"] => Ok(PARAMETERS),
        _ => unknown(),
    }
}

/// Loads or stores a vector of `N` bytes in each lane.
fn transfer<T: Value, const N: usize>(
    is_load: bool,
    address: Address,
    registers: Vec<Register>,
) -> Result<Action> {
    compute(move |warp, block| {
        let size = size_of::<T>();
        let elements = registers[..N / size].iter().zip((0..N).step_by(size));
        if is_load {
            let vectors = block.load::<N>(warp, &address.get(warp))?;
            for (register, start) in elements {
                warp.set(*register, |lane| {
                    let mut bytes = [0; 8];
                    bytes[..size].copy_from_slice(&vectors[lane][start..][..size]);
                    T::decode(u64::from_le_bytes(bytes))
                });
            }
            return Ok(());
        }
        let mut vectors = [[0; N]; LANES];
        for (register, start) in elements {
            for (vector, value) in vectors.iter_mut().zip(warp.get::<T>(*register)) {
                vector[start..][..size].copy_from_slice(&value.encode().to_le_bytes()[..size]);
            }
        }
        block.store(warp, &address.get(warp), vectors)
    })
}

/// Loads four floats in each lane, from the block that the first names.
fn load_from_cluster(operands: &mut Operands<'_, '_>) -> Result<Action> {
    let registers = operands.list(0)?;
    let address = Address::of(operands, 1, &[])?;
    if registers.len() != 4 {
        return unknown();
    }
    compute(move |warp, block| {
        let addresses = address.get(warp);
        let (own, rank) = (
            block.rank,
            addresses[warp.active.trailing_zeros() as usize] >> RANK_SHIFT,
        );
        if rank as usize >= block.cluster.len() {
            return Err(format!("the cluster has no block {rank}"));
        }
        block.enter(rank as usize);
        let vectors = block.load::<16>(
            warp,
            &addresses.map(|at| SHARED + (at ^ rank << RANK_SHIFT)),
        )?;
        block.enter(own);
        for (index, register) in registers.iter().enumerate() {
            warp.set(*register, |lane| {
                u32::from_le_bytes(vectors[lane].as_chunks().0[index])
            });
        }
        Ok(())
    })
}

/// `red` is `atom` without a result.
fn atomic<T: Value>(
    operands: &mut Operands<'_, '_>,
    space: &[&str],
    combine: fn(T, T) -> T,
) -> Result<Action> {
    let first = usize::from(operands.texts.len() == 3);
    let result = (first == 1).then(|| operands.one(0)).transpose()?;
    let address = Address::of(operands, first, space)?;
    let term = operands.one(first + 1)?;
    compute(move |warp, block| {
        let addresses = address.get(warp);
        let terms = warp.get(term);
        for lane in lanes(warp.active) {
            warp.active = 1 << lane;
            let old = T::decode(u32::from_le_bytes(block.load(warp, &addresses)?[lane]).into());
            let new = combine(old, terms[lane]).encode() as u32;
            block.store(warp, &addresses, [new.to_le_bytes(); LANES])?;
            if let Some(result) = result {
                warp.set(result, |_| old);
            }
        }
        Ok(())
    })
}

/// Until a wait, the target holds NaN. Bytes beyond the source's size become zeros.
fn start_copy<const N: usize>(operands: &mut Operands<'_, '_>) -> Result<Action> {
    let to = Address::of(operands, 0, &["shared"])?;
    let from = Address::of(operands, 1, &[])?;
    if operands.texts.len() > 4 || operands.texts.iter().any(|text| text.starts_with("%p")) {
        return unknown();
    }
    let size = operands.one(operands.texts.len() - 1)?;
    compute(move |warp, block| {
        let to = to.get(warp);
        let from = from.get(warp);
        let sizes = warp.get::<u32>(size);
        block.store(warp, &to, [[u8::MAX; N]; LANES])?;
        let mut reading = 0;
        for lane in lanes(warp.active) {
            let mut bytes = [!0; 16];
            match sizes[lane] as usize {
                0 => {}
                size if size <= N && from[lane].is_multiple_of(N as u64) => {
                    bytes[..size].copy_from_slice(block.global.range(from[lane], size)?)
                }
                _ => return Err("the source is misaligned or too large".into()),
            }
            reading |= u32::from(sizes[lane] > 0) << lane;
            warp.copies.push(Copying {
                lane,
                group: warp.groups[lane],
                offset: (to[lane] - SHARED) as usize,
                bytes,
                size: N,
            });
        }
        if reading != 0 {
            block.counters.global(&from, reading, false);
        }
        Ok(())
    })
}

/// Completes the committed groups but for the `newest`, or else all copies.
fn finish_copies(newest: Option<usize>) -> Result<Action> {
    compute(move |warp, block| {
        let is_due = |copy: &mut Copying| {
            has(warp.active, copy.lane)
                && newest.is_none_or(|newest| copy.group + newest < warp.groups[copy.lane])
        };
        for copy in warp.copies.extract_if(.., is_due) {
            copy.finish(&mut block.own.shared);
        }
        Ok(())
    })
}
