//! Parses one line of a word list. Nothing inside double quotes has a special meaning.

use super::WordListLineAmbiguity;

pub const DOUBLE_QUOTES: [char; 3] = ['"', '“', '”'];
const WORD_LIST_SEPARATORS: [char; 8] = ['\t', ',', '，', '、', ';', '；', '|', '｜'];
const FILTER_ACTION_KEYWORDS: [&str; 5] = ["block", "refuse", "mask", "pseudonymize", "flag"];
/// After a comma, these end one name.
const NAME_SUFFIXES: [&str; 7] = ["Inc", "Ltd", "LLC", "LLP", "Corp", "Jr", "Sr"];
const CONJUNCTIONS: [&str; 5] = [" and ", " or ", " And ", " Or ", " & "];
const PII_KIND_NAMES: [&str; 4] = ["id-number", "bank-card", "mobile-number", "email-address"];

#[derive(Default)]
pub struct ParsedWordListLine<'a> {
    pub number: usize,
    /// Without numbering and a trailing comment.
    pub content: &'a str,
    /// The heading in the strict form, if the line is one.
    pub heading: Option<String>,
    /// What stands between its separators. A heading or a comment has none.
    pub cells: Vec<&'a str>,
    pub ambiguities: Vec<WordListLineAmbiguity>,
}

impl<'a> ParsedWordListLine<'a> {
    pub fn parse(number: usize, raw_line: &'a str) -> Self {
        let mut line = Self {
            number,
            content: raw_line.trim(),
            ..Self::default()
        };
        // A reply may contain anything, even quotes.
        if line.content.starts_with('[') && line.content.ends_with('"') {
            line.heading = Some(line.content.to_owned());
            return line;
        }
        if line.content.starts_with('#') {
            return line;
        }
        // Tabs at the line's ends stay for now, because they mark the columns.
        let mut text = raw_line;
        if let Some(at) = unquoted_positions(text).find(|at| begins_comment(text, *at)) {
            line.ambiguities.push(WordListLineAmbiguity::Comment);
            text = &text[..at];
        }
        let bare =
            text.trim_matches(|c: char| c.is_whitespace() || WORD_LIST_SEPARATORS.contains(&c));
        line.heading = parse_heading(bare);
        if line.heading.is_some() || bare.is_empty() {
            if line.heading.as_ref().is_some_and(|strict| strict != bare) {
                line.ambiguities.push(WordListLineAmbiguity::Heading);
            }
            line.content = bare;
            return line;
        }

        text = line.strip_numbering(text);
        line.cells = split_cells(text)
            .into_iter()
            .map(|cell| line.strip_numbering(cell))
            .collect();
        line.content = text.trim();
        line
    }

    pub fn filled_cells(&self) -> impl Iterator<Item = &'a str> {
        self.cells.iter().copied().filter(|cell| has_letters(cell))
    }

    pub fn is_one_term(&self) -> bool {
        self.ambiguities.is_empty() && self.filled_cells().count() == 1
    }

    fn strip_numbering(&mut self, text: &'a str) -> &'a str {
        let rest = after_numbering(text.trim_start());
        self.ambiguities
            .extend(rest.map(|_| WordListLineAmbiguity::Numbering));
        rest.unwrap_or(text)
    }
}

pub fn has_letters(text: &str) -> bool {
    text.chars().any(char::is_alphanumeric)
}

