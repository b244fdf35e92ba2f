//! The part of CSS that changes what a page says: what is hidden, struck out, raised or numbered.
//!
//! Only the page's own style sheets count, without their conditional rules.

use std::rc::Rc;

use scraper::{ElementRef, Html};

use super::rules::{Rules, Scope};
use crate::document::colour::Colour;
use crate::document::script::{Look, Script};
use crate::document::symbols::SymbolFont;

/// A rule without any of these is not worth matching.
const RELEVANT: [&str; 12] = [
    "display",
    "visibility",
    "vertical-align",
    "list-style",
    "font",
    "color",
    "background",
    "opacity",
    "position",
    "text-",
    "symbol",
    "dings",
];

#[derive(Debug, Clone, Default)]
pub(super) struct Style {
    pub look: Look,
    pub keeps_spaces: bool,
    /// The style of the numbers of list items.
    pub numbering: Option<String>,
    /// Begins and ends a paragraph.
    pub is_block: bool,
    /// Stands apart from its neighbours on the same line.
    pub is_box: bool,
    /// Takes no space.
    pub is_removed: bool,
    /// Fully translucent, or far outside of the page.
    is_unseen: bool,
    has_boxes: bool,
    scope: Scope,
}

pub(super) struct Styles {
    rules: Rules,
    /// Whether rules that are not read, or boxes that overlap, may colour a text or its background.
    is_partial: bool,
}

impl Styles {
    pub fn of(page: &Html) -> Self {
        let mut rules = Vec::new();
        let mut is_partial = false;
        for sheet in page.root_element().descendent_elements() {
            is_partial |= sheet
                .attr("rel")
                .is_some_and(|kind| kind.eq_ignore_ascii_case("stylesheet"))
                || sheet.attr("style").is_some_and(is_involved);
            if sheet.value().name() != "style" || sheet.attr("media") == Some("print") {
                continue;
            }
            let sheet = without_comments(&sheet.text().collect::<String>());
            is_partial |= is_involved(&sheet);
            for (selectors, declarations) in outer_rules(&sheet) {
                let declarations = declarations.to_ascii_lowercase();
                if !RELEVANT.iter().any(|word| declarations.contains(word)) {
                    continue;
                }
                let declarations: Rc<str> = declarations.into();
                rules.extend(
                    selectors
                        .split(',')
                        .map(|text| (text.to_owned(), Rc::clone(&declarations))),
                );
            }
        }
        Self {
            rules: Rules::new(rules),
            is_partial,
        }
    }

    /// Only its colours count: many pages are hidden until a script has run.
    pub fn root(&self, html: ElementRef<'_>) -> Style {
        let mut style = Style::default();
        (style.look.colour, style.look.background) = (Colour::BLACK, Colour::WHITE);
        let own = self.apply(html, &style);
        (style.look.colour, style.look.background) = (own.look.colour, own.look.background);
        style.scope = own.scope;
        style
    }

    pub fn apply(&self, element: ElementRef<'_>, parent: &Style) -> Style {
        let mut style = Style::by_default(element, parent);
        let inline = element.attr("style").unwrap_or("").to_ascii_lowercase();
        let (matching, scope) = self.rules.matching(element, &parent.scope);
        style.scope = scope;
        for declarations in matching.into_iter().chain([&*inline]) {
            for (property, value) in declarations
                .split(';')
                .filter_map(|one| one.split_once(':'))
            {
                style.set(
                    property.trim(),
                    value.trim().trim_end_matches("!important").trim(),
                );
            }
        }
        if self.is_partial {
            if style.look.colour.looks_like(style.look.background) {
                style.look.background = Colour::Unknown;
            }
            // Layouts give a box the size 0, and its children another.
            style.look.is_tiny &= !parent.look.is_tiny;
        }
        style.look.is_struck |= parent.look.is_struck;
        style.is_unseen |= parent.is_unseen;
        style.is_removed |= parent.is_removed;
        style.look.is_hidden |= style.is_removed || style.is_unseen;
        style
    }
}

