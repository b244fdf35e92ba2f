//! Recognizes the numbered titles of tables and pictures.

/// Such as "Table 3.1: Rates" or "表2 利率".
pub(super) fn is_title(text: &str) -> bool {
    is_numbered(text, &["table", "tab.", "exhibit", "表", "附表", "续表"])
}

/// The caption of a picture.
pub(super) fn is_figure(text: &str) -> bool {
    is_numbered(text, &["figure", "fig.", "chart", "图", "附图"])
}

/// A sentence such as "Table 3 shows the rates" is no caption.
fn is_numbered(text: &str, words: &[&str]) -> bool {
    let after = |word: &&str| {
        let (start, rest) = text.split_at_checked(word.len())?;
        (start.eq_ignore_ascii_case(word) && !(word.is_ascii() && start == *word)).then_some(rest)
    };
    let Some(rest) = words.iter().find_map(after) else {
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
