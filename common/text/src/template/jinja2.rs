//! Makes minijinja behave like Jinja2, with which transformers renders templates, wherever the
//! difference matters to real templates.

use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Kwargs, Rest, Tuple, Value, ValueKind, ValueOrKwargs, from_args};
use minijinja::{Environment, Error, ErrorKind, State, escape_formatter, filters};
use minijinja_contrib::pycompat;

use super::python;

/// Creates an environment with the settings, filters, tests and methods that templates expect.
pub(super) fn environment() -> Environment<'static> {
    let mut environment = Environment::new();
    minijinja_contrib::add_to_environment(&mut environment);
    let syntax = SyntaxConfig::builder()
        .trim_blocks(true)
        .lstrip_blocks(true)
        .build();
    environment.set_syntax(syntax.expect("the delimiters are the default ones"));
    environment.set_unknown_method_callback(call_python_method);
    environment.set_formatter(|out, state, value| {
        if python::needs_python_formatting(value) {
            Ok(out.write_str(&python::str(value)?)?)
        } else {
            escape_formatter(out, state, value)
        }
    });
    environment.add_filter("tojson", |value: &Value, arguments: Rest<ValueOrKwargs>| {
        python::to_json(value, &arguments.into_values())
    });
    environment.add_filter("string", python::str);
    environment.add_filter("join", join);
    environment.add_filter("trim", trim);
    environment.add_filter("replace", replace);
    environment.add_filter("indent", indent);
    environment.add_filter("int", int);
    environment.add_filter("float", float);
    environment.add_test("iterable", |value: &Value| {
        !value.is_none() && value.try_iter().is_ok()
    });
    environment.add_test("sequence", |value: &Value| {
        matches!(
            value.kind(),
            ValueKind::Seq | ValueKind::Map | ValueKind::String | ValueKind::Undefined
        )
    });
    environment.add_test("callable", |value: &Value| value.kind() == ValueKind::Plain);
    environment.add_test("number", |value: &Value| {
        matches!(value.kind(), ValueKind::Number | ValueKind::Bool)
    });
    environment
}

/// Removes the tags that mark what a model should learn during training, but keeps the text between
/// them.
///
/// Each becomes an empty `with`, which also has its own scope.
pub(super) fn remove_generation_tags(source: &str) -> String {
    let mut out = String::with_capacity(source.len());
    let mut rest = source;
    while let Some(at) = rest.find("{%") {
        let (before, tag) = rest.split_at(at + 2);
        let inside = tag.trim_start_matches(['-', '+']).trim_start();
        out.push_str(before);
        out.push_str(&tag[..tag.len() - inside.len()]);
        rest = inside;
        for (word, other) in [("generation", "with"), ("endgeneration", "endwith")] {
            let after = inside.strip_prefix(word);
            if let Some(after) = after.filter(|a| {
                a.trim_start()
                    .trim_start_matches(['-', '+'])
                    .starts_with("%}")
            }) {
                out.push_str(other);
                rest = after;
            }
        }
    }
    out + rest
}

/// What is no number becomes 0, unless the template gives another default.
fn int(
    state: &State<'_, '_>,
    value: &Value,
    default: Option<Value>,
    base: Option<u32>,
    kwargs: Kwargs,
) -> Value {
    filters::int(state, value, default, base, kwargs).unwrap_or_else(|_| Value::from(0))
}

/// Like [`int`].
fn float(state: &State<'_, '_>, value: &Value, default: Option<Value>, kwargs: Kwargs) -> Value {
    filters::float(state, value, default, kwargs).unwrap_or_else(|_| Value::from(0.0))
}

fn trim(value: &Value, chars: Option<&str>) -> Result<String, Error> {
    Ok(strip(&python::str(value)?, chars, true, true).to_owned())
}

fn replace(value: &Value, old: &str, new: &str, count: Option<i64>) -> Result<String, Error> {
    let text = python::str(value)?;
    Ok(match count.and_then(|count| usize::try_from(count).ok()) {
        Some(count) => text.replacen(old, new, count),
        None => text.replace(old, new),
    })
}

