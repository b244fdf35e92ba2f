//! Formats values as Python does: `str()`, `repr()` and `json.dumps()`.
//!
//! Models were trained on exactly the characters that Jinja2 produced. minijinja formats floats
//! and unusual blanks differently.

use std::fmt::Write as _;

use minijinja::value::{Kwargs, Value, ValueKind, from_args};
use minijinja::{Error, ErrorKind};

use crate::special::FIRST_PRIVATE_USE_ESCAPE_CHAR;

/// The deepest nesting of values; deeper ones would exhaust the stack.
const MAX_TEMPLATE_VALUE_DEPTH: usize = 200;
/// The longest text of a value in bytes. A request has at most 4 MiB.
const MAX_RENDERED_TEMPLATE_VALUE_BYTES: usize = 16 << 20;
/// The most blanks of one indentation step; no template uses more.
const MAX_TEMPLATE_INDENT_SPACES: usize = 16;

/// `str(value)`; empty for an undefined value.
pub(super) fn str(value: &Value) -> Result<String, Error> {
    let mut out = String::new();
    match value.as_str() {
        Some(text) => out.push_str(text),
        None if value.is_undefined() => {}
        None => write_repr(&mut out, value, 0)?,
    }
    Ok(out)
}

/// Whether minijinja formats such a value differently.
pub(super) fn needs_python_formatting(value: &Value) -> bool {
    matches!(
        value.kind(),
        ValueKind::Seq | ValueKind::Map | ValueKind::Iterable
    ) || is_float(value)
}

fn is_float(value: &Value) -> bool {
    value.kind() == ValueKind::Number && !value.is_integer()
}

fn write_repr(out: &mut String, value: &Value, depth: usize) -> Result<(), Error> {
    check_limits(out, depth)?;
    let item = |out: &mut String, item: &Value| write_repr(out, item, depth + 1);
    match value.kind() {
        ValueKind::String => write_quoted(out, value.as_str().unwrap_or_default()),
        ValueKind::Map => {
            write_joined(out, ["{", ", ", "}"], value.try_iter()?, |out, key| {
                item(out, &key)?;
                out.push_str(": ");
                item(out, &value.get_item(&key)?)
            })?;
        }
        ValueKind::Seq | ValueKind::Iterable => {
            write_joined(out, ["[", ", ", "]"], value.try_iter()?, |out, element| {
                item(out, &element)
            })?;
        }
        _ if is_float(value) => out.push_str(&format_float(value)),
        _ => write!(out, "{value}").expect("a string takes all"),
    }
    Ok(())
}

/// Refuses values that would exhaust the stack or the memory. A small value can contain another one
/// many times.
fn check_limits(out: &str, depth: usize) -> Result<(), Error> {
    let reason = match () {
        () if depth > MAX_TEMPLATE_VALUE_DEPTH => {
            format!("a value is nested deeper than {MAX_TEMPLATE_VALUE_DEPTH} levels")
        }
        () if out.len() > MAX_RENDERED_TEMPLATE_VALUE_BYTES => {
            format!("a value is longer than {MAX_RENDERED_TEMPLATE_VALUE_BYTES} bytes as text")
        }
        () => return Ok(()),
    };
    Err(Error::new(ErrorKind::InvalidOperation, reason))
}

/// Writes the items with `[begin, separator, end]`.
fn write_joined(
    out: &mut String,
    [begin, separator, end]: [&str; 3],
    items: impl Iterator<Item = Value>,
    mut write: impl FnMut(&mut String, Value) -> Result<(), Error>,
) -> Result<(), Error> {
    out.push_str(begin);
    for (index, item) in items.enumerate() {
        if index > 0 {
            out.push_str(separator);
        }
        write(out, item)?;
    }
    out.push_str(end);
    Ok(())
}

