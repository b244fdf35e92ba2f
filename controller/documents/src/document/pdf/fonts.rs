//! Maps glyphs to Unicode characters.
//!
//! hayro knows what a font's encoding and `ToUnicode` say. Chinese PDFs often have neither, so Adobe's character
//! collections and the embedded font's own `cmap` table are tried next.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::rc::Rc;

use hayro_interpret::font::{FontData, Glyph, GlyphRun, OutlineGlyph, StandardFont};
use hayro_interpret::hayro_cmap::{BfString, CMap, CMapName, CidFamily, load_embedded};
use hayro_interpret::hayro_syntax::Pdf;
use hayro_interpret::hayro_syntax::object::{self, Array, Dict, Name, Stream};
use icu_normalizer::ComposingNormalizerBorrowed;
use skrifa::{FontRef, MetadataProvider};

use super::font_weight::BoldDetector;
use super::gbk;
use crate::document::symbols::{self, SymbolFont, UNKNOWN_CHAR};

/// Parts of the names of bold fonts. Chinese documents use SimHei in place of bold.
const BOLD_FONT_NAME_PARTS: [&str; 5] = ["Bold", "bold", "Black", "Heavy", "SimHei"];

pub(super) struct PdfFontCache<'a> {
    pdf: &'a Pdf,
    /// The fonts seen so far, by the hash of their font program and by their name.
    known: HashMap<(u128, String), Rc<PdfFont>>,
    /// The dictionaries of all composite (Type 0) fonts, whose codes have several bytes.
    composite_fonts: OnceCell<Vec<Dict<'a>>>,
    has_gbk: OnceCell<bool>,
    weights: BoldDetector,
}

#[derive(Default)]
pub(super) struct PdfFont {
    is_bold: bool,
    name: String,
    symbol_font: Option<SymbolFont>,
    program: Option<FontData>,
    /// Whether `program` is the file's own, and no substitute.
    is_embedded: bool,
    fallback: OnceCell<FallbackUnicodeMap>,
    has_identity_to_unicode: OnceCell<bool>,
}

struct FallbackUnicodeMap {
    /// One for each font dictionary with this name.
    collections: Vec<Option<CidCharacterCollection>>,
    by_glyph: HashMap<u32, char>,
}

/// Maps codes to the CIDs of a character collection such as Adobe-GB1, and those to characters.
struct CidCharacterCollection {
    code_to_cid: CMap,
    cid_to_unicode: CMap,
}

impl<'a> PdfFontCache<'a> {
    pub fn new(pdf: &'a Pdf) -> Self {
        Self {
            pdf,
            known: HashMap::new(),
            composite_fonts: OnceCell::new(),
            has_gbk: OnceCell::new(),
            weights: BoldDetector::default(),
        }
    }

    pub fn font_of(&mut self, glyph: &Glyph<'_>) -> Rc<PdfFont> {
        let Glyph::Outline(glyph) = glyph else {
            return Rc::default();
        };
        let Some(data) = glyph.font_data() else {
            return Rc::default();
        };
        let entry = self
            .known
            .entry((data.cache_key, data.postscript_name.unwrap_or_default()));
        let font = entry.or_insert_with_key(|(_, name)| {
            Rc::new(PdfFont {
                is_bold: BOLD_FONT_NAME_PARTS.iter().any(|word| name.contains(word))
                    || data.weight >= Some(600),
                name: name.clone(),
                symbol_font: SymbolFont::from_name(name),
                is_embedded: !is_substitute(&data.data),
                program: Some(data.data),
                fallback: OnceCell::new(),
                has_identity_to_unicode: OnceCell::new(),
            })
        });
        font.clone()
    }

    pub fn is_bold(&mut self, font: &PdfFont, run: &GlyphRun<'_, '_>) -> bool {
        match font.program {
            Some(_) => font.is_bold,
            None => self.weights.is_bold(run),
        }
    }

    /// Whether any font is probably used with GBK.
    pub fn has_gbk(&self) -> bool {
        *self.has_gbk.get_or_init(|| {
            let objects = self.pdf.objects().into_iter();
            let inline = self.pdf.pages().iter().flat_map(|page| {
                let fonts = &page.resources().fonts;
                fonts.keys().filter_map(|name| fonts.get(name))
            });
            let mut fonts = objects
                .filter_map(|object| object.into_dict())
                .chain(inline);
            fonts.any(|font| gbk::is_gbk_font(&font))
        })
    }

