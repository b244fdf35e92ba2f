//! Fonts that show symbols in place of letters: an `m` in the font Symbol is a μ.

/// Stands for a character that cannot be identified. Dropping it could join two numbers.
pub(super) const UNKNOWN_CHAR: char = char::REPLACEMENT_CHARACTER;

/// Adobe's Symbol encoding, from 0x20 and from 0xa0.
const SYMBOL_FONT_LOW_CHARS: &str = " !∀#∃%&∋()∗+,−./0123456789:;<=>?≅ΑΒΧΔΕΦΓΗΙϑΚΛΜΝΟΠΘΡΣΤΥςΩΞΨΖ[∴]⊥_‾αβχδεφγηιϕκλμνοπθρστυϖωξψζ{|}∼";
const SYMBOL_FONT_HIGH_CHARS: &str = "€ϒ′≤⁄∞ƒ♣♦♥♠↔←↑→↓°±″≥×∝∂•÷≠≡≈…⏐⎯↵ℵℑℜ℘⊗⊕∅∩∪⊃⊇⊄⊂⊆∈∉∠∇®©™∏√⋅¬∧∨⇔⇐⇑⇒⇓◊〈®©™∑⎛⎜⎝⎡⎢⎣⎧⎨⎩⎪\u{fffd}〉∫⌠⎮⌡⎞⎟⎠⎤⎥⎦⎫⎬⎭";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SymbolFont {
    Symbol,
    Wingdings,
    Wingdings2,
    /// A font that has only pictographs.
    Other,
}

impl SymbolFont {
    pub fn from_name(name: &str) -> Option<Self> {
        let mut name = name.to_ascii_lowercase();
        name.retain(|c| c.is_alphanumeric());
        match name.trim_end_matches("regular") {
            "symbol" | "symbolmt" => Some(Self::Symbol),
            "wingdings" => Some(Self::Wingdings),
            "wingdings2" => Some(Self::Wingdings2),
            "wingdings3" | "webdings" | "mtextra" | "zapfdingbats" => Some(Self::Other),
            _ => None,
        }
    }

    /// What the font shows for a character. Windows also offers each of its codes from U+F000.
    pub fn decode(self, c: char) -> char {
        let code = match c as usize {
            0xf020 | 0xa0 => return ' ',
            code @ (0x21..=0xff | 0xf021..=0xf0ff) => code & 0xff,
            _ => return c,
        };
        // Each entry has the characters of consecutive codes.
        let ranges: &[(usize, &str)] = match self {
            Self::Symbol => &[
                (0x20, SYMBOL_FONT_LOW_CHARS),
                (0xa0, SYMBOL_FONT_HIGH_CHARS),
            ],
            Self::Wingdings => &[
                (0x28, "☎✆✉"),
                (0x4a, "☺😐☹"),
                (0x6c, "●❍■☐☐☐☐⬧⧫◆❖⬥☒"),
                (0x80, "⓪①②③④⑤⑥⑦⑧⑨⑩⓿❶❷❸❹❺❻❼❽❾❿"),
                (0x9e, "·•▪○○○◉◎○▪☐"),
                (0xab, "★"),
                (0xd8, "➢"),
                (0xdf, "←→↑↓↖↗↙↘←→↑↓↖↗↙↘⇦⇨⇧⇩"),
                (0xfb, "✗✓☒☑"),
            ],
            Self::Wingdings2 => &[
                (0x4f, "✗✓☒☑☒☒"),
                (0x69, "⓪①②③④⑤⑥⑦⑧⑨⑩"),
                (0x97, "●●○"),
                (0xa2, "■☐"),
            ],
            Self::Other => &[],
        };
        let find = |(first, shown): &(usize, &str)| shown.chars().nth(code.checked_sub(*first)?);
        ranges.iter().find_map(find).unwrap_or(UNKNOWN_CHAR)
    }
}

/// Whether a character is in a Private Use Area, and so means something only in one font.
pub(super) fn is_private_use(c: char) -> bool {
    matches!(c, '\u{e000}'..='\u{f8ff}' | '\u{f0000}'..)
}

pub(super) fn check_box(is_checked: bool) -> &'static str {
    if is_checked { "☑" } else { "☐" }
}
