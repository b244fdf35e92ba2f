//! Decodes Chinese that older programs wrote as GBK in a simple font, whose codes have one byte.
//!
//! Such a font claims a Western encoding, so each character arrives as two Latin-1 characters. Only its name, such as
//! 宋体, says otherwise. Without such a font, long runs of these characters count as unknown.

use encoding_rs::GBK;
use hayro_interpret::hayro_syntax::object::{Dict, Name};

use super::fonts::PdfFontCache;
use super::spans::{PageGlyph, is_chinese};
use crate::document::symbols::UNKNOWN_CHAR;

/// No Western word has this many accented letters and symbols in a row.
const MIN_MOJIBAKE_RUN_CHARS: usize = 10;

const CHINESE_FONT_NAMES: [&str; 6] = ["SimSun", "SimHei", "KaiTi", "FangSong", "STSong", "GB2312"];

pub(super) fn decode(glyphs: &mut Vec<PageGlyph>, fonts: &PdfFontCache<'_>) {
    let is_high_byte = |glyph: &PageGlyph| {
        glyph.code > 0xa0 && (glyph.c == char::from(glyph.code) || glyph.code == 0xad)
    };
    let is_pair = |pair: &[PageGlyph]| pair.iter().all(is_high_byte);
    if !glyphs.windows(2).any(is_pair) {
        return;
    }
    if !fonts.has_gbk() {
        for run in glyphs.chunk_by_mut(|a, b| is_high_byte(a) && is_high_byte(b)) {
            let changes = run
                .windows(2)
                .filter(|pair| pair[0].code.abs_diff(pair[1].code) > 1);
            if changes.count() >= MIN_MOJIBAKE_RUN_CHARS {
                for glyph in run {
                    glyph.c = UNKNOWN_CHAR;
                    glyph.has_shape = false;
                }
            }
        }
        return;
    }

    let mut decoded: Vec<PageGlyph> = Vec::new();
    let mut rest = &glyphs[..];
    while let [lead, others @ ..] = rest {
        // Rare characters may have a letter as their second byte, but so has "°C".
        let follows_chinese = decoded.last().is_some_and(|last| is_chinese(last.c));
        let is_rare = follows_chinese && lead.code > 0x80 && !is_chinese(lead.c);
        let trail = others
            .first()
            .filter(|trail| is_rare || (is_high_byte(lead) && is_high_byte(trail)));
        let combined = trail.and_then(|trail| {
            let bytes = [lead.code, trail.code];
            let text = GBK.decode_without_bom_handling_and_without_replacement(&bytes)?;
            let centre = lead.centre.midpoint(trail.centre);
            Some(PageGlyph {
                c: text.chars().next()?,
                x1: trail.x1,
                centre,
                has_shape: false,
                ..*lead
            })
        });
        rest = &others[usize::from(combined.is_some())..];
        decoded.push(combined.unwrap_or(*lead));
    }
    *glyphs = decoded;
}

/// Whether a dictionary describes a simple font with a Chinese name and without `ToUnicode`.
pub(super) fn is_gbk_font(font: &Dict<'_>) -> bool {
    let is_simple = matches!(
        font.get::<Name<'_>>("Subtype").as_deref(),
        Some(b"TrueType" | b"Type1")
    );
    let is_chinese = |name: Name<'_>| {
        let (name, _) = GBK.decode_without_bom_handling(&name);
        name.contains(is_chinese) || CHINESE_FONT_NAMES.iter().any(|font| name.contains(font))
    };
    is_simple && !font.contains_key("ToUnicode") && font.get("BaseFont").is_some_and(is_chinese)
}
