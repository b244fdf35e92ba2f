//! Instructions in which the lanes of a warp exchange values.

use super::{Action, Operands, compute, together, unknown};
use crate::Result;
use crate::warp::{Lanes, Mask, has};

pub fn compile(words: &[&str], operands: &mut Operands<'_, '_>) -> Result<Action> {
    match *words {
        ["bar", "warp", "sync"] => together(operands.one(0)?, |_, _| Ok(())),
        ["activemask", "b32"] => {
            let [result] = operands.all()?;
            compute(move |warp, _| {
                let active = warp.active;
                warp.set(result, |_| active);
                Ok(())
            })
        }
        ["vote", "sync", "all", "pred"] => vote(operands, |yes, voters| (yes == voters).into()),
        ["vote", "sync", "any", "pred"] => vote(operands, |yes, _| (yes != 0).into()),
        ["vote", "sync", "ballot", "b32"] => vote(operands, |yes, _| yes),
        ["shfl", "sync", "up", "b32"] => shuffle(operands, |lane, by, _, limit| {
            (lane - by, lane - by >= limit)
        }),
        ["shfl", "sync", "down", "b32"] => shuffle(operands, |lane, by, _, limit| {
            (lane + by, lane + by <= limit)
        }),
        ["shfl", "sync", "bfly", "b32"] => shuffle(operands, |lane, by, _, limit| {
            (lane ^ by, lane ^ by <= limit)
        }),
        ["shfl", "sync", "idx", "b32"] => shuffle(operands, |lane, index, segment, limit| {
            let source = lane & segment | index & !segment;
            (source, source <= limit)
        }),
        _ => unknown(),
    }
}

fn vote(operands: &mut Operands<'_, '_>, decide: fn(Mask, Mask) -> u32) -> Result<Action> {
    let [result, predicate, members] = operands.all()?;
    together(members, move |warp, _| {
        let yes = warp.mask(predicate);
        let active = warp.active;
        let voters = warp.get::<Mask>(members).map(|members| members & active);
        warp.set(result, |lane| decide(yes & voters[lane], voters[lane]));
        Ok(())
    })
}

/// `source` gets a lane, its operand, the bits that name its segment, and the segment's limit. It
/// returns the lane to read, and whether that is within the limit.
fn shuffle(
    operands: &mut Operands<'_, '_>,
    source: impl Fn(i32, i32, i32, i32) -> (i32, bool) + Send + Sync + 'static,
) -> Result<Action> {
    let results = operands.list(0)?;
    let value = operands.one(1)?;
    let operand = operands.one(2)?;
    let bounds = operands.one(3)?;
    together(operands.one(4)?, move |warp, _| {
        let value: Lanes<u32> = warp.get(value);
        let operand: Lanes<i32> = warp.get(operand);
        let bounds: Lanes<i32> = warp.get(bounds);
        let active = warp.active;
        let source = |lane: usize| {
            let segment = bounds[lane] >> 8 & 31;
            let limit = lane as i32 & segment | bounds[lane] & 31 & !segment;
            source(lane as i32, operand[lane] & 31, segment, limit)
        };
        warp.set(results[0], |lane| {
            let (other, is_within) = source(lane);
            let other = if is_within { other as usize % 32 } else { lane };
            // The value of a lane that does not take part is undefined, so it is NaN.
            if has(active, other) {
                value[other]
            } else {
                u32::MAX
            }
        });
        if let Some(predicate) = results.get(1) {
            warp.set(*predicate, |lane| u32::from(source(lane).1));
        }
        Ok(())
    })
}