/// Indents the lines of a text. `width` is a number of blanks, or the text to insert.
fn indent(
    text: &str,
    width: Option<Value>,
    first: Option<bool>,
    blank: Option<bool>,
    kwargs: Kwargs,
) -> Result<String, Error> {
    let width = match width {
        Some(width) => width,
        None => kwargs
            .get::<Option<Value>>("width")?
            .unwrap_or_else(|| Value::from(4)),
    };
    let first = first
        .map_or_else(|| kwargs.get("first"), |first| Ok(Some(first)))?
        .unwrap_or(false);
    let blank = blank
        .map_or_else(|| kwargs.get("blank"), |blank| Ok(Some(blank)))?
        .unwrap_or(false);
    kwargs.assert_all_used()?;
    let prefix = python::indentation(&width)?;
    let line = |(index, line): (usize, &str)| {
        if index == 0 && !first || line.is_empty() && !blank {
            line.to_owned()
        } else {
            format!("{prefix}{line}")
        }
    };
    Ok(text
        .split('\n')
        .enumerate()
        .map(line)
        .collect::<Vec<_>>()
        .join("\n"))
}

fn join(items: &Value, separator: Option<String>, kwargs: Kwargs) -> Result<String, Error> {
    let attribute: Option<Value> = kwargs.get("attribute")?;
    let separator = match separator {
        Some(separator) => separator,
        None => kwargs.get::<Option<String>>("d")?.unwrap_or_default(),
    };
    kwargs.assert_all_used()?;
    let text = |item: Value| match &attribute {
        Some(name) => python::str(&item.get_item(name)?),
        None => python::str(&item),
    };
    Ok(items
        .try_iter()?
        .map(text)
        .collect::<Result<Vec<_>, _>>()?
        .join(&separator))
}

/// Python methods that minijinja-contrib lacks or implements differently.
fn call_python_method(
    state: &mut State<'_, '_>,
    value: &Value,
    name: &str,
    arguments: &[Value],
) -> Result<Value, Error> {
    let Some(text) = value.as_str() else {
        return pycompat::unknown_method_callback(state, value, name, arguments);
    };
    match name {
        "strip" | "lstrip" | "rstrip" => {
            let (chars,): (Option<&str>,) = from_args(arguments)?;
            Ok(Value::from(strip(
                text,
                chars,
                name != "rstrip",
                name != "lstrip",
            )))
        }
        "index" => {
            let (needle,): (&str,) = from_args(arguments)?;
            let missing = || {
                Error::new(
                    ErrorKind::InvalidOperation,
                    format!("`{needle}` is not in the text"),
                )
            };
            // Python counts characters, not bytes.
            text.find(needle)
                .map(|at| Value::from(text[..at].chars().count()))
                .ok_or_else(missing)
        }
        "split" | "rsplit" => split(text, name == "rsplit", arguments),
        "partition" => {
            from_args(arguments).map(|(needle,): (&str,)| match text.split_once(needle) {
                Some((before, after)) => string_tuple([before, needle, after]),
                None => string_tuple([text, "", ""]),
            })
        }
        "rpartition" => {
            from_args(arguments).map(|(needle,): (&str,)| match text.rsplit_once(needle) {
                Some((before, after)) => string_tuple([before, needle, after]),
                None => string_tuple(["", "", text]),
            })
        }
        "removeprefix" => from_args(arguments)
            .map(|(needle,): (&str,)| Value::from(text.strip_prefix(needle).unwrap_or(text))),
        "removesuffix" => from_args(arguments)
            .map(|(needle,): (&str,)| Value::from(text.strip_suffix(needle).unwrap_or(text))),
        _ => pycompat::unknown_method_callback(state, value, name, arguments),
    }
}

/// A tuple never equals a list, so methods must return the same kind as in Python.
fn string_tuple(texts: [&str; 3]) -> Value {
    Value::from(Tuple::from(texts.map(Value::from)))
}

/// Splits a text at a separator or at blanks, at most as often as the limit says, from the left or
/// the right.
fn split(text: &str, from_right: bool, arguments: &[Value]) -> Result<Value, Error> {
    let (separator, limit, kwargs): (Option<&str>, Option<i64>, Kwargs) = from_args(arguments)?;
    let separator = separator.map_or_else(|| kwargs.get("sep"), |separator| Ok(Some(separator)))?;
    let limit = limit.map_or_else(|| kwargs.get("maxsplit"), |limit| Ok(Some(limit)))?;
    kwargs.assert_all_used()?;
    let max_parts = limit
        .and_then(|limit| usize::try_from(limit).ok())
        .map_or(usize::MAX, |limit| limit.saturating_add(1));
    let mut parts: Vec<&str> = match separator {
        Some("") => {
            return Err(Error::new(
                ErrorKind::InvalidOperation,
                "an empty separator splits nothing",
            ));
        }
        Some(separator) if from_right => text.rsplitn(max_parts, separator).collect(),
        Some(separator) => text.splitn(max_parts, separator).collect(),
        None => {
            let mut parts = Vec::new();
            let mut rest = strip(text, None, !from_right, from_right);
            while !rest.is_empty() {
                let cut = if from_right {
                    rest.rfind(is_blank)
                } else {
                    rest.find(is_blank)
                };
                let (part, remainder) = match cut.filter(|_| parts.len() + 1 < max_parts) {
                    Some(at) if from_right => {
                        (rest[at..].trim_start_matches(is_blank), &rest[..at])
                    }
                    Some(at) => (&rest[..at], &rest[at..]),
                    None => (rest, ""),
                };
                parts.push(part);
                rest = strip(remainder, None, !from_right, from_right);
            }
            parts
        }
    };
    if from_right {
        parts.reverse();
    }
    Ok(Value::from_iter(parts))
}

