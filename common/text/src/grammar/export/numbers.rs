//! Regular expressions for the JSON numbers within a schema's bounds.

use serde_json::Value;

use super::from_schema::unsupported;

pub const NUMBER_BOUND_KEYWORDS: [&str; 4] =
    ["minimum", "exclusiveMinimum", "maximum", "exclusiveMaximum"];
/// Stands for a missing bound; beyond all integers of 64 bits.
const UNBOUNDED_NUMBER_SENTINEL: i128 = 10_i128.pow(20) - 1;

/// The numbers that a schema allows. With `fractions`, the bounds must be whole numbers.
pub fn regex(schema: &Value, fractions: bool) -> Result<String, String> {
    if NUMBER_BOUND_KEYWORDS
        .iter()
        .all(|bound| schema[bound].is_null())
    {
        let rest = if fractions {
            r"(\.[0-9]+)?([eE][+-]?[0-9]+)?"
        } else {
            ""
        };
        return Ok(format!("-?(0|[1-9][0-9]*){rest}"));
    }
    let bound = |keyword: &str, round: fn(f64) -> f64, missing: i128| {
        let Some(value) = schema.get(keyword) else {
            return Ok(missing);
        };
        let usable = value.as_f64().filter(|n| {
            n.abs() < UNBOUNDED_NUMBER_SENTINEL as f64 && !(fractions && n.fract() != 0.0)
        });
        let exact = value.as_number().and_then(serde_json::Number::as_i128);
        exact
            .or(usable.map(|n| round(n) as i128))
            .ok_or_else(|| unsupported(keyword))
    };
    let min = bound("minimum", f64::ceil, -UNBOUNDED_NUMBER_SENTINEL)?;
    let exclusive_min = bound(
        "exclusiveMinimum",
        f64::floor,
        -UNBOUNDED_NUMBER_SENTINEL - 1,
    )?;
    let max = bound("maximum", f64::floor, UNBOUNDED_NUMBER_SENTINEL)?;
    let exclusive_max = bound("exclusiveMaximum", f64::ceil, UNBOUNDED_NUMBER_SENTINEL + 1)?;

    let mut options = Vec::new();
    let mut add = |sign: &str, low, high, rest: &str| {
        if low <= high {
            options.push(format!("{sign}({}){rest}", range_regex(low, high)));
        }
    };
    let low = min.max(exclusive_min + 1);
    let high = max.min(exclusive_max - 1);
    let zeros = if fractions { r"(\.0+)?" } else { "" };
    add("", low.max(0), high, zeros);
    add("-", (-high).max(1), -low, zeros);
    if fractions {
        let low = min.max(exclusive_min);
        let high = max.min(exclusive_max);
        add("", low.max(0), high - 1, r"\.0*[1-9][0-9]*");
        add("-", (-high).max(0), -low - 1, r"\.0*[1-9][0-9]*");
    }
    if options.is_empty() {
        Err("no number lies between `minimum` and `maximum`".to_owned())
    } else {
        Ok(options.join("|"))
    }
}

/// Covers `low..=high` with blocks such as 1200 to 1799, which is `1[2-7][0-9]{2}`.
fn range_regex(mut low: i128, high: i128) -> String {
    let mut blocks = Vec::new();
    while low <= high {
        let mut unit = 1;
        while low > 0 && low % (unit * 10) == 0 && low + unit * 10 - 1 <= high {
            unit *= 10;
        }
        let digit = low / unit % 10;
        let count = ((high - low + 1) / unit).min(10 - digit);
        let mut front = (low / unit).to_string();
        front.pop();
        blocks.push(format!(
            "{front}[{digit}-{}][0-9]{{{}}}",
            digit + count - 1,
            i128::ilog10(unit)
        ));
        low += count * unit;
    }
    blocks.join("|")
}
