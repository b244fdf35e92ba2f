//! Turns Markdown into HTML, which it may also contain.
//!
//! It departs from CommonMark where that would change what the author typed: the stars in `0.25g*12*2`,
//! the tildes in `3~5`, the numbers of clauses, and `<max>`, which is no tag.

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

/// Anything else in angle brackets is text.
const KNOWN_HTML_TAGS: &str = "a b blockquote br caption center code col colgroup dd del details div dl dt em figcaption figure font \
    h1 h2 h3 h4 h5 h6 hr i img input ins kbd li mark ol p pre s script section small span strike strong style sub summary \
    sup table tbody td tfoot th thead tr u ul";

pub(super) fn to_html(source: &str) -> String {
    let source = &source.replace("#\u{a0}", "# ").replace("#\u{3000}", "# ");
    let options = Options::ENABLE_TABLES
        | Options::ENABLE_YAML_STYLE_METADATA_BLOCKS
        | Options::ENABLE_STRIKETHROUGH
        | Options::ENABLE_TASKLISTS
        | Options::ENABLE_FOOTNOTES;
    let has_table = source.contains("<table");
    let is_tag = |html: &str| is_tag(html) || (has_table && is_page_wrapper(html));
    let mut is_html = false;
    let mut cell_end = 0;
    let events = Parser::new_ext(source, options)
        .into_offset_iter()
        .map(|(event, range)| {
            let before = &source[..range.start];
            let span = &source[range.clone()];
            match event {
                Event::Start(Tag::Emphasis) | Event::End(TagEnd::Emphasis)
                    if is_multiplication(before, span) =>
                {
                    Event::Text("*".into())
                }
                Event::Start(Tag::Strong) | Event::End(TagEnd::Strong)
                    if is_between_digits(before, span) =>
                {
                    Event::Text("**".into())
                }
                Event::Start(Tag::Strikethrough) | Event::End(TagEnd::Strikethrough)
                    if !span.starts_with("~~") =>
                {
                    Event::Text("~".into())
                }
                Event::Start(Tag::Item) => list_item_start(span),
                Event::Start(Tag::MetadataBlock(_)) => Event::Html("<pre>".into()),
                Event::End(TagEnd::MetadataBlock(_)) => Event::Html("</pre>".into()),
                Event::FootnoteReference(name) => Event::Text(format!("[^{name}]").into()),
                Event::Start(Tag::FootnoteDefinition(name)) => {
                    Event::Text(format!("[^{name}]:").into())
                }
                Event::End(TagEnd::FootnoteDefinition) | Event::SoftBreak => Event::HardBreak,
                Event::Start(Tag::HtmlBlock) => {
                    is_html = is_tag(span);
                    Event::Html(if is_html { "" } else { "<pre>" }.into())
                }
                Event::End(TagEnd::HtmlBlock) if !is_html => Event::Html("</pre>".into()),
                Event::Html(text) if !is_html => Event::Text(text),
                Event::InlineHtml(text) if !is_tag(&text) => Event::Text(text),
                Event::End(TagEnd::TableCell) => {
                    cell_end = range.end;
                    event
                }
                Event::End(TagEnd::TableRow) => {
                    row_end(source.get(cell_end..range.end).unwrap_or(""))
                }
                _ => event,
            }
        });
    let mut html = String::new();
    pulldown_cmark::html::push_html(&mut html, events);
    html
}

fn is_multiplication(before: &str, span: &str) -> bool {
    let Some(inside) = span.strip_prefix('*') else {
        return false;
    };
    before.ends_with(|c: char| c.is_alphanumeric() || c == ')' || c == '%')
        && !inside.starts_with('*')
}

fn is_between_digits(before: &str, span: &str) -> bool {
    before.ends_with(char::is_numeric) && span.trim_start_matches('*').starts_with(char::is_numeric)
}

/// An item keeps its typed number, except in the common list whose items are all typed `1.`.
fn list_item_start(span: &str) -> Event<'static> {
    let digits = span.trim_start().split(['.', ')']).next().unwrap_or("");
    match digits.parse::<u32>() {
        Ok(number @ 2..) => Event::Html(format!("<li value={number}>").into()),
        _ => Event::Start(Tag::Item),
    }
}

/// Keeps the cells beyond a table's last column, which Markdown drops.
fn row_end(excess: &str) -> Event<'static> {
    let text = excess
        .trim()
        .trim_matches('|')
        .replace('&', "&amp;")
        .replace('<', "&lt;");
    Event::Html(format!("<td>{text}</td></tr>").into())
}

/// Whether a tag is `html` or `body`, in which MinerU wraps each table.
fn is_page_wrapper(html: &str) -> bool {
    let inside = html.trim_start().trim_start_matches(['<', '/']);
    matches!(inside.split([' ', '>']).next(), Some("html" | "body"))
}

pub(super) fn is_tag(html: &str) -> bool {
    let inside = html.trim_start().trim_start_matches(['<', '/']);
    let (name, rest) = inside
        .split_once([' ', '\n', '/', '>'])
        .unwrap_or((inside, ""));
    // `a<b and c>d` has a tag's name, but no attribute with a value.
    let is_comparison = name.len() == 1 && inside[1..].starts_with(' ') && !rest.contains('=');
    name.starts_with("!--")
        || (!is_comparison
            && KNOWN_HTML_TAGS
                .split(' ')
                .any(|tag| tag.eq_ignore_ascii_case(name)))
}
