//! Tells a personal number from the dates, amounts and rows of figures that have as many digits.
//!
//! A number consists of whole groups of digits, and may begin at any group, so its neighbours cannot hide
//! it. The weaker a kind's check is, the more its groups must look as people write them.

use std::ops::Range;

use super::amount::is_amount;
use super::{NumberKind, rewritten};
use crate::view::{View, WORD_BYTES};

/// The digits of a mobile number, and of the longest card.
pub const FEWEST: usize = 11;
pub const MOST: usize = 19;
/// No amount has more digits. A currency beside a longer number is that of an account.
const AMOUNT_DIGITS: usize = 14;
/// The longest gap between groups, as in ` - `.
const GAP_BYTES: usize = 3;

pub type Found = (NumberKind, Range<usize>);

/// The groups that have been read from one place on.
#[derive(Default)]
struct Groups {
    digits: [u8; MOST],
    /// Where each digit stands.
    places: [usize; MOST],
    count: usize,
    sizes: [u8; MOST],
    groups: usize,
    /// How many groups are round figures, such as 1500.
    round: usize,
    /// How many gaps are a dot, and how many have a line break.
    dots: usize,
    breaks: usize,
    /// A gap is `/`, or the `+` that a web form makes of a space.
    has_operator: bool,
    /// Quoted-printable mail has broken the line, which it does anywhere.
    is_wrapped: bool,
}

/// The numbers that begin in the group of digits at `start`.
pub fn at(view: &View<'_>, start: usize, is_wanted: &impl Fn(NumberKind) -> bool) -> Vec<Found> {
    let count = view.digits(start);
    if count == 1
        && let Some(found) = rewritten::at(view, start, is_wanted)
    {
        return vec![found];
    }
    let found = match count {
        // Most figures are short and stand alone.
        ..FEWEST
            if !is_gap(view.at(start + count))
                && !matches!(view.at(start + count), b'.' | b'/' | b'+' | b'=') =>
        {
            Vec::new()
        }
        ..=MOST => Vec::from_iter(longest(view, start, is_wanted)),
        WORD_BYTES => Vec::new(),
        _ => joined(view, start).unwrap_or_default(),
    };
    match !found.is_empty() && is_in_hash(view, start) {
        true => Vec::new(),
        false => found,
    }
}

/// One spelling for all ways to write the same number.
pub fn normalize(number: &[u8]) -> String {
    let expanded = rewritten::expand(&View::new(number), 0);
    let written = expanded.as_ref().map_or(number, |(digits, _)| digits);
    let digits = written.iter().filter(|byte| byte.is_ascii_alphanumeric());
    digits
        .map(|byte| char::from(byte.to_ascii_uppercase()))
        .collect()
}

fn longest(
    view: &View<'_>,
    start: usize,
    is_wanted: &impl Fn(NumberKind) -> bool,
) -> Option<Found> {
    let (mut groups, mut next, mut found) = (Groups::default(), Some(start), None);
    while let Some(end) = next.and_then(|place| groups.read(view, place)) {
        let fits = |kind: &NumberKind| {
            groups.count >= FEWEST && is_wanted(*kind) && groups.are(*kind, view)
        };
        let exact = NumberKind::ALL.into_iter().find(fits);
        if let Some(kind) = exact.or_else(|| groups.rounded(view, is_wanted)) {
            let may_be_amount =
                groups.count <= AMOUNT_DIGITS || found.is_some() && kind == NumberKind::Card;
            if !(may_be_amount && is_amount(view, start..end, kind)) {
                found = Some((kind, groups.places[groups.prefix(kind)]..end));
            }
        }
        next = groups.cross_gap(view, end);
    }
    found
}

/// Splits a run of digits that consists of nothing but numbers, as when cells lose their borders.
fn joined(view: &View<'_>, start: usize) -> Option<Vec<Found>> {
    let count = view.digits(start);
    if count == 0 {
        return Some(Vec::new());
    }
    let has_x = count == 17 && view.has(start + count, "x");
    let digits = view
        .slice(start..start + count + usize::from(has_x))
        .to_ascii_lowercase();
    let usual = [
        (NumberKind::Identity, 18),
        (NumberKind::Card, 19),
        (NumberKind::Card, 16),
        (NumberKind::Mobile, 11),
    ];
    usual.into_iter().find_map(|(kind, length)| {
        digits.get(..length).filter(|first| kind.accepts(first))?;
        let mut all = joined(view, start + length.min(count))?;
        all.insert(0, (kind, start..start + length));
        Some(all)
    })
}

