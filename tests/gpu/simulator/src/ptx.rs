//! Splits the text of a PTX module into statements. It does not know what they mean.

use crate::Result;

/// Directives that end with their line, and do not affect results.
const IGNORED: [&str; 8] = [
    ".version",
    ".target",
    ".address_size",
    ".loc",
    ".file",
    ".maxntid",
    ".reqntid",
    ".minnctapersm",
];

#[derive(Debug, PartialEq)]
pub enum Statement<'a> {
    /// A kernel's name. Its parameters follow as declarations.
    Entry(&'a str),
    Open,
    Close,
    Label(&'a str),
    /// The words of a directive, such as `.reg .b32 %r<9>`.
    Declaration(Vec<&'a str>),
    Instruction(Instruction<'a>),
}

#[derive(Debug, PartialEq)]
pub struct Instruction<'a> {
    pub text: &'a str,
    /// A predicate, perhaps after `!`.
    pub guard: Option<&'a str>,
    /// The operation, its modifiers and its types.
    pub words: Vec<&'a str>,
    pub operands: Vec<&'a str>,
}

/// Removes comments and debugging information.
pub fn clean(module: &str) -> String {
    let first = |line: &str| {
        line.split_whitespace()
            .next()
            .unwrap_or_default()
            .to_owned()
    };
    let lines = module
        .lines()
        .map(|line| line.split("//").next().unwrap_or_default());
    let code = lines.take_while(|line| first(line) != ".section");
    let kept: Vec<_> = code
        .filter(|line| !IGNORED.contains(&&*first(line)))
        .collect();
    kept.join("\n")
}

/// Parses the result of [`clean`].
pub fn parse(mut rest: &str) -> Result<Vec<Statement<'_>>> {
    let mut statements = Vec::new();
    while let Some(word) = rest.split_whitespace().next() {
        rest = rest.trim_start();
        let until = |end| {
            rest.split_once(end)
                .ok_or(format!("`{word}` lacks its `{end}`"))
        };
        if word.starts_with(['{', '}']) {
            statements.push(if word.starts_with('{') {
                Statement::Open
            } else {
                Statement::Close
            });
            rest = &rest[1..];
        } else if let Some(label) = word.strip_suffix(':') {
            statements.push(Statement::Label(label));
            rest = &rest[word.len()..];
        } else if rest.starts_with(".visible .entry") {
            let (head, body) = until(')')?;
            let (name, parameters) = head.split_once('(').ok_or("a kernel lacks its `(`")?;
            statements.push(Statement::Entry(
                name.trim_start_matches(".visible .entry").trim(),
            ));
            statements.extend(items(parameters).into_iter().map(declaration));
            rest = body;
        } else {
            let (text, after) = until(';')?;
            match text.chars().next() {
                None => {}
                Some('.') => statements.push(declaration(text)),
                Some(_) => statements.push(Statement::Instruction(instruction(text))),
            }
            rest = after;
        }
    }
    Ok(statements)
}

/// Splits a list at the commas outside of braces.
pub fn items(list: &str) -> Vec<&str> {
    let mut depth = 0;
    let is_separator = |character| {
        depth += i32::from(character == '{') - i32::from(character == '}');
        character == ',' && depth == 0
    };
    list.split(is_separator)
        .map(str::trim)
        .filter(|item| !item.is_empty())
        .collect()
}

/// The bits of a constant.
pub fn constant(text: &str) -> Option<u64> {
    if let Some(magnitude) = text.strip_prefix('-') {
        return Some(constant(magnitude)?.wrapping_neg());
    }
    let text = text.trim_end_matches('U');
    match text.split_at_checked(2) {
        Some(("0x" | "0X" | "0f" | "0F" | "0d" | "0D", digits)) => {
            u64::from_str_radix(digits, 16).ok()
        }
        _ => text.parse().ok(),
    }
}

/// The bytes of a type, such as `u16` or `bf16x2`.
pub fn size_of(kind: &str) -> Result<usize> {
    match kind {
        "b8" | "u8" | "s8" => Ok(1),
        "b16" | "u16" | "s16" | "f16" | "bf16" => Ok(2),
        "b32" | "u32" | "s32" | "f32" | "tf32" | "f16x2" | "bf16x2" | "pred" => Ok(4),
        "b64" | "u64" | "s64" | "f64" => Ok(8),
        _ => Err(format!("unknown type `{kind}`")),
    }
}

fn declaration(text: &str) -> Statement<'_> {
    let words = text.split(|character: char| character.is_whitespace() || ".,".contains(character));
    Statement::Declaration(words.filter(|word| !word.is_empty()).collect())
}

fn instruction(text: &str) -> Instruction<'_> {
    fn first_word(text: &str) -> (&str, &str) {
        let text = text.trim_start();
        text.split_at(text.find([' ', '\t', '\n', '{']).unwrap_or(text.len()))
    }
    let (guard, rest) = text.strip_prefix('@').map(first_word).unzip();
    let (name, operands) = first_word(rest.unwrap_or(text));
    Instruction {
        text,
        guard,
        words: name.split('.').collect(),
        operands: items(operands),
    }
}