    /// Appends the characters of a glyph.
    pub fn push_characters(&self, font: &PdfFont, glyph: &Glyph<'_>, text: &mut String) {
        let declared = glyph
            .as_unicode()
            .filter(|declared| !matches!(declared, BfString::Char('\0' | UNKNOWN_CHAR)))
            .filter(|declared| !self.is_only_code(font, glyph, declared));
        let found = declared.or_else(|| match glyph {
            Glyph::Outline(glyph) => font
                .fallback
                .get_or_init(|| self.build_fallback(font))
                .lookup(glyph),
            Glyph::Type3(_) => None,
        });
        let mut push = |c: char| match font.symbol_font {
            // In Symbol, outside the private use area, only a Latin letter is certain to be an unmapped code.
            Some(SymbolFont::Symbol) if !symbols::is_private_use(c) && !c.is_ascii_alphabetic() => {
                push_normalized(c, text)
            }
            Some(symbol_font) => push_normalized(symbol_font.decode(c), text),
            // Word's bullet, in whichever font stood in for Symbol.
            None if c == '\u{f0b7}' => text.push('•'),
            None => push_normalized(c, text),
        };
        match found {
            Some(BfString::Char(c)) => push(c),
            Some(BfString::String(several)) => several.chars().for_each(push),
            None => push(UNKNOWN_CHAR),
        }
    }

    /// Whether a glyph's declared character merely repeats its code. Some programs give `Identity-H` as `ToUnicode`,
    /// although the codes of their embedded font are CIDs or glyph ids.
    fn is_only_code(&self, font: &PdfFont, glyph: &Glyph<'_>, declared: &BfString) -> bool {
        let (Glyph::Outline(glyph), BfString::Char(c)) = (glyph, declared) else {
            return false;
        };
        font.program.is_some()
            && u32::from(*c) == glyph.char_code()
            && *font.has_identity_to_unicode.get_or_init(|| {
                let dictionaries = self.composite_dictionaries(font);
                dictionaries.into_iter().any(to_unicode_has_no_characters)
            })
    }

    /// The dictionaries of the composite fonts that have this font's name.
    fn composite_dictionaries(&self, font: &PdfFont) -> Vec<&Dict<'a>> {
        let composite = self.composite_fonts.get_or_init(|| {
            let all = self
                .pdf
                .objects()
                .into_iter()
                .filter_map(|object| object.into_dict());
            all.filter(|dict| dict.contains_key("DescendantFonts"))
                .collect()
        });
        let has_name = |dict: &&Dict<'_>| {
            dict.get::<Name<'_>>("BaseFont")
                .is_some_and(|name| name.as_str().rsplit('+').next() == Some(&font.name))
        };
        composite.iter().filter(has_name).collect()
    }

    fn build_fallback(&self, font: &PdfFont) -> FallbackUnicodeMap {
        let mut dictionaries = self.composite_dictionaries(font);
        dictionaries.dedup_by_key(|dict| {
            (
                dict.get::<Name<'_>>("Encoding"),
                dict.get_ref("Encoding"),
                cid_family(dict),
            )
        });

        let mut by_glyph = HashMap::new();
        if let Some(program) = &font.program
            && let Ok(program) = FontRef::from_index((**program).as_ref(), 0)
        {
            for (code, glyph) in program.charmap().mappings() {
                by_glyph
                    .entry(glyph.to_u32())
                    .or_insert(char::from_u32(code).unwrap_or(UNKNOWN_CHAR));
            }
            by_glyph.remove(&0);
        }
        FallbackUnicodeMap {
            collections: dictionaries
                .into_iter()
                .map(CidCharacterCollection::from_font)
                .collect(),
            by_glyph,
        }
    }
}

/// Appends a character as people type it. Fonts share glyphs between Chinese characters and radicals, and
/// PDFs often name the radical.
pub(super) fn push_normalized(c: char, text: &mut String) {
    const CJK_RADICALS: &str = "⺟⺠⻁⻄⻅⻆⻉⻋⻑⻓⻔⻘⻙⻚⻛⻜⻝⻢⻣⻤⻥⻦⻧⻨⻩⻬⻮⻰⻳⼾";
    const CJK_RADICAL_EQUIVALENTS: &str =
        "母民虎西见角贝车長长门青韦页风飞食马骨鬼鱼鸟卤麦黄齐齿龙龟户";
    match c {
        '\u{2e80}'..='\u{2fdf}' | '\u{f900}'..='\u{fb06}' => match CJK_RADICALS
            .chars()
            .zip(CJK_RADICAL_EQUIVALENTS.chars())
            .find(|(radical, _)| *radical == c)
        {
            Some((_, character)) => text.push(character),
            None => {
                text.extend(ComposingNormalizerBorrowed::new_nfkc().normalize_iter([c].into_iter()))
            }
        },
        // A soft hyphen that is drawn is a hyphen, or a minus.
        '\u{ad}' => text.push('-'),
        _ if c.is_whitespace() => text.push(' '),
        _ if c.is_control() || symbols::is_private_use(c) || c == '\u{ffff}' => {
            text.push(UNKNOWN_CHAR)
        }
        _ => text.push(c),
    }
}