impl Groups {
    /// Adds the group at `start` if there is one that fits, and returns its end.
    fn read(&mut self, view: &View<'_>, start: usize) -> Option<usize> {
        let mut end = start + view.digits(start);
        let is_check_digit = self.count + (end - start) == 17
            && view.has(end, "x")
            && (end > start || !view.at(end + 1).is_ascii_alphabetic());
        end += usize::from(is_check_digit);
        if end == start || self.count + (end - start) > MOST {
            return None;
        }
        for place in start..end {
            self.digits[self.count] = view.at(place).to_ascii_lowercase();
            self.places[self.count] = place;
            self.count += 1;
        }
        self.sizes[self.groups] = (end - start) as u8;
        self.groups += 1;
        self.round += usize::from(match view.slice(start..end) {
            // `13800 138000`, but not the range `13800-138000`.
            [b'1', _, b'1'..=b'9', _, _] if view.at(end) == b' ' => false,
            group => matches!(group, [b'1'..=b'9', .., b'0', b'0']),
        });
        Some(end)
    }

    /// Returns where the next group would begin.
    fn cross_gap(&mut self, view: &View<'_>, end: usize) -> Option<usize> {
        if !view.before(end).is_ascii_digit() {
            return None;
        }
        if view.at(end) == b'.' {
            self.dots += 1;
            return Some(end + 1);
        }
        if matches!(view.at(end), b'/' | b'+') {
            self.has_operator = true;
            return Some(end + 1);
        }
        if let Some(wrap) = ["=\n", "=\r\n"].iter().find(|wrap| view.has(end, wrap)) {
            self.is_wrapped = true;
            return Some(end + wrap.len());
        }
        let next = (end..=end + GAP_BYTES).find(|place| !is_gap(view.at(*place)))?;
        self.breaks += usize::from(view.slice(end..next).contains(&b'\n'));
        (view.at(end) == b'-' || !is_date(view, next)).then_some(next)
    }

    /// How many digits are dialled before the number itself.
    fn prefix(&self, kind: NumberKind) -> usize {
        match (kind, &self.digits[..self.count - FEWEST]) {
            (NumberKind::Mobile, prefix @ (b"0" | b"86" | b"086" | b"0086")) => prefix.len(),
            _ => 0,
        }
    }

    fn are(&self, kind: NumberKind, view: &View<'_>) -> bool {
        if !kind.accepts(&self.digits[self.prefix(kind)..self.count]) {
            return false;
        }
        let is_certain = match kind {
            NumberKind::Identity => self.count == 18,
            _ => self.prefix(kind) > 1 && view.before(self.places[0]) == b'+',
        };
        let has_decimals = self.dots == 1 || self.dots > 0 && self.dots + 1 < self.groups;
        let are_round = self.groups > 1 && self.round == self.groups && !self.is_wrapped;
        let are_figures =
            has_decimals || are_round || self.breaks > 1 || self.is_fraction(kind, view);
        is_certain || !are_figures && (self.have_usual_sizes(kind) || self.are_spelled_out(view))
    }

    /// Their kind, if a spreadsheet has lost the check digit.
    fn rounded(
        &self,
        view: &View<'_>,
        is_wanted: &impl Fn(NumberKind) -> bool,
    ) -> Option<NumberKind> {
        let kind = NumberKind::of_rounded(&self.digits[..self.count], is_wanted)?;
        // A cell's format may add groups.
        let is_usual = match (kind, &self.sizes[..self.groups]) {
            (_, [_]) | (NumberKind::Identity, [6, 8, 4]) => true,
            (NumberKind::Card, [4, 4, 4, 4] | [4, 4, 4, 4, 3]) => {
                self.is_union_pay() && self.round < 2
            }
            _ => false,
        };
        (is_usual && self.dots + self.breaks == 0 && !self.is_fraction(kind, view)).then_some(kind)
    }

