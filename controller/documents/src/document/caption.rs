//! Recognizes the numbered captions of tables and figures.

pub(super) mod sides;

use super::{headings, table};
use sides::CaptionMatchingRole;

/// Classifies a paragraph by its role for the tables around it. See [`CaptionMatchingRole::Caption`] for `is_apart`.
pub(super) fn classify(text: &str, is_bold: bool, is_apart: bool) -> CaptionMatchingRole {
    let is_title_like = !table::is_prose(text) && !text.ends_with('.');
    if is_table_caption(text) {
        CaptionMatchingRole::Caption {
            is_apart: is_apart || is_continuation(text),
        }
    } else if table::is_note(text) || (is_title_like && table::is_unit_caption(text)) {
        CaptionMatchingRole::Skipped
    } else if is_title_like
        && !is_apart
        && (is_bold || table::is_title(text))
        && !headings::has_number(text)
    {
        CaptionMatchingRole::Title
    } else {
        CaptionMatchingRole::Text
    }
}

/// Whether a caption heads the continuation of a table.
pub(super) fn is_continuation(title: &str) -> bool {
    ["续表", "续）", "续)", "ontinued"]
        .iter()
        .any(|mark| title.contains(mark))
}

/// Such as "Table 3.1: Rates" or "表2 利率".
pub(super) fn is_table_caption(text: &str) -> bool {
    is_numbered(text, &["table", "tab.", "exhibit", "表", "附表", "续表"])
}

/// Such as "Figure 2: Doses" or "图3 流程".
pub(super) fn is_figure_caption(text: &str) -> bool {
    is_numbered(text, &["figure", "fig.", "chart", "图", "附图"])
}

/// A sentence such as "Table 3 shows the rates" is no caption.
fn is_numbered(text: &str, prefixes: &[&str]) -> bool {
    let after = |word: &&str| {
        let (start, rest) = text.split_at_checked(word.len())?;
        (start.eq_ignore_ascii_case(word) && !(word.is_ascii() && start == *word)).then_some(rest)
    };
    let Some(rest) = prefixes.iter().find_map(after) else {
        return false;
    };
    let (number, title) = rest
        .trim_start()
        .split_once(' ')
        .unwrap_or((rest.trim_start(), ""));
    let mut start = number.chars().take(5);
    (start.any(|c| c.is_ascii_digit())
        || number.starts_with(|c| "一二三四五六七八九十".contains(c)))
        && !number.starts_with(|c: char| c.is_lowercase() || "中示明现内".contains(c))
        && !title.starts_with(char::is_lowercase)
        && !text.ends_with('。')
}