/// Whether a term looks like several, or has a remark, although that is too uncertain to act on.
pub fn is_ambiguous(term: &str) -> bool {
    let after_digits = term.trim_start_matches(|c: char| c.is_ascii_digit());
    let word = after_digits.strip_prefix(['.', ' ']).unwrap_or_default();
    if matches!(term.len() - after_digits.len(), 1 | 2) && word.starts_with(char::is_alphabetic) {
        return true;
    }
    // `平等` is a word, but `肿瘤等` means "tumours and so on".
    let unended = term.trim_end_matches(['.', '。', '…']);
    if unended.chars().count() > 2
        && ["等", "之类", " etc"]
            .iter()
            .any(|more| unended.ends_with(more))
    {
        return true;
    }
    let is_address = term.contains('.');
    let inside = 1..term.rfind(char::is_alphanumeric).unwrap_or(0);
    unquoted_positions(term).any(|at| {
        let (before, rest) = term.split_at(at);
        let mut after = rest.chars();
        match after.next() {
            Some('【' | '［' | '[') => true,
            Some('(' | '（' | '#' | '：' | '=') => inside.contains(&at),
            Some('/' | '／' | '\\' | '+' | '*') if !is_address => inside.contains(&at),
            Some('或' | '及' | '和' | '与' | '等') => {
                before.chars().nth(1).and(after.nth(1)).is_some()
            }
            Some('-' | '–' | '—') => before.ends_with(' ') || rest.starts_with("——"),
            Some(',') if NAME_SUFFIXES.contains(&rest[1..].trim_matches([' ', '.'])) => false,
            Some(' ') if joins_names(before, rest) => true,
            Some(' ') if rest.starts_with(" OR ") || rest.starts_with(" AND ") => true,
            Some(',' | ':') => after.next() == Some(' ') || before.ends_with(is_chinese),
            Some(' ' | '\u{a0}' | '\u{3000}' | '/' | '／' | '\\' | '。') => {
                let is_beside_chinese =
                    before.ends_with(is_chinese) || after.next().is_some_and(is_chinese);
                (is_beside_chinese || rest.starts_with("  ") || rest.starts_with(" / "))
                    && inside.contains(&at)
            }
            _ => false,
        }
    })
}

/// Whether a conjunction begins `rest` and stands between capitalized words, as in `Ann Lee and Bob Ray`.
fn joins_names(before: &str, rest: &str) -> bool {
    let last_word = before.rsplit(' ').next().unwrap_or_default();
    let after = CONJUNCTIONS.iter().find_map(|word| rest.strip_prefix(word));
    last_word.starts_with(char::is_uppercase)
        && after.is_some_and(|after| after.starts_with(char::is_uppercase))
}

/// Whether a line looks like a regular expression, or like Grok's `%{MOBILE}`.
pub fn looks_like_regex(text: &str) -> bool {
    const REGEX_DETECTION_MARKERS: [&str; 15] = [
        ".*", ".+", ".?", "(?", "[^", "]+", "]*", "]?", ")+", ")?", "%{", r"\.", r"\p{", r"\d",
        r"\w",
    ];
    let bytes = text.as_bytes();
    let has_syntax = (0..bytes.len()).any(|at| {
        matches!(
            bytes[at..],
            [b'[', _, b'-', _, ..]
                | [b'{', b'0'..=b'9', b'0'..=b'9' | b',' | b'}', ..]
                | [b'\\', b's' | b'S' | b'D' | b'W', b'*' | b'+' | b'?', ..]
        )
    });
    let has_choice = text.split('(').skip(1).any(|rest| {
        rest.split_once(')')
            .is_some_and(|(inside, _)| inside.contains('|'))
    });
    let is_anchored = text.starts_with('^') || text.starts_with(r"\b");
    has_syntax
        || has_choice
        || is_anchored
        || REGEX_DETECTION_MARKERS
            .iter()
            .any(|mark| text.contains(mark))
}

/// Whether a term has a wildcard, as in `secret*`, `colou?r` or `%secret%`. `C*`, `*ST` and a question have none.
pub fn has_wildcard(term: &str) -> bool {
    let is_one_word = !term.contains(char::is_whitespace);
    let letter_count = term.chars().filter(|c| c.is_alphanumeric()).count();
    unquoted_positions(term).any(|at| {
        let (before, rest) = term.split_at(at);
        match rest.as_bytes()[0] {
            // Stock exchanges mark the names of companies with `*ST`.
            b'*' if rest.starts_with("*ST") => false,
            b'*' => letter_count > 1 && !(has_letters(before) && has_letters(rest)),
            // The query of a URL.
            b'?' if rest.contains('=') => false,
            b'?' => {
                rest[1..].starts_with(char::is_alphanumeric) || is_one_word && before.ends_with('s')
            }
            b'%' => at == 0 && term.ends_with('%'),
            _ => false,
        }
    })
}

/// Also in the spellings of programs, such as `mobile_number` or `mobileNumber`.
pub fn names_pii_kinds(term: &str) -> bool {
    fn letters(word: &str) -> impl Iterator<Item = u8> {
        let bytes = word.bytes().filter(|byte| !b"-_".contains(byte));
        bytes.map(|byte| byte.to_ascii_lowercase())
    }
    term.split_whitespace().all(|word| {
        PII_KIND_NAMES
            .iter()
            .any(|kind| letters(kind).eq(letters(word)))
    })
}

