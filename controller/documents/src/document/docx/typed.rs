//! Finds the headings that were typed in bold, larger or with a number, instead of with a style.

use crate::document::flow::{Item, Line};
use crate::document::headings::{Neighbours, Style};
use crate::document::outline::{Block, HEADING_CHARS};
use crate::document::table;

/// Gives all headings, typed or styled, their levels among each other.
pub(super) fn mark_headings(items: Vec<Item>) -> Vec<Item> {
    let lines = items.iter().filter_map(plain_line);
    let body = Style::of_body(lines.map(|line| (line.size, line.is_bold, line.text.len())));
    let mut open: Vec<Style> = Vec::new();
    let mut marks = Vec::with_capacity(items.len());
    for (at, item) in items.iter().enumerate() {
        let (mut level, mut ends) = (None, None);
        if let Item::Line(line) = item {
            let style = style(line);
            let is_heading = match line.level {
                Some(_) => line.text.chars().nth(HEADING_CHARS).is_none(),
                None => is_typed(line, &items[..at], &items[at + 1..], &body, &open),
            };
            // A typed heading ends a styled one only if it clearly has that rank.
            let stays = |outer: &Style| match (outer.level, style.level) {
                (Some(outer), Some(own)) => outer < own,
                (Some(_), None) => !is_heading || !style.rivals(outer, &body),
                (None, _) => false,
            };
            let kept = open.iter().rposition(stays).map_or(0, |last| last + 1);
            if is_heading {
                open.truncate(kept + style.depth(&open[kept..]));
                open.push(style);
                level = Some(open.len());
            } else if let Some(peer) = open[kept..]
                .iter()
                .position(|outer| style.ends(outer, &line.text))
            {
                open.truncate(kept + peer);
                ends = Some(open.len() + 1);
            }
        }
        marks.push((level, ends));
    }

    let mut marked = Vec::with_capacity(items.len());
    for (mut item, (level, ends)) in items.into_iter().zip(marks) {
        if let Item::Line(line) = &mut item {
            line.level = level;
        }
        marked.extend(ends.map(|level| Item::Block(Block::EndHeading(level))));
        marked.push(item);
    }
    marked
}

fn is_typed(line: &Line, before: &[Item], after: &[Item], body: &Style, open: &[Style]) -> bool {
    let (text, own) = (line.text.trim(), style(line));
    let is_like = |item: &&Item| plain_line(item).is_some_and(|other| own.is_like(&style(other)));
    let above = before.iter().rev().take(2).take_while(is_like);
    let neighbours = Neighbours {
        alike: above
            .chain(after.iter().take(2).take_while(is_like))
            .count(),
        is_above_table: match after {
            [Item::Line(next), Item::Table { .. }, ..] => table::is_unit(&next.text),
            _ => matches!(after.first(), Some(Item::Table { .. })),
        },
    };
    // A line that is merely bold heads only its table, unless others like it head sections.
    let is_caption = neighbours.is_above_table
        && own.is_weak(body)
        && !open.iter().any(|outer| own.is_like(outer));
    let is_in_contents = text.contains('\t') && text.ends_with(char::is_numeric);
    !is_caption && !is_in_contents && own.is_heading(text, body, neighbours)
}

fn plain_line(item: &Item) -> Option<&Line> {
    match item {
        Item::Line(line) if line.level.is_none() => Some(line),
        _ => None,
    }
}

fn style(line: &Line) -> Style {
    let mut style = Style::new(line.text.trim(), line.size, line.is_bold);
    style.level = line.level;
    style
}
