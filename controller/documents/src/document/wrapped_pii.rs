//! Joins the lines of a personal number or a mail address that was too long for its cell, so that
//! searches and word lists find it. Lines are joined only if the result is valid.

use izar_filter::{PiiKind, find_pii};

/// The most lines of one value, and the bytes of a line.
pub(super) const MAX_WRAPPED_PII_LINES: usize = 5;
const MAX_WRAPPED_PII_LINE_BYTES: usize = 64;
/// A first line that is shorter is a number or a word of its own.
const MIN_WRAPPED_PII_START_BYTES: usize = 5;
/// An address with one of these endings looks complete.
const COMMON_DOMAIN_ENDINGS: [&str; 6] = [".com", ".cn", ".net", ".org", ".edu", ".gov"];

/// The one value that some lines make, if any.
pub(super) fn join(lines: &[&str]) -> Option<(PiiKind, String)> {
    let [first, middle @ .., last] = lines else {
        return None;
    };
    if first.len() < MIN_WRAPPED_PII_START_BYTES
        || lines.len() > MAX_WRAPPED_PII_LINES
        || !lines.iter().all(|line| can_be_value_line(line))
    {
        return None;
    }
    let is_wrapped = if lines.iter().any(|line| line.contains('@')) {
        is_wrapped_address(lines)
    } else {
        // Digits are equally wide.
        first.starts_with(|c: char| c.is_ascii_digit())
            && last.len() <= first.len()
            && middle.iter().all(|line| line.len() == first.len())
            && !lines.iter().any(|line| line.contains('.'))
    };
    let joined = is_wrapped.then(|| lines.join(if first.contains(' ') { " " } else { "" }))?;
    Some((pii_kind_of(&joined)?, joined))
}

/// Whether a line ends with the beginning of an address, including its `@`, and the next has the rest.
pub(super) fn continues_address(line: &str, next: &str) -> bool {
    let is_other = |c: char| !is_value_char(c);
    let line =
        &line[line.ceil_char_boundary(line.len().saturating_sub(MAX_WRAPPED_PII_LINE_BYTES))..];
    let start = line.rsplit(is_other).next().unwrap_or("");
    let end = next.split(is_other).next().unwrap_or("");
    start.contains('@') && join(&[start, end.trim_end_matches('.')]).is_some()
}

/// Whether a text could be one line of such a value.
pub(super) fn can_be_value_line(text: &str) -> bool {
    (1..=MAX_WRAPPED_PII_LINE_BYTES).contains(&text.len())
        && (text.chars().all(is_value_char)
            || text.chars().all(|c| c.is_ascii_digit() || " X".contains(c)))
}

fn is_value_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '@' | '.' | '_' | '-')
}

/// An address has no check digit: nearly any word before or after it makes another.
fn is_wrapped_address(lines: &[&str]) -> bool {
    let looks_complete = |text: &str| {
        COMMON_DOMAIN_ENDINGS
            .iter()
            .any(|ending| text.ends_with(ending))
    };
    let start = lines[..lines.len() - 1].concat();
    let last = lines[lines.len() - 1];
    // Letters differ in width, but a line that is cut is about the longest.
    let needs_first = lines[0].contains('@')
        || pii_kind_of(&lines[1..].concat()).is_none()
        || !lines[0].contains(char::is_uppercase)
            && lines[0].contains(char::is_lowercase)
            && lines[1].len() <= lines[0].len() + 2;
    let needs_last = match pii_kind_of(&start) {
        Some(PiiKind::Email) if looks_complete(&start) => last == ".cn",
        Some(PiiKind::Email) => looks_complete(&lines.concat()),
        _ => !start.strip_suffix('.').is_some_and(looks_complete) || last == "cn",
    };
    needs_first && needs_last
}

fn pii_kind_of(text: &str) -> Option<PiiKind> {
    let mut found = find_pii(text).into_iter();
    found
        .find(|(_, span)| span.len() == text.len())
        .map(|(kind, _)| kind)
}
