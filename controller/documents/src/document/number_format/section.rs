//! Parses the sections of a number format, such as `[Red]-#,##0.00`, and decides which formatter handles each.

use std::iter::Peekable;
use std::str::Chars;

use ssfmt::ast::Condition;

const NUMBER_FORMAT_COLOUR_NAMES: [&str; 18] = [
    "black",
    "blue",
    "cyan",
    "green",
    "magenta",
    "red",
    "white",
    "yellow",
    "color",
    "黑色",
    "蓝色",
    "蓝绿色",
    "绿色",
    "洋红",
    "红色",
    "白色",
    "黄色",
    "颜色",
];

#[derive(Default)]
pub(super) struct NumberFormatSection {
    pub tokens: Vec<NumberFormatToken>,
    pub condition: Option<Condition>,
    pub numerals: Option<ChineseNumeralStyle>,
    pub kind: NumberFormatSectionKind,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NumberFormatToken {
    Literal(char),
    /// `0`, `#` or `?`.
    Digit(char),
    Point,
    Comma,
    Percent,
    General,
    Text,
    /// A part of a date or time: its letter, and how often that is repeated.
    Date(char, usize),
    /// The same for the hours, minutes or seconds of a duration.
    Elapsed(char, usize),
    /// The names of morning and afternoon.
    AmPm([&'static str; 2]),
    /// The `E+` of an exponent, or the slash of a fraction with a fixed denominator, if it has one.
    Operator(String),
    /// An era, another calendar, or anything else that may change what is shown.
    Unknown,
}

/// Chinese digits: 一二三, or the 壹贰叁 of amounts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChineseNumeralStyle {
    Common,
    Financial,
}

#[derive(Default)]
pub(super) enum NumberFormatSectionKind {
    #[default]
    Unknown,
    /// The plain number between literals, or only literals.
    General,
    Digits,
    Date,
    /// A fraction or a number with an exponent, which ssfmt formats, and the texts before and after it.
    FractionOrScientific(ssfmt::NumberFormat, [String; 2]),
}

pub(super) fn parse(code: &str) -> Vec<NumberFormatSection> {
    // Some exports spell formats as Chinese Excel displays them.
    let code = code.replace("G/通用格式", "General").replace("!.", "\\.");
    let mut rest = code.chars().peekable();
    let mut sections = Vec::new();
    let mut section = NumberFormatSection::default();
    while let Some(c) = rest.next() {
        if c == ';' {
            sections.push(std::mem::take(&mut section));
        } else {
            section.read_token(c, &mut rest);
        }
    }
    sections.push(section);
    if sections.len() > 4 {
        return vec![NumberFormatSection::default()];
    }
    for section in &mut sections {
        section.kind = section.classify().unwrap_or_default();
    }
    sections
}

impl NumberFormatSection {
    /// Whether it shows the number at all.
    pub fn has_digits(&self) -> bool {
        self.count(|token| {
            matches!(
                token,
                NumberFormatToken::Digit(_) | NumberFormatToken::General
            )
        }) > 0
    }

    pub fn is_date(&self) -> bool {
        self.count(|token| {
            matches!(
                token,
                NumberFormatToken::Date(..)
                    | NumberFormatToken::Elapsed(..)
                    | NumberFormatToken::AmPm(_)
            )
        }) > 0
    }

    pub fn count(&self, is_counted: impl Fn(&NumberFormatToken) -> bool) -> usize {
        self.tokens.iter().filter(|token| is_counted(token)).count()
    }

    pub fn literals(&self) -> impl Iterator<Item = char> {
        self.tokens.iter().filter_map(|token| match token {
            NumberFormatToken::Literal(c) => Some(*c),
            _ => None,
        })
    }

    /// Puts a text in the place of `General` or `@`.
    pub fn substitute(&self, value: &str) -> String {
        let mut formatted = String::new();
        for token in &self.tokens {
            match token {
                NumberFormatToken::General | NumberFormatToken::Text => formatted += value,
                other => formatted.extend(other.as_literal()),
            }
        }
        formatted
    }

    /// Reads the token that begins with `c`.
    fn read_token(&mut self, c: char, rest: &mut Peekable<Chars<'_>>) {
        let follows_digit = matches!(self.tokens.last(), Some(NumberFormatToken::Digit(_)));
        let token = match c.to_ascii_lowercase() {
            '"' => {
                return self.tokens.extend(
                    rest.take_while(|c| *c != '"')
                        .map(NumberFormatToken::Literal),
                );
            }
            '\\' => {
                return self
                    .tokens
                    .extend(rest.next().map(NumberFormatToken::Literal));
            }
            '[' => return self.read_bracket(&rest.take_while(|c| *c != ']').collect::<String>()),
            // `*` repeats a character to pad a cell, and `_` leaves the width of one character.
            '*' => {
                rest.next();
                return;
            }
            '_' => rest.next().map_or(NumberFormatToken::Unknown, |_| {
                NumberFormatToken::Literal(' ')
            }),
            '0' | '#' | '?' => NumberFormatToken::Digit(c),
            '.' => NumberFormatToken::Point,
            ',' => NumberFormatToken::Comma,
            '%' => NumberFormatToken::Percent,
            '@' => NumberFormatToken::Text,
            '/' if follows_digit
                && rest
                    .peek()
                    .is_some_and(|next| matches!(next, '0'..='9' | '#' | '?')) =>
            {
                let mut operator = "/".to_owned();
                if rest.peek() != Some(&'0') {
                    operator.extend(std::iter::from_fn(|| rest.next_if(char::is_ascii_digit)));
                }
                NumberFormatToken::Operator(operator)
            }
            'g' if skip(rest, "eneral") => NumberFormatToken::General,
            'e' if skip(rest, "+") => NumberFormatToken::Operator("E+".to_owned()),
            'e' if skip(rest, "-") => NumberFormatToken::Operator("E-".to_owned()),
            'a' if skip(rest, "m/pm") => NumberFormatToken::AmPm(["AM", "PM"]),
            'a' if skip(rest, "/p") => NumberFormatToken::AmPm(["A", "P"]),
            '上' if skip(rest, "午/下午") => NumberFormatToken::AmPm(["上午", "下午"]),
            'a' if skip(rest, "aa") => NumberFormatToken::Date('a', 3 + skip_all(rest, 'a')),
            letter @ ('y' | 'm' | 'd' | 'h' | 's') => {
                NumberFormatToken::Date(letter, 1 + skip_all(rest, letter))
            }
            'b' | 'e' | 'g' | 'n' | 'q' | 'r' | 't' | 'w' => NumberFormatToken::Unknown,
            _ => NumberFormatToken::Literal(c),
        };
        self.tokens.push(token);
    }

    fn read_bracket(&mut self, content: &str) {
        if let Some(currency) = content.strip_prefix('$') {
            let (symbol, locale) = currency.split_once('-').unwrap_or((currency, ""));
            self.tokens
                .extend(symbol.chars().map(NumberFormatToken::Literal));
            // Above the language, a byte chooses the calendar, of which 0 and 1 are Gregorian.
            let is_foreign =
                u32::from_str_radix(locale, 16).is_ok_and(|code| code >> 16 & 0xff > 1);
            if is_foreign || locale.contains(',') {
                self.tokens.push(NumberFormatToken::Unknown);
            }
            return;
        }
        let content = content.to_lowercase();
        match &*content {
            "dbnum1" => self.numerals = Some(ChineseNumeralStyle::Common),
            "dbnum2" => self.numerals = Some(ChineseNumeralStyle::Financial),
            // The usual digits, only wider.
            "dbnum3" => {}
            "h" | "hh" | "m" | "mm" | "s" | "ss" => {
                let letter = char::from(content.as_bytes()[0]);
                self.tokens
                    .push(NumberFormatToken::Elapsed(letter, content.len()));
            }
            _ if NUMBER_FORMAT_COLOUR_NAMES
                .iter()
                .any(|colour| content.starts_with(colour)) => {}
            _ => match parse_condition(&content) {
                Some(condition) => self.condition = Some(condition),
                None => self.tokens.push(NumberFormatToken::Unknown),
            },
        }
    }

    fn classify(&self) -> Option<NumberFormatSectionKind> {
        let digits = self.count(|token| matches!(token, NumberFormatToken::Digit(_)));
        let operators = self.count(|token| matches!(token, NumberFormatToken::Operator(_)));
        let percents = self.count(|token| *token == NumberFormatToken::Percent);
        let generals = self
            .count(|token| matches!(token, NumberFormatToken::General | NumberFormatToken::Text));
        if self.tokens.contains(&NumberFormatToken::Unknown) {
            None
        } else if self.is_date() {
            // Its only digits are those of a fraction of a second.
            let is_second = |token: &NumberFormatToken| {
                matches!(
                    token,
                    NumberFormatToken::Date('s', _) | NumberFormatToken::Elapsed('s', _)
                )
            };
            let point = self
                .tokens
                .windows(2)
                .position(|pair| is_second(&pair[0]) && pair[1] == NumberFormatToken::Point);
            let after = point.map_or(&[][..], |at| &self.tokens[at + 2..]);
            let decimals = after
                .iter()
                .take_while(|token| **token == NumberFormatToken::Digit('0'))
                .count();
            let is_plain =
                digits == decimals && decimals <= 3 && operators + percents + generals == 0;
            is_plain.then_some(NumberFormatSectionKind::Date)
        } else if digits == 0 {
            (operators + percents == 0 && generals <= 1).then_some(NumberFormatSectionKind::General)
        } else if generals > 0 {
            None
        } else if operators > 0 {
            let is_scaled = percents > 0 || self.tokens.contains(&NumberFormatToken::Comma);
            (operators == 1 && !is_scaled && digits <= 20).then(|| self.parse_with_ssfmt())?
        } else {
            let points = self.count(|token| *token == NumberFormatToken::Point);
            (percents <= 1 && points <= 1).then_some(NumberFormatSectionKind::Digits)
        }
    }

    /// ssfmt gets only the number, because it drops the texts around it.
    fn parse_with_ssfmt(&self) -> Option<NumberFormatSectionKind> {
        let is_core = |token: &NumberFormatToken| !matches!(token, NumberFormatToken::Literal(_));
        let first = self.tokens.iter().position(is_core)?;
        let end = self.tokens.iter().rposition(is_core)? + 1;
        let mut code = String::new();
        for token in &self.tokens[first..end] {
            match token {
                NumberFormatToken::Operator(operator) => code += operator,
                NumberFormatToken::Digit(c) | NumberFormatToken::Literal(c @ ' ') => code.push(*c),
                NumberFormatToken::Point => code.push('.'),
                _ => return None,
            }
        }
        let around = [&self.tokens[..first], &self.tokens[end..]].map(|tokens| {
            tokens
                .iter()
                .filter_map(NumberFormatToken::as_literal)
                .collect()
        });
        Some(NumberFormatSectionKind::FractionOrScientific(
            ssfmt::NumberFormat::parse(&code).ok()?,
            around,
        ))
    }
}

impl NumberFormatToken {
    /// The character that the token shows where it has no other meaning.
    pub fn as_literal(&self) -> Option<char> {
        match self {
            Self::Literal(c) => Some(*c),
            Self::Point => Some('.'),
            Self::Comma => Some(','),
            Self::Percent => Some('%'),
            _ => None,
        }
    }
}

/// Skips a word in any case, if it comes next.
fn skip(rest: &mut Peekable<Chars<'_>>, word: &str) -> bool {
    let mut ahead = rest.clone();
    let is_next = word.chars().all(|c| {
        ahead
            .next()
            .is_some_and(|next| next.eq_ignore_ascii_case(&c))
    });
    if is_next {
        *rest = ahead;
    }
    is_next
}

/// Skips the repetitions of a letter in any case, and counts them.
fn skip_all(rest: &mut Peekable<Chars<'_>>, letter: char) -> usize {
    std::iter::from_fn(|| rest.next_if(|c| c.eq_ignore_ascii_case(&letter))).count()
}

fn parse_condition(text: &str) -> Option<Condition> {
    let (operator, bound) = text.split_at(text.find(|c| !"<=>".contains(c))?);
    let bound = bound.trim().parse().ok()?;
    Some(match operator {
        "<" => Condition::LessThan(bound),
        "<=" => Condition::LessOrEqual(bound),
        ">" => Condition::GreaterThan(bound),
        ">=" => Condition::GreaterOrEqual(bound),
        "=" => Condition::Equal(bound),
        "<>" => Condition::NotEqual(bound),
        _ => return None,
    })
}
