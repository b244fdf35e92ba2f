//! Tells a personal number from the dates, amounts and rows of figures that have as many digits.
//!
//! A number consists of whole groups of digits, and may begin at any group, so its neighbours cannot hide
//! it. The weaker a kind's check is, the more its groups must look as people write them.

use std::ops::Range;

use super::amount::is_amount;
use super::{PiiKind, notations};
use crate::view::{MAX_PII_SCAN_RUN_BYTES, ZeroPaddedPartialText};

/// The digits of a mobile number, and of the longest bank card number.
pub const MIN_PII_DIGITS: usize = 11;
pub const MAX_PII_DIGITS: usize = 19;
/// No amount has more digits. A currency beside a longer number is that of an account.
const MAX_AMOUNT_DIGITS: usize = 14;
/// The longest gap between groups, as in ` - `.
const MAX_DIGIT_GAP_BYTES: usize = 3;

/// A number or an address, and its offsets in the searched text.
pub struct PiiSpan {
    pub kind: PiiKind,
    pub span: Range<usize>,
}

/// The groups of digits that have been read from one offset on.
#[derive(Default)]
struct DigitGroups {
    digits: [u8; MAX_PII_DIGITS],
    /// Where each digit stands.
    offsets: [usize; MAX_PII_DIGITS],
    digit_count: usize,
    group_sizes: [u8; MAX_PII_DIGITS],
    group_count: usize,
    /// How many groups are round figures, such as 1500.
    round_groups: usize,
    /// How many gaps are a dot, and how many have a line break.
    dot_gaps: usize,
    line_break_gaps: usize,
    /// A gap is `/`, or the `+` that a web form makes of a space.
    has_operator: bool,
    /// Quoted-printable mail has broken the line, which it does anywhere.
    is_wrapped: bool,
}

/// The numbers that begin in the group of digits at `start`.
pub fn find_at(
    view: &ZeroPaddedPartialText<'_>,
    start: usize,
    is_enabled: &impl Fn(PiiKind) -> bool,
) -> Vec<PiiSpan> {
    let count = view.digit_count(start);
    if count == 1
        && let Some(found) = notations::find_at(view, start, is_enabled)
    {
        return vec![found];
    }
    let found = match count {
        // Most figures are short and stand alone.
        ..MIN_PII_DIGITS
            if !is_gap(view.at(start + count))
                && !matches!(view.at(start + count), b'.' | b'/' | b'+' | b'=') =>
        {
            Vec::new()
        }
        ..=MAX_PII_DIGITS => Vec::from_iter(longest_match(view, start, is_enabled)),
        MAX_PII_SCAN_RUN_BYTES => Vec::new(),
        _ => split_joined_numbers(view, start).unwrap_or_default(),
    };
    if !found.is_empty() && is_in_hash(view, start) {
        Vec::new()
    } else {
        found
    }
}

/// One spelling for all ways to write the same number.
pub fn normalize(number: &[u8]) -> String {
    let expanded = notations::expand_exponent(&ZeroPaddedPartialText::new(number), 0);
    let raw = expanded
        .as_ref()
        .map_or(number, |expanded| &expanded.digits);
    let digits = raw.iter().filter(|byte| byte.is_ascii_alphanumeric());
    digits
        .map(|byte| char::from(byte.to_ascii_uppercase()))
        .collect()
}

fn longest_match(
    view: &ZeroPaddedPartialText<'_>,
    start: usize,
    is_enabled: &impl Fn(PiiKind) -> bool,
) -> Option<PiiSpan> {
    let mut groups = DigitGroups::default();
    let mut next = Some(start);
    let mut found = None;
    while let Some(end) = next.and_then(|offset| groups.push_group(view, offset)) {
        let fits = |kind: &PiiKind| {
            groups.digit_count >= MIN_PII_DIGITS
                && is_enabled(*kind)
                && groups.match_kind(*kind, view)
        };
        let exact = PiiKind::ALL.into_iter().find(fits);
        if let Some(kind) = exact.or_else(|| groups.kind_if_rounded(view, is_enabled)) {
            let may_be_amount = groups.digit_count <= MAX_AMOUNT_DIGITS
                || found.is_some() && kind == PiiKind::BankCard;
            if !(may_be_amount && is_amount(view, start..end, kind)) {
                found = Some(PiiSpan::new(
                    kind,
                    groups.offsets[groups.dialing_prefix_len(kind)]..end,
                ));
            }
        }
        next = groups.cross_gap(view, end);
    }
    found
}

