//! Distinguishes XML from HTML and from text by its root element. It uses no parser, because it also runs in the
//! controller's own process.

use crate::document::{DocumentFormat, Error, markdown};

/// Whether a text, without space at its start, is XML other than a web page.
pub fn is_xml(named_format: DocumentFormat, text: &str) -> Result<bool, Error> {
    let Some(root) = root_name(text)? else {
        return Ok(false);
    };
    let has_root = |name: &str| root.eq_ignore_ascii_case(name);
    let is_declared = text.starts_with("<?xml");
    let is_html = if has_root("table") {
        ["<td", "<TD", "<th", "<TH"]
            .iter()
            .any(|cell| text.contains(cell))
    } else {
        markdown::is_tag(root)
            || ["body", "head", "meta", "main", "article", "form"]
                .into_iter()
                .any(has_root)
    };
    Ok(match named_format {
        _ if has_root("html") => false,
        DocumentFormat::Xml => true,
        DocumentFormat::Text if is_declared => true,
        DocumentFormat::Markdown | DocumentFormat::Html => is_declared && !is_html,
        _ => !is_html && (is_declared || text.trim_end().ends_with(&format!("</{root}>"))),
    })
}

/// The name of the first element, if only markup stands before it. Refuses a text that declares entities.
pub fn root_name(mut text: &str) -> Result<Option<&str>, Error> {
    loop {
        let end = if text.starts_with("<?") {
            "?>"
        } else if text.starts_with("<!--") {
            "-->"
        } else {
            break;
        };
        text = text
            .split_once(end)
            .map_or("", |(_, rest)| rest.trim_start());
    }
    // The whole text is searched, because only a parser can tell where the declarations end.
    if text.starts_with("<!DOCTYPE") && text.contains("<!ENTITY") {
        return Err(Error::XmlEntities);
    }
    if text
        .get(..14)
        .is_some_and(|start| start.eq_ignore_ascii_case("<!doctype html"))
    {
        return Ok(Some("html"));
    }
    let tag = match text.strip_prefix("<!DOCTYPE") {
        Some(rest) => Some(rest.trim_start()),
        None => text.strip_prefix('<'),
    };
    let name = tag.and_then(|tag| tag.split([' ', '\t', '\n', '/', '>', '[']).next());
    Ok(name.filter(|name| name.starts_with(|c: char| c.is_alphabetic() || c == '_')))
}
