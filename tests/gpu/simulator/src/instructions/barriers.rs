//! `mbarrier`: a barrier in shared memory, which counts arrivals and the bytes of copies.

use super::access::Address;
use super::{Action, Operands, compute, unknown};
use crate::Result;
use crate::memory::Block;
use crate::warp::{Copying, Warp, has, lanes};

#[derive(Clone, Default)]
pub struct MemoryBarrier {
    arrivals: u32,
    /// What the current phase still waits for.
    missing_arrivals: u32,
    pub missing_bytes: i64,
    is_odd: bool,
    /// They arrive at the end of the phase.
    pub copies: Vec<Copying>,
}

pub fn compile(words: &[&str], operands: &mut Operands<'_, '_>) -> Result<Action> {
    match *words {
        ["mbarrier", "init", "shared::cta", "b64"] => {
            let (address, count) = (Address::of(operands, 0, &[])?, operands.one(1)?);
            compute(move |warp, block| {
                let (addresses, counts) = (address.get(warp), warp.get::<u32>(count));
                for lane in lanes(warp.active) {
                    if !addresses[lane].is_multiple_of(8)
                        || addresses[lane] as usize + 8 > block.own.shared.len()
                    {
                        return Err("a barrier is misaligned, or lies beyond shared memory".into());
                    }
                    let barrier = MemoryBarrier {
                        arrivals: counts[lane],
                        missing_arrivals: counts[lane],
                        ..Default::default()
                    };
                    block.own.barriers.insert(addresses[lane] as u32, barrier);
                }
                Ok(())
            })
        }
        ["mbarrier", "arrive", "shared::cta", "b64"] => {
            arrive(Address::of(operands, 1, &[])?, |_, _| {})
        }
        ["mbarrier", "arrive", "expect_tx", "shared::cta", "b64"] => {
            let bytes = operands.one(2)?;
            arrive(Address::of(operands, 1, &[])?, move |warp, barrier| {
                let bytes = warp.get::<u32>(bytes);
                barrier.missing_bytes += lanes(warp.active)
                    .map(|lane| i64::from(bytes[lane]))
                    .sum::<i64>();
            })
        }
        [
            "cp",
            "async",
            "mbarrier",
            "arrive",
            "noinc",
            "shared::cta",
            "b64",
        ] => arrive(Address::of(operands, 0, &[])?, |warp, barrier| {
            let active = warp.active;
            barrier
                .copies
                .extend(warp.copies.extract_if(.., |copy| has(active, copy.lane)));
        }),
        ["mbarrier", "try_wait", "parity", "shared::cta", "b64"] => {
            let (result, address, parity) = (
                operands.one(0)?,
                Address::of(operands, 1, &[])?,
                operands.one(2)?,
            );
            Ok(Action::Wait(Box::new(move |warp, block| {
                let is_odd = warp.get::<bool>(parity)[warp.active.trailing_zeros() as usize];
                warp.set(result, |_| true);
                update(address, warp, block, |_, barrier| {
                    Ok(barrier.is_odd != is_odd)
                })
            })))
        }
        _ => unknown(),
    }
}

/// Each active lane arrives once.
fn arrive(
    address: Address,
    first: impl Fn(&mut Warp, &mut MemoryBarrier) + Send + Sync + 'static,
) -> Result<Action> {
    compute(move |warp, block| {
        update(address, warp, block, |warp, barrier| {
            first(warp, barrier);
            let left = barrier
                .missing_arrivals
                .checked_sub(warp.active.count_ones());
            barrier.missing_arrivals = left.ok_or("too many threads arrive at a barrier")?;
            Ok(())
        })
    })
}

/// Changes the barrier that all active lanes name, and ends its phase if nothing is missing.
pub fn update<T>(
    address: Address,
    warp: &mut Warp,
    block: &mut Block<'_>,
    change: impl FnOnce(&mut Warp, &mut MemoryBarrier) -> Result<T>,
) -> Result<T> {
    let addresses = address.get(warp);
    let offset = addresses[warp.active.trailing_zeros() as usize];
    let barrier = block.own.barriers.get_mut(&(offset as u32));
    let barrier = barrier
        .filter(|_| lanes(warp.active).all(|lane| addresses[lane] == offset))
        .ok_or("the lanes do not name one barrier that is set up")?;
    let result = change(warp, barrier)?;
    if barrier.missing_arrivals == 0 && barrier.missing_bytes == 0 {
        barrier
            .copies
            .drain(..)
            .for_each(|copy| copy.finish(&mut block.own.shared));
        barrier.missing_arrivals = barrier.arrivals;
        barrier.is_odd ^= true;
        block.completed_phases += 1;
    }
    Ok(result)
}
