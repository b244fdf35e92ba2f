//! Arithmetic on integers, and operations on bits and predicates.

use super::{Action, Operands, compute, unknown};
use crate::Result;
use crate::warp::Value;

pub fn compile(name: &[&str], kind: &str, operands: &mut Operands<'_, '_>) -> Result<Action> {
    let funnel = |low: u32, high: u32| u64::from(low) | u64::from(high) << 32;
    match (name, kind) {
        // Only the lowest bit of a predicate counts.
        (["and" | "or" | "xor" | "not"], "pred") => compile(name, "b32", operands),
        (["prmt"], "b32") => {
            operands.ternary(move |a, b, selectors| permute(funnel(a, b), selectors))
        }
        (["shf", "l", "wrap"], "b32") => {
            operands.ternary(move |a, b, by: u32| funnel(a, b) << (by % 32) >> 32)
        }
        (["shf", "r", "wrap"], "b32") => {
            operands.ternary(move |a, b, by: u32| funnel(a, b) >> (by % 32))
        }
        (["bfi"], "b32" | "b64") => quaternary(operands, |[field, word, at, length]| {
            let mask =
                (!u64::MAX.unbounded_shl(length as u8 as u32)).unbounded_shl(at as u8 as u32);
            word & !mask | field.unbounded_shl(at as u8 as u32) & mask
        }),
        (["lop3"], "b32") => quaternary(operands, |[a, b, c, table]| {
            let term = |bits: u64, is_set| if is_set == 0 { !bits } else { bits };
            let rows = (0..8).filter(|row| table >> row & 1 == 1);
            rows.fold(0, |all, row| {
                all | term(a, row & 4) & term(b, row & 2) & term(c, row & 1)
            })
        }),
        (["abs"], _) => {
            with_type!(kind, T => operands.unary(T::wrapping_abs), ["s16" => i16, "s32" => i32, "s64" => i64])
        }
        _ => with_type!(integers, kind, T => match name {
            ["add"] => operands.binary(T::wrapping_add),
            ["sub"] => operands.binary(T::wrapping_sub),
            ["neg"] => operands.unary(T::wrapping_neg),
            ["mul", "lo"] => operands.binary(T::wrapping_mul),
            ["mul", "hi"] => operands.binary(|a: T, b: T| ((a as i128).wrapping_mul(b as i128) >> T::BITS) as T),
            ["mul", "wide"] => operands.binary(|a: T, b: T| a.encode().wrapping_mul(b.encode())),
            ["mad", "lo"] => operands.ternary(|a: T, b, c| a.wrapping_mul(b).wrapping_add(c)),
            ["mad", "wide"] => operands.ternary(|a: T, b: T, c| a.encode().wrapping_mul(b.encode()).wrapping_add(c)),
            ["div"] => operands.binary(|a: T, b| a.checked_div(b).unwrap_or(!0)),
            ["rem"] => operands.binary(|a: T, b| a.checked_rem(b).unwrap_or(!0)),
            ["min"] => operands.binary(T::min),
            ["max"] => operands.binary(T::max),
            ["and"] => operands.binary(|a: T, b: T| a & b),
            ["or"] => operands.binary(|a: T, b: T| a | b),
            ["xor"] => operands.binary(|a: T, b: T| a ^ b),
            ["not"] => operands.unary(|a: T| !a),
            ["shl"] => operands.binary(T::unbounded_shl),
            ["shr"] => operands.binary(T::unbounded_shr),
            ["popc"] => operands.unary(T::count_ones),
            ["clz"] => operands.unary(T::leading_zeros),
            ["brev"] => operands.unary(T::reverse_bits),
            ["bfe"] => operands.ternary(|a: T, at: u8, length: u8| {
                let unused = T::BITS.saturating_sub(length.into());
                a.unbounded_shr(at.into()).unbounded_shl(unused).unbounded_shr(unused)
            }),
            _ => unknown(),
        }),
    }
}

fn quaternary(
    operands: &mut Operands<'_, '_>,
    f: impl Fn([u64; 4]) -> u64 + Send + Sync + 'static,
) -> Result<Action> {
    let [result, sources @ ..] = operands.all::<5>()?;
    compute(move |warp, _| {
        let [a, b, c, d] = sources.map(|source| warp.get::<u64>(source));
        warp.set(result, |lane| f([a[lane], b[lane], c[lane], d[lane]]));
        Ok(())
    })
}

/// Each nibble selects one of eight bytes. With its highest bit, it takes that byte's sign.
fn permute(bytes: u64, selectors: u32) -> u32 {
    u32::from_le_bytes([0, 4, 8, 12].map(|shift| {
        let selector = selectors >> shift;
        let byte = (bytes >> (8 * (selector & 7))) as u8;
        if selector & 8 == 0 {
            byte
        } else {
            (byte as i8 >> 7) as u8
        }
    }))
}
