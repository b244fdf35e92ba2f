//! Finds the headings that were formatted by hand (bold, larger or numbered) instead of with a heading style.

use crate::document::flow::{BufferedParagraphOrTable, FlowParagraph};
use crate::document::headings::{HeadingCandidateContext, HeadingStyle, ParagraphFontSample};
use crate::document::outline::{MAX_HEADING_TEXT_CHARS, ParsedBlock};
use crate::document::table;

/// Gives all headings, manual or styled, their levels relative to each other.
pub(super) fn mark_headings(items: Vec<BufferedParagraphOrTable>) -> Vec<BufferedParagraphOrTable> {
    let lines = items.iter().filter_map(as_body_paragraph);
    let body_style = HeadingStyle::of_body(lines.map(|paragraph| ParagraphFontSample {
        size: paragraph.font_size,
        is_bold: paragraph.is_bold,
        length: paragraph.text.len(),
    }));
    let mut open_headings: Vec<HeadingStyle> = Vec::new();
    let mut marks = Vec::with_capacity(items.len());
    for (at, item) in items.iter().enumerate() {
        let mut level = None;
        let mut ended_level = None;
        if let BufferedParagraphOrTable::Paragraph(paragraph) = item {
            let style = style_of(paragraph);
            let is_heading = match paragraph.heading_level {
                Some(_) => paragraph.text.chars().nth(MAX_HEADING_TEXT_CHARS).is_none(),
                None => is_manual_heading(
                    paragraph,
                    &items[..at],
                    &items[at + 1..],
                    &body_style,
                    &open_headings,
                ),
            };
            // A manual heading ends a styled one only if it clearly has that rank.
            let stays_open = |outer: &HeadingStyle| match (outer.level, style.level) {
                (Some(outer), Some(own_level)) => outer < own_level,
                (Some(_), None) => !is_heading || !style.ranks_at_least(outer, &body_style),
                (None, _) => false,
            };
            let kept_count = open_headings
                .iter()
                .rposition(stays_open)
                .map_or(0, |last| last + 1);
            if is_heading {
                open_headings.truncate(kept_count + style.depth(&open_headings[kept_count..]));
                open_headings.push(style);
                level = Some(open_headings.len());
            } else if let Some(peer) = open_headings[kept_count..]
                .iter()
                .position(|outer| style.ends_section_of(outer, &paragraph.text))
            {
                open_headings.truncate(kept_count + peer);
                ended_level = Some(open_headings.len() + 1);
            }
        }
        marks.push((level, ended_level));
    }

    let mut marked = Vec::with_capacity(items.len());
    for (mut item, (level, ended_level)) in items.into_iter().zip(marks) {
        if let BufferedParagraphOrTable::Paragraph(paragraph) = &mut item {
            paragraph.heading_level = level;
        }
        marked.extend(
            ended_level
                .map(|level| BufferedParagraphOrTable::Block(ParsedBlock::EndHeading(level))),
        );
        marked.push(item);
    }
    marked
}

fn is_manual_heading(
    paragraph: &FlowParagraph,
    before: &[BufferedParagraphOrTable],
    after: &[BufferedParagraphOrTable],
    body_style: &HeadingStyle,
    open_headings: &[HeadingStyle],
) -> bool {
    let text = paragraph.text.trim();
    let line_style = style_of(paragraph);
    let is_like = |item: &&BufferedParagraphOrTable| {
        as_body_paragraph(item).is_some_and(|other| line_style.is_like(&style_of(other)))
    };
    let above = before.iter().rev().take(2).take_while(is_like);
    let neighbours = HeadingCandidateContext {
        similar_lines: above
            .chain(after.iter().take(2).take_while(is_like))
            .count(),
        is_above_table: match after {
            [
                BufferedParagraphOrTable::Paragraph(next),
                BufferedParagraphOrTable::Table { .. },
                ..,
            ] => table::is_unit_caption(&next.text),
            _ => matches!(after.first(), Some(BufferedParagraphOrTable::Table { .. })),
        },
    };
    // A line that is merely bold is the caption of its table, unless lines like it are section headings.
    let is_caption = neighbours.is_above_table
        && line_style.is_weak(body_style)
        && !open_headings.iter().any(|outer| line_style.is_like(outer));
    let is_toc_entry = text.contains('\t') && text.ends_with(char::is_numeric);
    !is_caption && !is_toc_entry && line_style.is_heading(text, body_style, neighbours)
}

fn as_body_paragraph(item: &BufferedParagraphOrTable) -> Option<&FlowParagraph> {
    match item {
        BufferedParagraphOrTable::Paragraph(paragraph) if paragraph.heading_level.is_none() => {
            Some(paragraph)
        }
        _ => None,
    }
}

fn style_of(paragraph: &FlowParagraph) -> HeadingStyle {
    let mut style = HeadingStyle::new(
        paragraph.text.trim(),
        paragraph.font_size,
        paragraph.is_bold,
    );
    style.level = paragraph.heading_level;
    style
}