fn parse_heading(text: &str) -> Option<String> {
    if text.starts_with('[') {
        return Some(text.to_owned());
    }
    // Spreadsheets put a cell in quotes, and double those inside it.
    let cell = text
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'));
    let text = cell.map_or_else(|| text.to_owned(), |cell| cell.replace("\"\"", "\""));
    let (name, rest) = text
        .strip_prefix(['[', '【', '［', '〔'])?
        .split_once([']', '】', '］', '〕'])?;
    let is_heading = match rest.split_whitespace().next() {
        Some(word) => FILTER_ACTION_KEYWORDS.contains(&&*word.to_ascii_lowercase()),
        None => name == "allow",
    };
    is_heading.then(|| format!("[{name}]{rest}"))
}

/// Whether a comment begins at `at`. `C#`, `Room #5` and `https://` begin none.
fn begins_comment(text: &str, at: usize) -> bool {
    let (before, rest) = text.split_at(at);
    let Some(after) = rest.strip_prefix(['#', '＃']).or(rest.strip_prefix("//")) else {
        return false;
    };
    let is_apart = at == 0 || before.ends_with(char::is_whitespace);
    before.trim_end().ends_with(is_chinese)
        || is_apart && !after.starts_with(|c: char| c.is_ascii_digit())
}

/// What follows `1. `, `（2）`, `三、` or `④`. `163.com` and `3.5 mg` have no numbering.
fn after_numbering(text: &str) -> Option<&str> {
    let is_digit =
        |c: char| matches!(c, '0'..='9' | '０'..='９') || "一二三四五六七八九十".contains(c);
    let plain = || {
        let number = text.strip_prefix(['(', '（']).unwrap_or(text);
        let mark = number.trim_start_matches(is_digit);
        let number = &number[..number.len() - mark.len()];
        // Two Chinese numerals without a ten are a word, as in 五一.
        let max_digits = if number.starts_with(is_chinese) && !number.contains('十') {
            1
        } else {
            5
        };
        let rest = mark.strip_prefix(['.', '．', '、', ')', '）'])?;
        let continues = match mark.chars().next()? {
            '.' | '．' => rest.starts_with(|c: char| c.is_ascii_alphabetic() || c.is_numeric()),
            '、' => rest.starts_with(is_digit) && rest.contains('、'),
            // An area code.
            _ => rest.trim_start().starts_with(char::is_numeric),
        };
        ((1..=max_digits).contains(&number.chars().count()) && !continues).then_some(rest)
    };
    let rest = text
        .strip_prefix(|c| ('①'..='⒛').contains(&c))
        .or_else(plain)?;
    has_letters(rest).then(|| rest.trim_start())
}

fn split_cells(text: &str) -> Vec<&str> {
    let is_in_number = |at: usize| {
        let digits_before = text[..at]
            .bytes()
            .rev()
            .take_while(u8::is_ascii_digit)
            .count();
        let digits_after = text[at..]
            .bytes()
            .skip(1)
            .take_while(u8::is_ascii_digit)
            .count();
        text[at..].starts_with(',') && (1..=3).contains(&digits_before) && digits_after == 3
    };
    let mut cuts: Vec<usize> = unquoted_positions(text)
        .filter(|at| text[*at..].starts_with(WORD_LIST_SEPARATORS) && !is_in_number(*at))
        .collect();
    // `Acme, Inc.` and `Smith, John` are names.
    if matches!(cuts[..], [at] if text[at..].starts_with(", ") && !text.contains(is_chinese)) {
        cuts.clear();
    }
    let mut start = 0;
    let cell = |end: usize| {
        let cell = text[start..end].trim();
        start = text.ceil_char_boundary(end + 1);
        cell
    };
    cuts.into_iter().chain([text.len()]).map(cell).collect()
}

/// The positions of the characters outside of quotes. A quote without a partner protects nothing.
fn unquoted_positions(text: &str) -> impl Iterator<Item = usize> {
    let last_quote = text.rfind(DOUBLE_QUOTES);
    let mut is_quoted = false;
    text.char_indices().filter_map(move |(at, c)| {
        if DOUBLE_QUOTES.contains(&c) {
            is_quoted = !is_quoted && Some(at) != last_quote;
        }
        (!is_quoted).then_some(at)
    })
}

fn is_chinese(c: char) -> bool {
    ('\u{3400}'..='\u{9fff}').contains(&c)
}