impl Style {
    fn by_default(element: ElementRef<'_>, parent: &Self) -> Self {
        let name = element.value().name();
        let mut style = Self {
            is_block: is_block(name),
            is_box: parent.has_boxes || matches!(name, "button" | "textarea" | "text"),
            is_removed: element.attr("hidden").is_some(),
            has_boxes: false,
            ..parent.clone()
        };
        match name {
            "s" | "del" | "strike" => style.look.is_struck = true,
            "b" | "strong" | "th" => style.look.is_bold = true,
            "sup" => style.look.script = Script::Raised,
            "sub" => style.look.script = Script::Lowered,
            "pre" | "textarea" => style.keeps_spaces = true,
            "ol" => style.numbering = Some(element.attr("type").unwrap_or("decimal").to_owned()),
            "ul" => style.numbering = None,
            "a" | "mark" | "input" | "select" | "button" => style.look.colour = Colour::Other,
            _ => {}
        }
        for (attribute, property) in [
            ("face", "font-family"),
            ("color", "color"),
            ("text", "color"),
            ("bgcolor", "background"),
            ("background", "background"),
        ] {
            if let Some(value) = element.attr(attribute) {
                style.set(property, &value.to_ascii_lowercase());
            }
        }
        style
    }

    fn set(&mut self, property: &str, value: &str) {
        match (property, value) {
            ("display", _) => {
                self.is_removed = value == "none";
                self.is_block |= value == "block";
                self.is_box |= matches!(value, "inline-block" | "table-cell");
                self.has_boxes = value.ends_with("flex") || value.ends_with("grid");
            }
            ("visibility", _) => self.look.is_hidden = matches!(value, "hidden" | "collapse"),
            ("text-decoration" | "text-decoration-line", _) => {
                self.look.is_struck = value.contains("line-through")
            }
            ("opacity", _) => self.is_unseen = amount(value) == Some(0.0),
            ("left" | "top" | "text-indent", _) => {
                self.is_unseen |= amount(value).is_some_and(|shift| shift <= -999.0)
            }
            ("font" | "font-size", _) => {
                self.look.is_bold |= value.split(' ').any(|word| word == "bold");
                self.look.is_tiny = amount(value) == Some(0.0) || matches!(value, "1px" | "1pt")
            }
            ("color", "transparent") => self.look.colour = self.look.background,
            ("color", _) => self.look.colour = Colour::named(value),
            ("background" | "background-color" | "background-image" | "text-shadow", _)
                if !matches!(value, "none" | "transparent" | "inherit") =>
            {
                self.look.background = Colour::named(value)
            }
            ("vertical-align", "super" | "sub") => self.look.script = Script::named(value),
            ("font-weight", _) => {
                self.look.is_bold =
                    matches!(value, "bold" | "bolder" | "600" | "700" | "800" | "900")
            }
            ("font-family", _) => {
                self.look.font = value.split(',').next().and_then(SymbolFont::named)
            }
            ("list-style" | "list-style-type", _) => {
                match value.split(' ').find(|word| !word.ends_with("side")) {
                    Some("none" | "disc" | "circle" | "square") => self.numbering = None,
                    Some(name) if name == "decimal" || name.contains('-') => {
                        self.numbering = Some(name.to_owned())
                    }
                    _ => {}
                }
            }
            _ => {}
        }
    }
}

fn is_involved(css: &str) -> bool {
    [
        "@media",
        "@import",
        "@layer",
        "@supports",
        "absolute",
        "fixed",
        "&",
    ]
    .iter()
    .any(|word| css.contains(word))
}

/// A number without its unit.
fn amount(value: &str) -> Option<f32> {
    value
        .trim_end_matches(|c: char| c.is_ascii_alphabetic() || c == '%')
        .parse()
        .ok()
}

fn is_block(name: &str) -> bool {
    const BLOCKS: &str = "p div li td tr th table ol ul h1 h2 h3 h4 h5 h6 address article aside blockquote caption center dd \
        details dl dt fieldset figcaption figure footer form header hr legend main nav pre section summary";
    BLOCKS.split(' ').any(|block| block == name)
}

fn without_comments(sheet: &str) -> String {
    let kept = sheet.split("*/").filter_map(|part| part.split("/*").next());
    kept.collect::<String>()
        .replace("<!--", "")
        .replace("-->", "")
}

/// The selectors and declarations of the rules that are not within `@media` or the like.
fn outer_rules(sheet: &str) -> Vec<(&str, &str)> {
    let mut rules = Vec::new();
    let mut depth = 0;
    for part in sheet.split('}') {
        let opened = part.matches('{').count();
        if let (0, 1, Some((before, declarations))) = (depth, opened, part.split_once('{')) {
            rules.push((before.rsplit(';').next().unwrap_or(before), declarations));
        }
        depth = (depth + opened).saturating_sub(1);
    }
    rules
}
