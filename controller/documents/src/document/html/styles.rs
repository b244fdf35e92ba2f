//! The part of CSS that changes what a page says: what is hidden, struck out, raised or numbered.
//!
//! Only the page's own style sheets count, without their conditional rules.

use std::rc::Rc;

use scraper::{ElementRef, Html};

use super::rules::{AncestorMatchedCssRules, CssRuleIndex};
use crate::document::colour::Colour;
use crate::document::script::{RunFormatting, ScriptPosition};
use crate::document::symbols::SymbolFont;

/// A rule without any of these is not worth matching.
const RELEVANT_CSS_KEYWORDS: [&str; 12] = [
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
pub(super) struct ComputedCssStyle {
    pub formatting: RunFormatting,
    pub preserves_whitespace: bool,
    /// The style of the numbers of list items.
    pub list_style: Option<String>,
    /// Begins and ends a paragraph.
    pub is_block: bool,
    /// Stands apart from its neighbours on the same line.
    pub is_inline_box: bool,
    /// Takes no space, as with `display: none`.
    pub is_removed: bool,
    /// Fully transparent, or far outside of the page.
    is_invisible: bool,
    is_flex_or_grid: bool,
    scope: AncestorMatchedCssRules,
}

pub(super) struct CssStyleResolver {
    rules: CssRuleIndex,
    /// Whether rules that are not read, or boxes that overlap, may colour a text or its background.
    has_unknown_colours: bool,
}

impl CssStyleResolver {
    pub fn new(page: &Html) -> Self {
        let mut rules = Vec::new();
        let mut has_unknown_colours = false;
        for sheet in page.root_element().descendent_elements() {
            has_unknown_colours |= sheet
                .attr("rel")
                .is_some_and(|kind| kind.eq_ignore_ascii_case("stylesheet"))
                || sheet.attr("style").is_some_and(has_unsupported_css);
            if sheet.value().name() != "style" || sheet.attr("media") == Some("print") {
                continue;
            }
            let sheet = strip_comments(&sheet.text().collect::<String>());
            has_unknown_colours |= has_unsupported_css(&sheet);
            for (selectors, declarations) in top_level_rules(&sheet) {
                let declarations = declarations.to_ascii_lowercase();
                if !RELEVANT_CSS_KEYWORDS
                    .iter()
                    .any(|word| declarations.contains(word))
                {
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
            rules: CssRuleIndex::new(rules),
            has_unknown_colours,
        }
    }

    /// The style of the root element. Only its colours count: many pages are hidden until a script has run.
    pub fn root_style(&self, html: ElementRef<'_>) -> ComputedCssStyle {
        let mut style = ComputedCssStyle::default();
        style.formatting.colour = Colour::BLACK;
        style.formatting.background = Colour::WHITE;
        let computed = self.compute(html, &style);
        style.formatting.colour = computed.formatting.colour;
        style.formatting.background = computed.formatting.background;
        style.scope = computed.scope;
        style
    }

    pub fn compute(&self, element: ElementRef<'_>, parent: &ComputedCssStyle) -> ComputedCssStyle {
        let mut style = ComputedCssStyle::user_agent_default(element, parent);
        let inline = element.attr("style").unwrap_or("").to_ascii_lowercase();
        let (matching, scope) = self.rules.matching(element, &parent.scope);
        style.scope = scope;
        for declarations in matching.into_iter().chain([&*inline]) {
            for (property, value) in declarations
                .split(';')
                .filter_map(|one| one.split_once(':'))
            {
                style.set_property(
                    property.trim(),
                    value.trim().trim_end_matches("!important").trim(),
                );
            }
        }
        if self.has_unknown_colours {
            if style
                .formatting
                .colour
                .looks_like(style.formatting.background)
            {
                style.formatting.background = Colour::Unknown;
            }
            // Layouts give a box the size 0, and its children another.
            style.formatting.is_tiny &= !parent.formatting.is_tiny;
        }
        style.formatting.is_struck |= parent.formatting.is_struck;
        style.is_invisible |= parent.is_invisible;
        style.is_removed |= parent.is_removed;
        style.formatting.is_hidden |= style.is_removed || style.is_invisible;
        style
    }
}

impl ComputedCssStyle {
    fn user_agent_default(element: ElementRef<'_>, parent: &Self) -> Self {
        let name = element.value().name();
        let mut style = Self {
            is_block: is_block(name),
            is_inline_box: parent.is_flex_or_grid || matches!(name, "button" | "textarea" | "text"),
            is_removed: element.attr("hidden").is_some(),
            is_flex_or_grid: false,
            ..parent.clone()
        };
        match name {
            "s" | "del" | "strike" => style.formatting.is_struck = true,
            "b" | "strong" | "th" => style.formatting.is_bold = true,
            "sup" => style.formatting.script = ScriptPosition::Superscript,
            "sub" => style.formatting.script = ScriptPosition::Subscript,
            "pre" | "textarea" => style.preserves_whitespace = true,
            "ol" => style.list_style = Some(element.attr("type").unwrap_or("decimal").to_owned()),
            "ul" => style.list_style = None,
            "a" | "mark" | "input" | "select" | "button" => style.formatting.colour = Colour::Other,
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
                style.set_property(property, &value.to_ascii_lowercase());
            }
        }
        style
    }

    fn set_property(&mut self, property: &str, value: &str) {
        match (property, value) {
            ("display", _) => {
                self.is_removed = value == "none";
                self.is_block |= value == "block";
                self.is_inline_box |= matches!(value, "inline-block" | "table-cell");
                self.is_flex_or_grid = value.ends_with("flex") || value.ends_with("grid");
            }
            ("visibility", _) => self.formatting.is_hidden = matches!(value, "hidden" | "collapse"),
            ("text-decoration" | "text-decoration-line", _) => {
                self.formatting.is_struck = value.contains("line-through")
            }
            ("opacity", _) => self.is_invisible = numeric_value(value) == Some(0.0),
            ("left" | "top" | "text-indent", _) => {
                self.is_invisible |= numeric_value(value).is_some_and(|shift| shift <= -999.0)
            }
            ("font" | "font-size", _) => {
                self.formatting.is_bold |= value.split(' ').any(|word| word == "bold");
                self.formatting.is_tiny =
                    numeric_value(value) == Some(0.0) || matches!(value, "1px" | "1pt")
            }
            ("color", "transparent") => self.formatting.colour = self.formatting.background,
            ("color", _) => self.formatting.colour = Colour::parse(value),
            ("background" | "background-color" | "background-image" | "text-shadow", _)
                if !matches!(value, "none" | "transparent" | "inherit") =>
            {
                self.formatting.background = Colour::parse(value)
            }
            ("vertical-align", "super" | "sub") => {
                self.formatting.script = ScriptPosition::from_name(value)
            }
            ("font-weight", _) => {
                self.formatting.is_bold =
                    matches!(value, "bold" | "bolder" | "600" | "700" | "800" | "900")
            }
            ("font-family", _) => {
                self.formatting.symbol_font =
                    value.split(',').next().and_then(SymbolFont::from_name)
            }
            ("list-style" | "list-style-type", _) => {
                match value.split(' ').find(|word| !word.ends_with("side")) {
                    Some("none" | "disc" | "circle" | "square") => self.list_style = None,
                    Some(name) if name == "decimal" || name.contains('-') => {
                        self.list_style = Some(name.to_owned())
                    }
                    _ => {}
                }
            }
            _ => {}
        }
    }
}

fn has_unsupported_css(css: &str) -> bool {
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
fn numeric_value(value: &str) -> Option<f32> {
    value
        .trim_end_matches(|c: char| c.is_ascii_alphabetic() || c == '%')
        .parse()
        .ok()
}

fn is_block(name: &str) -> bool {
    const HTML_BLOCK_TAGS: &str = "p div li td tr th table ol ul h1 h2 h3 h4 h5 h6 address article aside blockquote caption center dd \
        details dl dt fieldset figcaption figure footer form header hr legend main nav pre section summary";
    HTML_BLOCK_TAGS.split(' ').any(|block| block == name)
}

fn strip_comments(sheet: &str) -> String {
    let kept = sheet.split("*/").filter_map(|part| part.split("/*").next());
    kept.collect::<String>()
        .replace("<!--", "")
        .replace("-->", "")
}

/// The selectors and declarations of the rules that are not within `@media` or the like.
fn top_level_rules(sheet: &str) -> Vec<(&str, &str)> {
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
