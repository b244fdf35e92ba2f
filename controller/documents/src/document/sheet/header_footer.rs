//! Reads the page header and footer of a sheet.

use crate::document::warnings::{WarningCollector, WarningKind};

/// What is printed at the top and at the bottom of a sheet's pages.
#[derive(Default)]
pub(in crate::document) struct SheetHeaderFooter {
    pub(super) headers: Vec<String>,
    pub(super) footers: Vec<String>,
}

impl SheetHeaderFooter {
    /// `code` is the text with Excel's codes, such as `&C&"Arial"&12Rates&RPage &P`.
    pub fn add(&mut self, is_header: bool, code: &str, warnings: &mut WarningCollector) {
        let texts = if is_header {
            &mut self.headers
        } else {
            &mut self.footers
        };
        for text in parse_sections(code, warnings) {
            if !texts.contains(&text) {
                texts.push(text);
            }
        }
    }
}

/// The left, middle and right text of a header. Page numbers, and the date of printing, are left out.
fn parse_sections(code: &str, warnings: &mut WarningCollector) -> Vec<String> {
    let mut sections = Vec::new();
    let mut text = String::new();
    let mut has_field = false;
    let mut is_struck = false;
    // A last `&L` ends the last section.
    let mut rest = code.chars().chain(" &L".chars()).peekable();
    while let Some(c) = rest.next() {
        if c != '&' || rest.next_if_eq(&'&').is_some() {
            if is_struck {
                warnings.add(WarningKind::StruckText, (!c.is_whitespace()).into());
            } else {
                text.push(c);
            }
            continue;
        }
        match rest.next() {
            Some('L' | 'C' | 'R') => {
                let words: Vec<_> = text.split_whitespace().collect();
                let is_page_number = has_field && is_page_number_label(&text);
                if !words.is_empty() && !is_page_number {
                    sections.push(words.join(" "));
                }
                text.clear();
                has_field = false;
                is_struck = false;
            }
            // A font, its size, and its colour.
            Some('"') => while rest.next().is_some_and(|c| c != '"') {},
            Some('0'..='9') => while rest.next_if(char::is_ascii_digit).is_some() {},
            Some('K') => drop(rest.nth(5)),
            Some('S') => is_struck = !is_struck,
            Some('P' | 'N' | 'D' | 'T' | 'A' | 'F' | 'Z') => has_field = true,
            _ => {}
        }
    }
    sections
}

/// Whether a text has only the words around a page number.
fn is_page_number_label(text: &str) -> bool {
    let text = text.to_lowercase();
    let mut words = text.split(|c: char| !c.is_alphanumeric() || "第页頁共码".contains(c));
    words.all(|word| matches!(word, "" | "page" | "of"))
}
