//! Arithmetic on floats. Approximate instructions get the host's results, which are more exact.

use half::{bf16, f16};

use super::{Action, Operands, unknown};
use crate::Result;

pub fn compile(name: &[&str], kind: &str, operands: &mut Operands<'_, '_>) -> Result<Action> {
    // Rounding to the nearest is what the host does anyway.
    let is_default = |word: &&str| matches!(*word, "rn" | "approx" | "full");
    let name: Vec<_> = name
        .iter()
        .copied()
        .filter(|word| !is_default(word))
        .collect();
    if kind != "f32" {
        return halves(&name, kind, operands);
    }
    match name[..] {
        ["add"] => operands.binary(|a: f32, b: f32| a + b),
        ["sub"] => operands.binary(|a: f32, b: f32| a - b),
        ["mul"] => operands.binary(|a: f32, b: f32| a * b),
        ["div"] => operands.binary(|a: f32, b: f32| a / b),
        ["fma"] => operands.counted(1, f32::mul_add),
        ["fma", mode @ ("rz" | "rp" | "rm")] => {
            let round = directed(mode);
            operands.counted(1, move |a: f32, b: f32, c: f32| {
                round(f64::from(a) * f64::from(b) + f64::from(c))
            })
        }
        ["add", mode @ ("rz" | "rp" | "rm")] => {
            let round = directed(mode);
            operands.binary(move |a: f32, b: f32| round(f64::from(a) + f64::from(b)))
        }
        ["min"] => operands.binary(f32::min),
        ["max"] => operands.binary(f32::max),
        ["max", "NaN"] => operands.binary(|a: f32, b: f32| if a.is_nan() || a > b { a } else { b }),
        ["min", "NaN"] => operands.binary(|a: f32, b: f32| if a.is_nan() || a < b { a } else { b }),
        ["copysign"] => operands.binary(|sign: f32, a: f32| a.copysign(sign)),
        ["neg"] => operands.unary(|a: f32| -a),
        [name] => operands.unary(function(name)?),
        [name, "ftz"] => {
            let f = function(name)?;
            operands.unary(move |a| flushed(f(flushed(a))))
        }
        _ => unknown(),
    }
}

/// Rounds towards zero (`rz`), up (`rp`) or down (`rm`).
pub fn directed(mode: &str) -> impl Fn(f64) -> f32 + use<> {
    let is_up = mode == "rp";
    let is_down = mode == "rm";
    move |exact| {
        let nearest = exact as f32;
        match is_up || !is_down && exact < 0.0 {
            true if f64::from(nearest) < exact => nearest.next_up(),
            false if f64::from(nearest) > exact => nearest.next_down(),
            _ => nearest,
        }
    }
}

fn function(name: &str) -> Result<fn(f32) -> f32> {
    Ok(match name {
        "abs" => f32::abs,
        "rcp" => f32::recip,
        "sqrt" => f32::sqrt,
        "rsqrt" => |a| a.sqrt().recip(),
        "ex2" => f32::exp2,
        "lg2" => f32::log2,
        "sin" => f32::sin,
        "cos" => f32::cos,
        "tanh" => f32::tanh,
        _ => return unknown(),
    })
}

fn flushed(a: f32) -> f32 {
    if a.is_subnormal() {
        0.0_f32.copysign(a)
    } else {
        a
    }
}

/// Floats of 16 bits, alone or in pairs. Both halves of a register are computed either way.
fn halves(name: &[&str], kind: &str, operands: &mut Operands<'_, '_>) -> Result<Action> {
    let f: fn([f64; 3]) -> f64 = match name {
        ["add"] => |[a, b, _]| a + b,
        ["sub"] => |[a, b, _]| a - b,
        ["mul"] => |[a, b, _]| a * b,
        ["min"] => |[a, b, _]| a.min(b),
        ["max"] => |[a, b, _]| a.max(b),
        ["fma"] => |[a, b, c]| a * b + c,
        _ => return unknown(),
    };
    with_type!(kind, T => {
        let both = move |a: u32, b: u32, c: u32| {
            let [low, high] = [0, 16].map(|shift| {
                let numbers = [a, b, c].map(|pair| T::from_bits((pair >> shift) as u16).to_f64());
                u32::from(T::from_f64(f(numbers)).to_bits())
            });
            low | high << 16
        };
        match name {
            ["fma"] => operands.counted(1 + u32::from(kind.ends_with("x2")), both),
            _ => operands.binary(move |a, b| both(a, b, 0)),
        }
    }, ["f16" | "f16x2" => f16, "bf16" | "bf16x2" => bf16])
}