impl PdfFont {
    /// Whether a glyph can be drawn. The substitutes for fonts that are not embedded have only Western characters.
    pub fn has_shape(&self, glyph: &Glyph<'_>) -> bool {
        let Glyph::Outline(glyph) = glyph else {
            return true;
        };
        glyph.glyph_id().to_u32() != 0 && (self.is_embedded || glyph.char_code() <= 0xff)
    }
}

impl FallbackUnicodeMap {
    fn lookup(&self, glyph: &OutlineGlyph) -> Option<BfString> {
        // hayro does not say which font dictionary a glyph comes from, so all of them have to agree.
        let mut candidates = self
            .collections
            .iter()
            .map(|collection| collection.as_ref()?.lookup(glyph.char_code()));
        let first = candidates.next().flatten();
        let agreed = first.filter(|first| candidates.all(|other| other.as_ref() == Some(first)));
        agreed.or_else(|| {
            self.by_glyph
                .get(&glyph.glyph_id().to_u32())
                .copied()
                .map(BfString::Char)
        })
    }
}

impl CidCharacterCollection {
    fn from_font(font: &Dict<'_>) -> Option<Self> {
        let load = |name| CMap::parse(load_embedded(name)?, load_embedded);
        let encoding = font.get::<Name<'_>>("Encoding");
        let code_to_cid = match &encoding {
            Some(name) if name.starts_with(b"Identity") => CMap::identity_h(),
            Some(name) => load(CMapName::from_bytes(name))?,
            None => CMap::parse(
                &font.get::<Stream<'_>>("Encoding")?.decoded().ok()?,
                load_embedded,
            )?,
        };
        Some(Self {
            code_to_cid,
            cid_to_unicode: load(cid_family(font)?.ucs2_cmap()?)?,
        })
    }

    fn lookup(&self, code: u32) -> Option<BfString> {
        let cid = (1..=4).find_map(|bytes| self.code_to_cid.lookup_cid_code(code, bytes))?;
        self.cid_to_unicode.lookup_bf_string(cid)
    }
}

/// Whether a font's `ToUnicode` is a CMap that leads to CIDs, and not to characters.
fn to_unicode_has_no_characters(font: &Dict<'_>) -> bool {
    const CHARACTER_SECTION_PREFIX: &[u8] = b"beginbf";
    let Some(stream) = font.get::<Stream<'_>>("ToUnicode") else {
        return font.get::<Name<'_>>("ToUnicode").is_some();
    };
    let cmap = stream.decoded().unwrap_or_default();
    !cmap
        .windows(CHARACTER_SECTION_PREFIX.len())
        .any(|word| word == CHARACTER_SECTION_PREFIX)
}

fn cid_family(font: &Dict<'_>) -> Option<CidFamily> {
    let descendant = font
        .get::<Array<'_>>("DescendantFonts")?
        .iter::<Dict<'_>>()
        .next()?;
    let info = descendant.get::<Dict<'_>>("CIDSystemInfo")?;
    let [registry, ordering] =
        ["Registry", "Ordering"].map(|key| info.get::<object::String<'_>>(key));
    Some(CidFamily::from_registry_ordering(
        registry?.trim_ascii(),
        ordering?.trim_ascii(),
    ))
}

/// Whether a font program is one that hayro uses in place of a missing one.
fn is_substitute(program: &FontData) -> bool {
    use StandardFont::*;
    #[rustfmt::skip]
    let substitutes = [
        Helvetica, HelveticaBold, HelveticaOblique, HelveticaBoldOblique, Courier, CourierBold, CourierOblique,
        CourierBoldOblique, TimesRoman, TimesBold, TimesItalic, TimesBoldItalic, ZapfDingBats, Symbol,
    ];
    let is_same = |font: &StandardFont| (*font.get_font_data().0).as_ref() == (**program).as_ref();
    substitutes.iter().any(is_same)
}