/// Splits a run of digits that consists of nothing but numbers, as when cells lose their borders.
fn split_joined_numbers(view: &ZeroPaddedPartialText<'_>, start: usize) -> Option<Vec<PiiSpan>> {
    let count = view.digit_count(start);
    if count == 0 {
        return Some(Vec::new());
    }
    let has_x = count == 17 && view.matches_at(start + count, "x");
    let digits = view
        .slice(start..start + count + usize::from(has_x))
        .to_ascii_lowercase();
    let usual_lengths = [
        (PiiKind::IdNumber, 18),
        (PiiKind::BankCard, 19),
        (PiiKind::BankCard, 16),
        (PiiKind::Mobile, 11),
    ];
    usual_lengths.into_iter().find_map(|(kind, length)| {
        digits.get(..length).filter(|first| kind.is_valid(first))?;
        let mut all = split_joined_numbers(view, start + length.min(count))?;
        all.insert(0, PiiSpan::new(kind, start..start + length));
        Some(all)
    })
}

impl PiiSpan {
    pub fn new(kind: PiiKind, span: Range<usize>) -> Self {
        Self { kind, span }
    }
}

impl DigitGroups {
    /// Adds the group at `start` if there is one that fits, and returns its end.
    fn push_group(&mut self, view: &ZeroPaddedPartialText<'_>, start: usize) -> Option<usize> {
        let mut end = start + view.digit_count(start);
        let is_check_digit = self.digit_count + (end - start) == 17
            && view.matches_at(end, "x")
            && (end > start || !view.at(end + 1).is_ascii_alphabetic());
        end += usize::from(is_check_digit);
        if end == start || self.digit_count + (end - start) > MAX_PII_DIGITS {
            return None;
        }
        for offset in start..end {
            self.digits[self.digit_count] = view.at(offset).to_ascii_lowercase();
            self.offsets[self.digit_count] = offset;
            self.digit_count += 1;
        }
        self.group_sizes[self.group_count] = (end - start) as u8;
        self.group_count += 1;
        self.round_groups += usize::from(match view.slice(start..end) {
            // `13800 138000`, but not the range `13800-138000`.
            [b'1', _, b'1'..=b'9', _, _] if view.at(end) == b' ' => false,
            group => matches!(group, [b'1'..=b'9', .., b'0', b'0']),
        });
        Some(end)
    }

    /// Returns where the next group would begin.
    fn cross_gap(&mut self, view: &ZeroPaddedPartialText<'_>, end: usize) -> Option<usize> {
        if !view.before(end).is_ascii_digit() {
            return None;
        }
        if view.at(end) == b'.' {
            self.dot_gaps += 1;
            return Some(end + 1);
        }
        if matches!(view.at(end), b'/' | b'+') {
            self.has_operator = true;
            return Some(end + 1);
        }
        if let Some(wrap) = ["=\n", "=\r\n"]
            .iter()
            .find(|wrap| view.matches_at(end, wrap))
        {
            self.is_wrapped = true;
            return Some(end + wrap.len());
        }
        // A regular expression makes a separator optional.
        if matches!(view.at(end), b' ' | b'-') && view.at(end + 1) == b'?' {
            return Some(end + 2);
        }
        let next = (end..=end + MAX_DIGIT_GAP_BYTES).find(|offset| !is_gap(view.at(*offset)))?;
        self.line_break_gaps += usize::from(view.slice(end..next).contains(&b'\n'));
        (view.at(end) == b'-' || !is_date(view, next)).then_some(next)
    }

    /// How many digits are dialled before the number itself.
    fn dialing_prefix_len(&self, kind: PiiKind) -> usize {
        match (kind, &self.digits[..self.digit_count - MIN_PII_DIGITS]) {
            (PiiKind::Mobile, prefix @ (b"0" | b"86" | b"086" | b"0086")) => prefix.len(),
            _ => 0,
        }
    }

    fn match_kind(&self, kind: PiiKind, view: &ZeroPaddedPartialText<'_>) -> bool {
        if !kind.is_valid(&self.digits[self.dialing_prefix_len(kind)..self.digit_count]) {
            return false;
        }
        let is_certain = match kind {
            PiiKind::IdNumber => self.digit_count == 18,
            _ => self.dialing_prefix_len(kind) > 1 && view.before(self.offsets[0]) == b'+',
        };
        let has_decimals =
            self.dot_gaps == 1 || self.dot_gaps > 0 && self.dot_gaps + 1 < self.group_count;
        let are_round =
            self.group_count > 1 && self.round_groups == self.group_count && !self.is_wrapped;
        let are_figures =
            has_decimals || are_round || self.line_break_gaps > 1 || self.is_fraction(kind, view);
        is_certain || !are_figures && (self.have_usual_sizes(kind) || self.are_spelled_out(view))
    }

    /// The kind of these groups, if a spreadsheet has rounded the number and lost the check digit.
    fn kind_if_rounded(
        &self,
        view: &ZeroPaddedPartialText<'_>,
        is_enabled: &impl Fn(PiiKind) -> bool,
    ) -> Option<PiiKind> {
        let kind = PiiKind::from_rounded_digits(&self.digits[..self.digit_count], is_enabled)?;
        // A cell's format may add groups.
        let is_usual = match (kind, &self.group_sizes[..self.group_count]) {
            (_, [_]) | (PiiKind::IdNumber, [6, 8, 4]) => true,
            (PiiKind::BankCard, [4, 4, 4, 4] | [4, 4, 4, 4, 3]) => {
                self.is_union_pay() && self.round_groups < 2
            }
            _ => false,
        };
        (is_usual && self.dot_gaps + self.line_break_gaps == 0 && !self.is_fraction(kind, view))
            .then_some(kind)
    }