/// Writes a string in single quotes, or in double quotes if it contains only single ones.
fn write_quoted(out: &mut String, text: &str) {
    let quote = if text.contains('\'') && !text.contains('"') {
        '"'
    } else {
        '\''
    };
    out.push(quote);
    for c in text.chars() {
        match c {
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\\' => out.push_str("\\\\"),
            c if c == quote => out.extend(['\\', c]),
            '\0'..'\x20' | '\x7f'..='\u{a0}' | '\u{ad}' => {
                write!(out, "\\x{:02x}", c as u32).expect("a string takes all")
            }
            // Unusual blanks and invisible characters.
            '\u{2000}'..='\u{200f}'
            | '\u{2028}'..='\u{202f}'
            | '\u{205f}'..='\u{206f}'
            | '\u{3000}'
            | '\u{feff}' => {
                write!(out, "\\u{:04x}", c as u32).expect("a string takes all");
            }
            c => out.push(c),
        }
    }
    out.push(quote);
}

/// Formats a float with the fewest digits that identify it, with an exponent below 1e-4 and from
/// 1e16 on.
fn format_float(value: &Value) -> String {
    let Ok(number) = f64::try_from(value.clone()) else {
        return value.to_string();
    };
    if !number.is_finite() {
        return number.to_string().to_lowercase();
    }
    let scientific = format!("{number:e}");
    let (digits, exponent) = scientific
        .split_once('e')
        .expect("the format has an exponent");
    let exponent: i32 = exponent.parse().expect("it is a small number");
    if number != 0.0 && !(-4..16).contains(&exponent) {
        let sign = if exponent < 0 { '-' } else { '+' };
        return format!("{digits}e{sign}{:02}", exponent.abs());
    }
    let plain = number.to_string();
    if plain.contains('.') {
        plain
    } else {
        plain + ".0"
    }
}

/// `json.dumps`, with the arguments that transformers supports in `tojson`.
pub(super) fn to_json(value: &Value, arguments: &[Value]) -> Result<Value, Error> {
    let (positional, kwargs): (&[Value], Kwargs) = from_args(arguments)?;
    let argument = |index: usize, name: &str| -> Result<Option<Value>, Error> {
        let passed = positional
            .get(index)
            .cloned()
            .map_or_else(|| kwargs.get::<Option<Value>>(name), |v| Ok(Some(v)))?;
        Ok(passed.filter(|value| !value.is_none() && !value.is_undefined()))
    };
    let ensure_ascii = argument(0, "ensure_ascii")?.is_some_and(|v| v.is_true());
    let indent = argument(1, "indent")?
        .map(|indent| indentation(&indent))
        .transpose()?;
    let separators = argument(2, "separators")?.map(|pair| -> Result<_, Error> {
        let mut pair = pair.try_iter()?.map(|separator| separator.to_string());
        Ok((
            pair.next().unwrap_or_default(),
            pair.next().unwrap_or_default(),
        ))
    });
    let between = if indent.is_some() { "," } else { ", " };
    let (item_separator, key_separator) = separators
        .transpose()?
        .unwrap_or_else(|| (between.to_owned(), ": ".to_owned()));
    let sort_keys = argument(3, "sort_keys")?.is_some_and(|v| v.is_true());
    kwargs.assert_all_used()?;
    let options = JsonDumpsOptions {
        ensure_ascii,
        indent,
        item_separator,
        key_separator,
        sort_keys,
    };
    let mut out = String::new();
    options.write(&mut out, value, 0)?;
    Ok(Value::from(out))
}

/// Indentation is given as a number of blanks or as the text itself.
pub(super) fn indentation(indent: &Value) -> Result<String, Error> {
    match indent.as_str() {
        Some(text) => Ok(text.to_owned()),
        None => Ok(" ".repeat(
            i64::try_from(indent.clone())?.clamp(0, MAX_TEMPLATE_INDENT_SPACES as i64) as usize,
        )),
    }
}

/// The options for writing JSON.
struct JsonDumpsOptions {
    ensure_ascii: bool,
    indent: Option<String>,
    item_separator: String,
    key_separator: String,
    sort_keys: bool,
}