    fn have_usual_sizes(&self, kind: NumberKind) -> bool {
        let mut sizes = self.sizes;
        sizes[0] = sizes[0].saturating_sub(self.prefix(kind) as u8);
        match (kind, &sizes[..self.groups]) {
            (_, [_]) | (NumberKind::Mobile, [3, 4, 4]) => true,
            (NumberKind::Card, [4, 4, 4, 4] | [4, 4, 4, 4, 3]) if self.has_operator => true,
            _ if self.has_operator => false,
            _ if self.is_wrapped => true,
            (NumberKind::Card, [3..=u8::MAX, ..]) if self.is_union_pay() => true,
            _ if self.breaks > 0 => false,
            (NumberKind::Identity, [6, 6, 3])
            | (
                NumberKind::Card,
                [4, 4, 4] | [4, 4, 4, _] | [4, 4, 4, 4, _] | [4, 6, 4 | 5] | [8, 8],
            )
            | (NumberKind::Mobile, [4, 4, 3] | [4, 3, 4] | [3, 3, 5] | [3..=7, _]) => true,
            _ => false,
        }
    }

    fn is_union_pay(&self) -> bool {
        self.digits.starts_with(b"62") && matches!(self.count, 16 | 19)
    }

    /// Whether each digit stands alone, and they are not part of a longer row of such digits.
    fn are_spelled_out(&self, view: &View<'_>) -> bool {
        let (first, last) = (self.places[0], self.places[self.count - 1]);
        let is_single = |place| view.digits(place) == 1 && !view.before(place).is_ascii_digit();
        let is_in_row = || {
            first > 1 && view.before(first) == b' ' && is_single(first - 2)
                || view.at(last + 1) == b' ' && is_single(last + 2)
        };
        self.groups == self.count && self.breaks == 0 && !self.has_operator && !is_in_row()
    }

    /// Whether it follows a decimal point, and not another number or the `1.` of a list.
    fn is_fraction(&self, kind: NumberKind, view: &View<'_>) -> bool {
        if view.before(self.places[0]) != b'.' || self.dots > 0 {
            return false;
        }
        let point = self.places[0] - 1;
        let whole = view.back(point, |byte| byte.is_ascii_digit());
        // Programs print fractions of 16 digits all the time.
        let begins_line = matches!(view.before(whole), 0 | b'\n');
        let may_be_item = kind == NumberKind::Mobile
            || self.groups > 2
            || self.is_union_pay() && (self.count == 19 || begins_line);
        match point - whole {
            0 | FEWEST.. => false,
            1..=6 => view.slice(whole..point) == b"0" || !may_be_item,
            _ => self.groups < 3,
        }
    }
}

fn is_gap(byte: u8) -> bool {
    matches!(byte, b' ' | b'-' | b'_' | b'(' | b')' | b'\r' | b'\n')
}

/// `2024-01-05`, `2024/1/5`, `2024.1.5` or `2024年1`.
fn is_date(view: &View<'_>, start: usize) -> bool {
    if view.digits(start) != 4 || !(view.has(start, "19") || view.has(start, "20")) {
        return false;
    }
    if view.has(start + 4, "年") {
        return view.digits(start + 4 + "年".len()) > 0;
    }
    let (mark, month) = (view.at(start + 4), view.digits(start + 5));
    b"-/.".contains(&mark) && matches!(month, 1 | 2) && view.at(start + 5 + month) == mark
}

/// Whether a place is in a UUID or a hexadecimal digest, which tools must get back unchanged.
fn is_in_hash(view: &View<'_>, place: usize) -> bool {
    let belongs = |byte: u8| byte.is_ascii_hexdigit() || byte == b'-';
    let word = view.slice(view.back(place, belongs)..view.forward(place, belongs));
    let sizes: Vec<_> = word.split(|byte| *byte == b'-').map(<[u8]>::len).collect();
    let letters = word.iter().filter(|byte| byte.is_ascii_alphabetic());
    matches!(sizes[..], [32 | 40 | 64] | [8, 4, 4, 4, 12]) && letters.count() > 2
}
