//! Moves, conversions and comparisons.

use half::{bf16, f16};

use super::floats::directed;
use super::{Action, Operands, compute, unknown};
use crate::warp::{LANES, Value, each};
use crate::{Result, ptx};

pub fn compile(words: &[&str], operands: &mut Operands<'_, '_>) -> Result<Action> {
    match *words {
        ["mov", kind] if operands.texts.iter().any(|text| text.starts_with('{')) => {
            repack(8 * ptx::size_of(kind)?, operands)
        }
        ["mov", kind] => {
            with_type!(ptx::size_of(kind)?, T => operands.unary(|a: T| a), [2 | 4 => u32, 8 => u64])
        }
        ["selp", kind] => with_type!(ptx::size_of(kind)?, T => {
            operands.ternary(|a: T, b: T, is_first| if is_first { a } else { b })
        }, [2 | 4 => u32, 8 => u64]),
        ["setp", test, "f32"] => compare::<f32>(test, operands),
        ["setp", test, "f16"] => compare::<f16>(test, operands),
        ["setp", test, kind] => with_type!(integers, kind, T => compare::<T>(test, operands)),
        ["cvt", ref rest @ ..] => convert(rest, operands),
        _ => unknown(),
    }
}

/// Joins the parts of a value with this many bits, or takes them apart.
fn repack(bits: usize, operands: &mut Operands<'_, '_>) -> Result<Action> {
    let to = operands.list(0)?;
    let from = operands.list(1)?;
    let to_bits = bits / to.len();
    let from_bits = bits / from.len();
    compute(move |warp, _| {
        let mut whole = [0_u64; LANES];
        for (index, part) in from.iter().enumerate() {
            let part = warp.get::<u64>(*part);
            whole = each(|lane| {
                whole[lane] | (part[lane] & u64::MAX >> (64 - from_bits)) << (index * from_bits)
            });
        }
        for (index, part) in to.iter().enumerate() {
            warp.set(*part, |lane| whole[lane] >> (index * to_bits));
        }
        Ok(())
    })
}

fn compare<T: Value + PartialOrd>(test: &str, operands: &mut Operands<'_, '_>) -> Result<Action> {
    // A test that ends in `u` also holds for NaN.
    let unordered = test.ends_with('u') || test == "nan";
    let [less, equal, greater] = match test.trim_end_matches('u') {
        "eq" => [false, true, false],
        "ne" => [true, false, true],
        "lt" | "lo" => [true, false, false],
        "le" | "ls" => [true, true, false],
        "gt" | "hi" => [false, false, true],
        "ge" | "hs" => [false, true, true],
        "num" => [true; 3],
        "nan" => [false; 3],
        _ => return unknown(),
    };
    operands.binary(move |a: T, b: T| {
        let is_less = a < b;
        let is_equal = a == b;
        let is_greater = a > b;
        let is_nan = !(is_less | is_equal | is_greater);
        u32::from(less & is_less | equal & is_equal | greater & is_greater | unordered & is_nan)
    })
}

fn convert(words: &[&str], operands: &mut Operands<'_, '_>) -> Result<Action> {
    match *words {
        ["f32", "f16"] => operands.unary(f16::to_f32),
        ["f32", "bf16"] => operands.unary(bf16::to_f32),
        ["rn", "f16", "f32"] => operands.unary(f16::from_f32),
        ["rn", "bf16", "f32"] => operands.unary(bf16::from_f32),
        ["rn", pair, "f32"] => with_type!(pair, T => {
            operands.binary(|high, low| T::from_f32(high).encode() << 16 | T::from_f32(low).encode())
        }, ["f16x2" => f16, "bf16x2" => bf16]),
        ["rn", "f16", "f64"] => operands.unary(f16::from_f64),
        ["rn", "bf16", "f64"] => operands.unary(bf16::from_f64),
        ["rn", "f32", "f64"] => operands.unary(|a: f64| a as f32),
        ["f64", "f32"] => operands.unary(|a: f32| f64::from(a)),
        ["rna", "tf32", "f32"] => operands.unary(|a: u32| a.saturating_add(0x1000) & !0x1fff),
        ["sat", "f32", "f32"] => operands.unary(|a: f32| if a > 0.0 { a.min(1.0) } else { 0.0 }),
        ["rn", "f32", from] => with_type!(integers, from, T => operands.unary(|a: T| a as f32)),
        ["rn", "f16", from] => {
            with_type!(integers, from, T => operands.unary(|a: T| f16::from_f64(a as f64)))
        }
        ["rn", "bf16", from] => {
            with_type!(integers, from, T => operands.unary(|a: T| bf16::from_f64(a as f64)))
        }
        [mode @ ("rz" | "rp" | "rm"), "f32", from] => {
            let round = directed(mode);
            with_type!(from, T => operands.unary(move |a: T| round(a.into())), ["s32" => i32, "u32" => u32])
        }
        [mode, "f32", "f32"] => operands.unary(to_integer(mode)?),
        [mode, to, "f32"] => {
            let round = to_integer(mode)?;
            with_type!(integers, to, T => operands.unary(move |a| round(a) as T))
        }
        ["u64", "u32"] => operands.unary(|a: u32| a),
        [to, from] => {
            let to = extend(to)?;
            let from = extend(from)?;
            operands.unary(move |a| to(from(a)))
        }
        _ => unknown(),
    }
}

fn to_integer(mode: &str) -> Result<fn(f32) -> f32> {
    match mode {
        "rni" => Ok(f32::round_ties_even),
        "rzi" => Ok(f32::trunc),
        "rmi" => Ok(f32::floor),
        "rpi" => Ok(f32::ceil),
        _ => unknown(),
    }
}

/// Cuts bits to an integer type, and extends them again.
fn extend(kind: &str) -> Result<impl Fn(u64) -> u64 + use<>> {
    let bits = 8 * ptx::size_of(kind)?;
    let sign = match &kind[..1] {
        "s" => 1 << (bits - 1),
        "u" => 0,
        _ => return unknown(),
    };
    Ok(move |a: u64| (a & u64::MAX >> (64 - bits) ^ sign).wrapping_sub(sign))
}
