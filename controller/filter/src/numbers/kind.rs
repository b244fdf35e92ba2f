//! The kinds of personal numbers, and which digits are valid for each.

/// What a category can look for besides its terms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PiiKind {
    IdNumber,
    BankCard,
    Mobile,
    Email,
}

impl PiiKind {
    /// Digits that are valid for two kinds count as the first, whose check is stricter.
    pub const ALL: [Self; 4] = [Self::IdNumber, Self::BankCard, Self::Mobile, Self::Email];

    /// The kind's name in a heading.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::IdNumber => "id-number",
            Self::BankCard => "bank-card",
            Self::Mobile => "mobile-number",
            Self::Email => "email-address",
        }
    }

    /// The kind's name in labels and placeholders.
    pub(crate) fn short_name(self) -> &'static str {
        match self {
            Self::IdNumber => "id",
            Self::BankCard => "card",
            Self::Mobile => "mobile",
            Self::Email => "email",
        }
    }

    /// The kind of a number whose last digits may be lost: spreadsheets keep 15, and doubles up to 17.
    pub(super) fn from_rounded_digits(
        digits: &[u8],
        is_enabled: &impl Fn(Self) -> bool,
    ) -> Option<Self> {
        if digits.len() == 18 && is_enabled(Self::IdNumber) && has_region_and_birthday(digits) {
            return Some(Self::IdNumber);
        }
        (is_enabled(Self::BankCard) && is_rounded_card(digits)).then_some(Self::BankCard)
    }

    /// `digits` are ASCII; the eighteenth may be `x`.
    pub(super) fn is_valid(self, digits: &[u8]) -> bool {
        match self {
            Self::IdNumber => is_id_number(digits),
            Self::BankCard => !digits.ends_with(b"x") && has_issuer(digits) && passes_luhn(digits),
            Self::Mobile => {
                digits.len() == 11 && matches!(parse_digits(&digits[..3]), 130..=139 | 145..=199)
            }
            Self::Email => false,
        }
    }
}

/// A Chinese ID number has six digits for the region, the date of birth, three digits, and a check digit (MOD 11-2).
/// The old form has neither the century nor the check digit.
fn is_id_number(digits: &[u8]) -> bool {
    let add = |sum: u32, digit: &u8| (2 * sum + u32::from(digit - b'0').min(10)) % 11;
    has_region_and_birthday(digits) && (digits.len() == 15 || digits.iter().fold(0, add) == 1)
}

fn has_region_and_birthday(digits: &[u8]) -> bool {
    let birthday = match digits.len() {
        15 => &digits[8..12],
        18 if matches!(parse_digits(&digits[6..8]), 18..=20) => &digits[10..14],
        _ => return false,
    };
    // The numbers of foreign permanent residents begin with 9.
    matches!(parse_digits(&digits[..2]), 11..=15 | 21..=23 | 31..=37 | 41..=46 | 50..=54 | 61..=65 | 71 | 81..=83 | 91..=96)
        && matches!(parse_digits(&birthday[..2]), 1..=12)
        && matches!(parse_digits(&birthday[2..]), 1..=31)
}

/// Generous for the usual lengths, because older Chinese cards belong to no network's range. What begins
/// like a year or a Unix time is left out.
fn has_issuer(digits: &[u8]) -> bool {
    matches!(
        (digits.len(), digits.get(..4).map_or(0, parse_digits)),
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
        (16, 1..=4) => matches!(parse_digits(&digits[..2]), 40..=49 | 51..=55 | 62),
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

fn parse_digits(digits: &[u8]) -> u32 {
    digits
        .iter()
        .fold(0, |value, digit| 10 * value + u32::from(digit - b'0'))
}