impl JsonDumpsOptions {
    fn write(&self, out: &mut String, value: &Value, depth: usize) -> Result<(), Error> {
        check_limits(out, depth)?;
        match value.kind() {
            ValueKind::String => self.write_text(out, value.as_str().unwrap_or_default()),
            ValueKind::Map => {
                let mut keys: Vec<Value> = value.try_iter()?.collect();
                if self.sort_keys {
                    keys.sort();
                }
                self.write_items(out, ["{", "}"], keys, depth, |out, key| {
                    let mut name = String::new();
                    match key.as_str() {
                        Some(text) => name.push_str(text),
                        None => self.write(&mut name, &key, depth + 1)?,
                    }
                    self.write_text(out, &name);
                    out.push_str(&self.key_separator);
                    self.write(out, &value.get_item(&key)?, depth + 1)
                })?;
            }
            ValueKind::Seq | ValueKind::Iterable => {
                let items = value.try_iter()?.collect();
                self.write_items(out, ["[", "]"], items, depth, |out, item| {
                    self.write(out, &item, depth + 1)
                })?;
            }
            ValueKind::None => out.push_str("null"),
            ValueKind::Bool => out.push_str(if value.is_true() { "true" } else { "false" }),
            ValueKind::Number if is_float(value) => out.push_str(match &*format_float(value) {
                "nan" => "NaN",
                "inf" => "Infinity",
                "-inf" => "-Infinity",
                number => number,
            }),
            ValueKind::Number => write!(out, "{value}").expect("a string takes all"),
            other => {
                let reason = format!("a value of type {other} cannot be written as JSON");
                return Err(Error::new(ErrorKind::InvalidOperation, reason));
            }
        }
        Ok(())
    }

    fn write_items(
        &self,
        out: &mut String,
        [begin, end]: [&str; 2],
        items: Vec<Value>,
        depth: usize,
        write: impl FnMut(&mut String, Value) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let line = |depth| {
            self.indent.as_ref().map_or(String::new(), |indent| {
                format!("\n{}", indent.repeat(depth))
            })
        };
        if items.is_empty() {
            out.extend([begin, end]);
            return Ok(());
        }
        let first = line(depth + 1);
        let next = line(depth + 1);
        let last = line(depth);
        let begin = format!("{begin}{first}");
        let end = format!("{last}{end}");
        write_joined(
            out,
            [&begin, &format!("{}{next}", self.item_separator), &end],
            items.into_iter(),
            write,
        )
    }

    fn write_text(&self, out: &mut String, text: &str) {
        out.push('"');
        for c in text.chars() {
            match c {
                '"' => out.push_str("\\\""),
                '\\' => out.push_str("\\\\"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                '\x08' => out.push_str("\\b"),
                '\x0c' => out.push_str("\\f"),
                '\0'..'\x20' => write!(out, "\\u{:04x}", c as u32).expect("a string takes all"),
                // Stand-ins replace ASCII characters of a user's text (see `special`), so they are
                // not escaped.
                '\x7f'..FIRST_PRIVATE_USE_ESCAPE_CHAR if self.ensure_ascii => {
                    for unit in c.encode_utf16(&mut [0; 2]) {
                        write!(out, "\\u{unit:04x}").expect("a string takes all");
                    }
                }
                c => out.push(c),
            }
        }
        out.push('"');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(value: impl Into<Value>, expected: &str) {
        assert_eq!(str(&value.into()).unwrap(), expected);
    }

    #[test]
    fn floats_are_formatted_as_in_python() {
        for (number, expected) in [
            (1e-7, "1e-07"),
            (0.0001, "0.0001"),
            (0.000_012_5, "1.25e-05"),
            (1.0, "1.0"),
            (-0.0, "-0.0"),
            (123_456_789.125, "123456789.125"),
            (1e15, "1000000000000000.0"),
            (1e16, "1e+16"),
            (-2.5e300, "-2.5e+300"),
            (f64::INFINITY, "inf"),
        ] {
            written(number, expected);
        }
    }

    #[test]
    fn strings_in_lists_are_quoted() {
        written("it's", "it's");
        written(
            vec!["it's", "\"", "'\"", "a\n\\\u{1}é\u{a0}"],
            r#"["it's", '"', '\'"', 'a\n\\\x01é\xa0']"#,
        );
        written(
            vec![Value::from(()), Value::from(true), Value::from(vec![0.5])],
            "[None, True, [0.5]]",
        );
    }

    #[test]
    fn endlessly_nested_values_are_an_error() {
        let deep = (0..1000).fold(Value::from(1), |inner, _| Value::from(vec![inner]));
        assert!(str(&deep).is_err() && to_json(&deep, &[]).is_err());
        assert!(check_limits(&" ".repeat(MAX_RENDERED_TEMPLATE_VALUE_BYTES + 1), 0).is_err());
    }
}
