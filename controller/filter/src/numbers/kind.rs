//! The kinds of personal numbers, and which digits are valid for each.

/// What a category can look for besides its terms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NumberKind {
    Identity,
    Card,
    Mobile,
    Email,
}

impl NumberKind {
    /// Digits that are valid for two kinds count as the first, whose check is stricter.
    pub const ALL: [Self; 4] = [Self::Identity, Self::Card, Self::Mobile, Self::Email];

    /// Its name in a heading.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Identity => "id-number",
            Self::Card => "bank-card",
            Self::Mobile => "mobile-number",
            Self::Email => "email-address",
        }
    }

    /// Its name in labels and placeholders.
    pub(crate) fn noun(self) -> &'static str {
        match self {
            Self::Identity => "id",
            Self::Card => "card",
            Self::Mobile => "mobile",
            Self::Email => "email",
        }
    }

    /// The kind of a number whose last digits may be lost: spreadsheets keep 15, and doubles up to 17.
    pub(super) fn of_rounded(digits: &[u8], is_wanted: &impl Fn(Self) -> bool) -> Option<Self> {
        if digits.len() == 18 && is_wanted(Self::Identity) && has_place_and_birthday(digits) {
            return Some(Self::Identity);
        }
        (is_wanted(Self::Card) && is_rounded_card(digits)).then_some(Self::Card)
    }

    /// `digits` are ASCII; the eighteenth may be `x`.
    pub(super) fn accepts(self, digits: &[u8]) -> bool {
        match self {
            Self::Identity => is_identity(digits),
            Self::Card => !digits.ends_with(b"x") && has_issuer(digits) && passes_luhn(digits),
            Self::Mobile => {
                digits.len() == 11 && matches!(value(&digits[..3]), 130..=139 | 145..=199)
            }
            Self::Email => false,
        }
    }
}

/// Six digits for the place, the date of birth, three digits, and a check digit (MOD 11-2). The old
/// form has neither the century nor the check digit.
fn is_identity(digits: &[u8]) -> bool {
    let add = |sum: u32, digit: &u8| (2 * sum + u32::from(digit - b'0').min(10)) % 11;
    has_place_and_birthday(digits) && (digits.len() == 15 || digits.iter().fold(0, add) == 1)
}

fn has_place_and_birthday(digits: &[u8]) -> bool {
    let birthday = match digits.len() {
        15 => &digits[8..12],
        18 if matches!(value(&digits[6..8]), 18..=20) => &digits[10..14],
        _ => return false,
    };
    // Those of foreign permanent residents begin with 9.
    matches!(value(&digits[..2]), 11..=15 | 21..=23 | 31..=37 | 41..=46 | 50..=54 | 61..=65 | 71 | 81..=83 | 91..=96)
        && matches!(value(&birthday[..2]), 1..=12)
        && matches!(value(&birthday[2..]), 1..=31)
}

/// Generous for the usual lengths, because older Chinese cards belong to no network's range. What begins
/// like a year or a Unix time is left out.
fn has_issuer(digits: &[u8]) -> bool {
    matches!(
        (digits.len(), digits.get(..4).map_or(0, value)),
        (12, 604 | 5018 | 5020 | 5038 | 5600..=5899 | 6304 | 6390 | 6759..=6763)
            | (13, 4000..=4999)
            | (14, 3000..=3059 | 3600..=3699 | 3800..=3999)
            | (15, 1800 | 2131 | 3400..=3799 | 6000..=6999)
            | (16, 2200..=2720)
            | (16..=19, 1030..=1039 | 3000..=6999 | 8100..=9999)
    )
}

/// The fewer zeros there are as evidence, the better known the issuer must be.
fn is_rounded_card(digits: &[u8]) -> bool {
    let zeros = digits
        .iter()
        .rev()
        .take_while(|digit| **digit == b'0')
        .count();
    match (digits.len(), zeros) {
        (16, 1..=4) => matches!(value(&digits[..2]), 40..=49 | 51..=55 | 62),
        (17..=19, 2) => digits.starts_with(b"62"),
        (17..=19, 3..=7) => has_issuer(digits),
        _ => false,
    }
}

fn passes_luhn(digits: &[u8]) -> bool {
    let weigh = |(digit, weight): (&u8, u32)| {
        let product = u32::from(digit - b'0') * weight;
        product / 10 + product % 10
    };
    let weighted = digits.iter().rev().zip([1, 2].into_iter().cycle());
    weighted.map(weigh).sum::<u32>().is_multiple_of(10)
}

fn value(digits: &[u8]) -> u32 {
    digits
        .iter()
        .fold(0, |value, digit| 10 * value + u32::from(digit - b'0'))
}