/// Removes `chars` from the ends, or otherwise what Python treats as blanks.
pub(super) fn strip<'a>(text: &'a str, chars: Option<&str>, left: bool, right: bool) -> &'a str {
    let is_stripped = |c: char| match chars {
        Some(chars) => chars.contains(c),
        None => is_blank(c),
    };
    let text = if left {
        text.trim_start_matches(is_stripped)
    } else {
        text
    };
    if right {
        text.trim_end_matches(is_stripped)
    } else {
        text
    }
}

/// Whether Python treats a character as a blank.
fn is_blank(c: char) -> bool {
    c.is_whitespace() || ('\x1c'..='\x1f').contains(&c)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(source: &str, expected: &str) {
        assert_eq!(
            environment().render_str(source, ()).unwrap(),
            expected,
            "{source}"
        );
    }

    #[test]
    fn strings_are_split_as_in_python() {
        check(
            "{{ 'a,b,c'.split(',') }}{{ 'a,b,c'.split(',', 1) }}",
            "['a', 'b', 'c']['a', 'b,c']",
        );
        check("{{ 'a,b,c'.rsplit(',', maxsplit=1) }}", "['a,b', 'c']");
        check(
            "{{ ' a b  c '.split() }}{{ ' a b  c '.split(none, 1) }}",
            "['a', 'b', 'c']['a', 'b  c ']",
        );
        check(
            "{{ ' a  b c '.rsplit(none, 1) }}{{ ''.split() }}{{ ''.split(',') }}",
            "[' a  b', 'c'][]['']",
        );
        check(
            "{{ 'a-b-c'.partition('-') }}{{ 'a-b-c'.rpartition('-') }}",
            "['a', '-', 'b-c']['a-b', '-', 'c']",
        );
        check(
            "{{ 'abc'.removeprefix('a') }}{{ 'abc'.removesuffix('c') }}{{ 'abc'.index('c') }}",
            "bcab2",
        );
        check(
            "{{ '\x1f a '.strip() }}{{ 'xax'.lstrip('x') }}{{ 'xax'.rstrip('x') }}",
            "aaxxa",
        );
    }

    #[test]
    fn filters_accept_the_arguments_of_jinja2() {
        check(
            "{{ 'aba'|replace('a', 'b', 1) }}{{ 'x'|int }}{{ 'x'|int(5) }}{{ '2.9'|int }}{{ 'x'|float }}",
            "bba0520.0",
        );
        check(
            "{{ 'a\n\nb\n'|indent(2) }}|{{ 'a\n\nb'|indent('-', true, blank=true) }}",
            "a\n\n  b\n|-a\n-\n-b",
        );
        check(
            "{{ [{'a': 1}, {'a': 'b'}]|join('+', attribute='a') }}{{ [1, none]|join }}",
            "1+b1None",
        );
    }

    #[test]
    fn methods_return_tuples_and_lists_as_in_python() {
        check(
            "{{ 'a-b'.partition('-') == ('a', '-', 'b') }}{{ 'a-b'.split('-') == ['a', 'b'] }}",
            "TrueTrue",
        );
        check(
            "{{ {'b': (1, none), 'a': true}.items()|list|tojson }}",
            r#"[["b", [1, null]], ["a", true]]"#,
        );
    }

    #[test]
    fn tests_behave_as_in_jinja2() {
        check(
            "{{ 'a' is sequence }}{{ {} is sequence }}{{ none is sequence }}{{ true is number }}",
            "TrueTrueFalseTrue",
        );
        check(
            "{{ '1' is upper }}{{ 'A1' is upper }}{{ ''.isalpha() }}{{ range is callable }}",
            "FalseTrueFalseTrue",
        );
    }
}
