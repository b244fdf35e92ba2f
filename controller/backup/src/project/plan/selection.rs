//! Turns `--only` and `--except` into the ids of a backup's items.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use izar_admin_types::project_restore::{DeletedItemKind, ItemSelection};
use izar_common::id::ItemId;
use izar_state::items::ProjectItem;

use super::{RestorePlanInput, kind_of, public_id};

pub struct ResolvedSelection {
    /// `None` means all.
    wanted: Option<BTreeSet<ItemId>>,
    left_out: BTreeSet<ItemId>,
}

impl ResolvedSelection {
    /// Refuses an entry that matches nothing, because a mistyped `--except` would bring back what must stay erased.
    pub fn new(input: &RestorePlanInput<'_>, selection: &ItemSelection) -> anyhow::Result<Self> {
        let by_name = index_by_name(input);
        let resolve = |names: &[String]| {
            let mut ids = BTreeSet::new();
            for name in names {
                ids.extend(by_name.get(name).with_context(|| {
                    format!("the backup has no deleted item `{name:.200}`; to list those that it has, leave out --only, --except and --yes")
                })?);
            }
            anyhow::Ok(ids)
        };
        let named = resolve(&selection.only)?;

        let mut wanted = named.clone();
        for item in input.contents.items.values() {
            let is_named = named.contains(&item.id);
            match (kind_of(item), &item.owners[..]) {
                // A knowledge base brings its documents, and each of those needs its file.
                (Some(DeletedItemKind::Document), &[base, file])
                    if is_named || named.contains(&base) =>
                {
                    wanted.extend([file, item.id]);
                }
                (Some(DeletedItemKind::Adapter), _) if is_named => wanted.extend(item.lineage()),
                _ => {}
            }
        }
        Ok(Self {
            wanted: (!selection.only.is_empty()).then_some(wanted),
            left_out: resolve(&selection.except)?,
        })
    }

    pub fn is_wanted(&self, id: ItemId) -> bool {
        self.wanted.as_ref().is_none_or(|ids| ids.contains(&id))
    }

    /// Whether the item or one of its owners is left out.
    pub fn is_left_out(&self, item: &ProjectItem) -> bool {
        item.lineage().iter().any(|id| self.left_out.contains(id))
    }
}

/// The items that each id, name and kind stands for.
fn index_by_name(input: &RestorePlanInput<'_>) -> BTreeMap<String, Vec<ItemId>> {
    let kinds = [
        DeletedItemKind::File,
        DeletedItemKind::KnowledgeBase,
        DeletedItemKind::Adapter,
    ];
    let mut by_name: BTreeMap<String, Vec<ItemId>> = kinds
        .into_iter()
        .filter_map(DeletedItemKind::selection_word)
        .map(|word| (word.to_owned(), Vec::new()))
        .collect();
    for item in input.contents.items.values() {
        let Some(kind) = kind_of(item) else { continue };
        let label = input.labels.get(&item.id);
        let names = [
            Some(public_id(item, item.id)),
            label.and_then(|label| label.name.clone()),
            kind.selection_word().map(str::to_owned),
        ];
        for name in names.into_iter().flatten() {
            by_name.entry(name).or_default().push(item.id);
        }
    }
    by_name
}
