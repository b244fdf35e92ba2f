//! The colours of a text and of what is behind it, as far as they decide whether it can be seen.
//!
//! Leaving out visible text is worse than keeping hidden text, so a doubt only causes a warning.

/// Two colours look the same if their red, green and blue each differ by less than this.
const SAME_COLOUR_TOLERANCE: u8 = 5;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Colour {
    #[default]
    Unknown,
    Rgb([u8; 3]),
    /// Such as a theme's accent. Any text can be seen on it.
    Other,
}

impl Colour {
    pub const WHITE: Self = Self::Rgb([255; 3]);
    pub const BLACK: Self = Self::Rgb([0; 3]);

    /// Parses a colour of CSS or of an Office file.
    pub fn parse(name: &str) -> Self {
        match name {
            "white" => Self::WHITE,
            "black" => Self::BLACK,
            _ => parse_rgb(name).map_or(Self::Other, Self::Rgb),
        }
    }

    pub fn looks_like(self, other: Self) -> bool {
        match (self, other) {
            (Self::Rgb(one), Self::Rgb(other)) => one
                .iter()
                .zip(other)
                .all(|(a, b)| a.abs_diff(b) < SAME_COLOUR_TOLERANCE),
            _ => false,
        }
    }
}

fn parse_rgb(text: &str) -> Option<[u8; 3]> {
    if let Some(list) = text.strip_prefix("rgb(") {
        let parts = list.split([',', ' ', ')']).filter(|part| !part.is_empty());
        let parts: Option<Vec<u8>> = parts.map(|part| part.parse().ok()).collect();
        return parts?.try_into().ok();
    }
    let digits = text.trim_start_matches('#');
    let number = u32::from_str_radix(digits, 16).ok()?;
    match digits.len() {
        3 => Some([8, 4, 0].map(|shift| (number >> shift & 0xf) as u8 * 0x11)),
        6 => Some([16, 8, 0].map(|shift| (number >> shift) as u8)),
        _ => None,
    }
}