    fn have_usual_sizes(&self, kind: PiiKind) -> bool {
        let mut sizes = self.group_sizes;
        sizes[0] = sizes[0].saturating_sub(self.dialing_prefix_len(kind) as u8);
        match (kind, &sizes[..self.group_count]) {
            (_, [_]) | (PiiKind::Mobile, [3, 4, 4]) => true,
            (PiiKind::BankCard, [4, 4, 4, 4] | [4, 4, 4, 4, 3]) if self.has_operator => true,
            _ if self.has_operator => false,
            _ if self.is_wrapped => true,
            (PiiKind::BankCard, [3..=u8::MAX, ..]) if self.is_union_pay() => true,
            _ if self.line_break_gaps > 0 => false,
            (PiiKind::IdNumber, [6, 6, 3])
            | (
                PiiKind::BankCard,
                [4, 4, 4] | [4, 4, 4, _] | [4, 4, 4, 4, _] | [4, 6, 4 | 5] | [8, 8],
            )
            | (PiiKind::Mobile, [4, 4, 3] | [4, 3, 4] | [3, 3, 5] | [3..=7, _]) => true,
            _ => false,
        }
    }

    fn is_union_pay(&self) -> bool {
        self.digits.starts_with(b"62") && matches!(self.digit_count, 16 | 19)
    }

    /// Whether each digit stands alone, and they are not part of a longer row of such digits.
    fn are_spelled_out(&self, view: &ZeroPaddedPartialText<'_>) -> bool {
        let first = self.offsets[0];
        let last = self.offsets[self.digit_count - 1];
        let is_single =
            |offset| view.digit_count(offset) == 1 && !view.before(offset).is_ascii_digit();
        let is_in_row = || {
            first > 1 && view.before(first) == b' ' && is_single(first - 2)
                || view.at(last + 1) == b' ' && is_single(last + 2)
        };
        self.group_count == self.digit_count
            && self.line_break_gaps == 0
            && !self.has_operator
            && !is_in_row()
    }

    /// Whether the groups follow a decimal point, and not another number or the `1.` of a list.
    fn is_fraction(&self, kind: PiiKind, view: &ZeroPaddedPartialText<'_>) -> bool {
        if view.before(self.offsets[0]) != b'.' || self.dot_gaps > 0 {
            return false;
        }
        let point = self.offsets[0] - 1;
        let integer_start = view.run_start(point, |byte| byte.is_ascii_digit());
        // Programs print fractions of 16 digits all the time.
        let begins_line = matches!(view.before(integer_start), 0 | b'\n');
        let may_be_item = kind == PiiKind::Mobile
            || self.group_count > 2
            || self.is_union_pay() && (self.digit_count == 19 || begins_line);
        match point - integer_start {
            0 | MIN_PII_DIGITS.. => false,
            1..=6 => view.slice(integer_start..point) == b"0" || !may_be_item,
            _ => self.group_count < 3,
        }
    }
}

fn is_gap(byte: u8) -> bool {
    matches!(byte, b' ' | b'-' | b'_' | b'(' | b')' | b'\r' | b'\n')
}

/// `2024-01-05`, `2024/1/5`, `2024.1.5` or `2024年1`.
fn is_date(view: &ZeroPaddedPartialText<'_>, start: usize) -> bool {
    if view.digit_count(start) != 4
        || !(view.matches_at(start, "19") || view.matches_at(start, "20"))
    {
        return false;
    }
    if view.matches_at(start + 4, "年") {
        return view.digit_count(start + 4 + "年".len()) > 0;
    }
    let mark = view.at(start + 4);
    let month = view.digit_count(start + 5);
    b"-/.".contains(&mark) && matches!(month, 1 | 2) && view.at(start + 5 + month) == mark
}

/// Whether an offset is in a UUID or a hexadecimal digest, which tools must get back unchanged.
fn is_in_hash(view: &ZeroPaddedPartialText<'_>, offset: usize) -> bool {
    let belongs = |byte: u8| byte.is_ascii_hexdigit() || byte == b'-';
    let word = view.slice(view.run_start(offset, belongs)..view.run_end(offset, belongs));
    let sizes: Vec<_> = word.split(|byte| *byte == b'-').map(<[u8]>::len).collect();
    let letters = word.iter().filter(|byte| byte.is_ascii_alphabetic());
    matches!(sizes[..], [32 | 40 | 64] | [8, 4, 4, 4, 12]) && letters.count() > 2
}
