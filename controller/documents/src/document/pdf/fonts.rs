//! Finds out which characters glyphs stand for.
//!
//! hayro knows what a font's encoding and `ToUnicode` say. Chinese PDFs often have neither, so Adobe's
//! character collections and the embedded font's own table are tried next.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::rc::Rc;

use hayro_interpret::font::{FontData, Glyph, GlyphRun, OutlineGlyph};
use hayro_interpret::hayro_cmap::{BfString, CMap, CMapName, CidFamily, load_embedded};
use hayro_interpret::hayro_syntax::Pdf;
use hayro_interpret::hayro_syntax::object::{self, Array, Dict, Name, Stream};
use icu_normalizer::ComposingNormalizerBorrowed;
use skrifa::{FontRef, MetadataProvider};

use super::gbk;
use super::weight::Weights;
use crate::document::symbols::{self, SymbolFont, UNKNOWN};

/// Parts of the names of bold fonts. Chinese documents use SimHei in place of bold.
const BOLD: [&str; 5] = ["Bold", "bold", "Black", "Heavy", "SimHei"];

pub(super) struct Fonts<'a> {
    pdf: &'a Pdf,
    /// By the hash of their program, and their name.
    known: HashMap<(u128, String), Rc<Font>>,
    /// The descriptions of all fonts with codes of several bytes.
    composite: OnceCell<Vec<Dict<'a>>>,
    has_gbk: OnceCell<bool>,
    weights: Weights,
}

#[derive(Default)]
pub(super) struct Font {
    is_bold: bool,
    name: String,
    symbols: Option<SymbolFont>,
    program: Option<FontData>,
    fallback: OnceCell<Fallback>,
}

struct Fallback {
    /// One for each description of a font of this name.
    collections: Vec<Option<Collection>>,
    by_glyph: HashMap<u32, char>,
}

/// Maps codes to the numbers of a collection such as Adobe-GB1, and those to characters.
struct Collection {
    numbers: CMap,
    characters: CMap,
}

impl<'a> Fonts<'a> {
    pub fn new(pdf: &'a Pdf) -> Self {
        Self {
            pdf,
            known: HashMap::new(),
            composite: OnceCell::new(),
            has_gbk: OnceCell::new(),
            weights: Weights::default(),
        }
    }

    pub fn of(&mut self, glyph: &Glyph<'_>) -> Rc<Font> {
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
            Rc::new(Font {
                is_bold: BOLD.iter().any(|word| name.contains(word)) || data.weight >= Some(600),
                name: name.clone(),
                symbols: SymbolFont::named(name),
                program: Some(data.data),
                fallback: OnceCell::new(),
            })
        });
        font.clone()
    }

    pub fn is_bold(&mut self, font: &Font, run: &GlyphRun<'_, '_>) -> bool {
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
            fonts.any(|font| gbk::is_font(&font))
        })
    }

    /// Appends the characters of a glyph.
    pub fn write(&self, font: &Font, glyph: &Glyph<'_>, text: &mut String) {
        let stated = glyph
            .as_unicode()
            .filter(|stated| !matches!(stated, BfString::Char('\0' | UNKNOWN)));
        let found = stated.or_else(|| match glyph {
            Glyph::Outline(glyph) => font
                .fallback
                .get_or_init(|| self.fallback(font))
                .identify(glyph),
            Glyph::Type3(_) => None,
        });
        let mut push = |c: char| match font.symbols {
            // Where Symbol has no private code, only a Latin letter is certain to be a raw one.
            Some(SymbolFont::Symbol) if !symbols::is_private(c) && !c.is_ascii_alphabetic() => {
                push_plain(c, text)
            }
            Some(symbols) => push_plain(symbols.decode(c), text),
            // Word's bullet, in whichever font stood in for Symbol.
            None if c == '\u{f0b7}' => text.push('•'),
            None => push_plain(c, text),
        };
        match found {
            Some(BfString::Char(c)) => push(c),
            Some(BfString::String(several)) => several.chars().for_each(push),
            None => push(UNKNOWN),
        }
    }

    fn fallback(&self, font: &Font) -> Fallback {
        let composite = self.composite.get_or_init(|| {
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
        let mut descriptions: Vec<_> = composite.iter().filter(has_name).collect();
        descriptions.dedup_by_key(|dict| {
            (
                dict.get::<Name<'_>>("Encoding"),
                dict.get_ref("Encoding"),
                family(dict),
            )
        });

        let mut by_glyph = HashMap::new();
        if let Some(program) = &font.program
            && let Ok(program) = FontRef::from_index((**program).as_ref(), 0)
        {
            for (code, glyph) in program.charmap().mappings() {
                by_glyph
                    .entry(glyph.to_u32())
                    .or_insert(char::from_u32(code).unwrap_or(UNKNOWN));
            }
            by_glyph.remove(&0);
        }
        Fallback {
            collections: descriptions.into_iter().map(Collection::of).collect(),
            by_glyph,
        }
    }
}

/// Appends a character as people type it. Fonts share glyphs between Chinese characters and radicals, and
/// PDFs often name the radical.
pub(super) fn push_plain(c: char, text: &mut String) {
    const RADICALS: &str = "⺟⺠⻁⻄⻅⻆⻉⻋⻑⻓⻔⻘⻙⻚⻛⻜⻝⻢⻣⻤⻥⻦⻧⻨⻩⻬⻮⻰⻳⼾";
    const CHARACTERS: &str = "母民虎西见角贝车長长门青韦页风飞食马骨鬼鱼鸟卤麦黄齐齿龙龟户";
    match c {
        '\u{2e80}'..='\u{2fdf}' | '\u{f900}'..='\u{fb06}' => match RADICALS
            .chars()
            .zip(CHARACTERS.chars())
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
        _ if c.is_control() || symbols::is_private(c) || c == '\u{ffff}' => text.push(UNKNOWN),
        _ => text.push(c),
    }
}

impl Fallback {
    fn identify(&self, glyph: &OutlineGlyph) -> Option<BfString> {
        // hayro does not say which description a glyph has, so all of them have to agree.
        let mut answers = self
            .collections
            .iter()
            .map(|collection| collection.as_ref()?.identify(glyph.char_code()));
        let first = answers.next().flatten();
        let agreed = first.filter(|first| answers.all(|other| other.as_ref() == Some(first)));
        agreed.or_else(|| {
            self.by_glyph
                .get(&glyph.glyph_id().to_u32())
                .copied()
                .map(BfString::Char)
        })
    }
}

impl Collection {
    fn of(font: &Dict<'_>) -> Option<Self> {
        let load = |name| CMap::parse(load_embedded(name)?, load_embedded);
        let encoding = font.get::<Name<'_>>("Encoding");
        let numbers = match &encoding {
            Some(name) if name.starts_with(b"Identity") => CMap::identity_h(),
            Some(name) => load(CMapName::from_bytes(name))?,
            None => CMap::parse(
                &font.get::<Stream<'_>>("Encoding")?.decoded().ok()?,
                load_embedded,
            )?,
        };
        Some(Self {
            numbers,
            characters: load(family(font)?.ucs2_cmap()?)?,
        })
    }

    fn identify(&self, code: u32) -> Option<BfString> {
        let number = (1..=4).find_map(|bytes| self.numbers.lookup_cid_code(code, bytes))?;
        self.characters.lookup_bf_string(number)
    }
}

fn family(font: &Dict<'_>) -> Option<CidFamily> {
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
