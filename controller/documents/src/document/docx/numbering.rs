//! Counts Word's automatic numbers, such as 第二条 and 3.1. A file holds only the rules for them.

use std::collections::{HashMap, HashSet};

use roxmltree::Node;

use super::styles::{self, DocxParagraphStyle};
use crate::document::numerals;
use crate::document::package::XmlNodeExt;
use crate::document::script::RunFormatting;

const MAX_LIST_LEVELS: usize = 9;

pub(super) struct DocxNumbering<'a> {
    lists: HashMap<u32, Node<'a, 'a>>,
    definitions: HashMap<&'a str, Node<'a, 'a>>,
    /// The last number of each level. Lists with the same definition count together.
    counters: HashMap<&'a str, [Option<i64>; MAX_LIST_LEVELS]>,
    /// The levels of lists that have had an item.
    started_levels: HashSet<ListLevelId>,
}

#[derive(PartialEq, Eq, Hash)]
struct ListLevelId {
    list_id: u32,
    level: usize,
}

impl<'a> DocxNumbering<'a> {
    pub fn new(root: Node<'a, 'a>) -> Self {
        // A definition may only refer to that of a list style.
        let linked = |definition: Node<'a, 'a>| {
            let style = definition.child_val("numStyleLink")?;
            root.children_named("abstractNum")
                .find(|other| other.child_val("styleLink") == Some(style))
        };
        Self {
            lists: root
                .children_named("num")
                .filter_map(|list| Some((list.parse_attr("numId")?, list)))
                .collect(),
            definitions: root
                .children_named("abstractNum")
                .filter_map(|one| Some((one.attr("abstractNumId")?, linked(one).unwrap_or(one))))
                .collect(),
            counters: HashMap::new(),
            started_levels: HashSet::new(),
        }
    }

    /// Counts a paragraph, and returns its list number if it has one.
    pub fn next_number(&mut self, style: &DocxParagraphStyle) -> Option<String> {
        let list = *self.lists.get(&style.list_id?)?;
        let definition = *self.definitions.get(list.child_val("abstractNumId")?)?;
        let level_of_style = || {
            definition
                .children_named("lvl")
                .find(|level_definition| level_definition.child_val("pStyle") == Some(&style.id))?
                .parse_attr("ilvl")
        };
        let level = style
            .list_level
            .or_else(level_of_style)
            .unwrap_or(0)
            .min(MAX_LIST_LEVELS - 1);

        let level_override = |level| {
            list.children_named("lvlOverride")
                .find(|level_definition| level_definition.parse_attr("ilvl") == Some(level))
        };
        let level_definition = |level: usize| {
            let current_level =
                level_override(level).and_then(|level_override| level_override.child("lvl"));
            current_level.or_else(|| {
                definition
                    .children_named("lvl")
                    .find(|level_definition| level_definition.parse_attr("ilvl") == Some(level))
            })
        };
        let start_override = |level| {
            level_override(level)?
                .child("startOverride")?
                .parse_attr::<i64>("val")
        };
        let start = |level| {
            start_override(level)
                .or_else(|| level_definition(level)?.child("start")?.parse_attr("val"))
                .unwrap_or(0)
        };

        let counters = self
            .counters
            .entry(definition.attr("abstractNumId")?)
            .or_default();
        let level_id = ListLevelId {
            list_id: style.list_id?,
            level,
        };
        if self.started_levels.insert(level_id) && start_override(level).is_some() {
            counters[level] = None;
        }
        counters[level] = Some(counters[level].map_or(start(level), |last| last.saturating_add(1)));
        for (deeper, counter) in counters.iter_mut().enumerate().skip(level + 1) {
            // The articles of a law run on through its chapters.
            let restart_after = level_definition(deeper).and_then(|level_definition| {
                level_definition.child("lvlRestart")?.parse_attr("val")
            });
            if level < restart_after.unwrap_or(deeper) {
                *counter = None;
            }
        }

        let current_level = level_definition(level)?;
        let mut text = current_level.child_val("lvlText")?.to_owned();
        if current_level.child_val("numFmt") == Some("bullet") {
            return checklist_mark(current_level, &text);
        }
        for (outer, counter) in counters.iter_mut().enumerate().take(level + 1) {
            let format = level_definition(outer)
                .and_then(|level_definition| level_definition.child_val("numFmt"))
                .filter(|_| current_level.child_flag("isLgl") != Some(true));
            let number = numerals::format_number(
                *counter.get_or_insert(start(outer)),
                format.unwrap_or("decimal"),
            );
            text = text.replace(&format!("%{}", outer + 1), &number);
        }
        Some(text)
    }
}

/// A bullet carries no meaning, unless it is the check box of a checklist.
fn checklist_mark(level_definition: Node<'_, '_>, text: &str) -> Option<String> {
    let bullet = text.chars().next()?;
    let font =
        styles::apply_run_properties(RunFormatting::default(), level_definition.child("rPr"))
            .symbol_font;
    let bullet = font.map_or(bullet, |font| font.decode(bullet));
    "☐□☑☒✓✗".contains(bullet).then(|| bullet.to_string())
}
