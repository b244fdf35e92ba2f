//! Finds files by their purposes, names and contents.
//!
//! A file's purpose and name are in its sealed label, which the state cannot read. So each site's leader
//! reads the labels of new files, and stores keyed digests of both as the file's tags. A file without
//! tags under the current key is a candidate in every search, and callers check each candidate's label.

use std::collections::BTreeSet;

use izar_common::id::{Hash, ItemId, ProjectId};
use izar_common::wire::{Tagged, Wire};
use serde::{Deserialize, Serialize};

use super::{Item, Kind, Window};
use crate::bulk::{Entry, Index, Key};
use crate::rows::{self, Replicated};
use crate::{State, Step};

/// The digests of a file's label. They stay at their site, and go with the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tags {
    pub project: ProjectId,
    pub file: ItemId,
    /// Identifies the key of the digests, which changes with the master key.
    pub key: u64,
    pub purpose: u64,
    pub name: u64,
}

/// What files are searched by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tag {
    Purpose(u64),
    Name(u64),
    NameAndSize(u64, u64),
    /// The digest in [`Kind::File`].
    Content(Hash),
}

/// In place of a key, for files that have no tags.
const NO_KEY: u64 = 0;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Stored(Tagged<Tags>);

impl Tag {
    fn prefix(self, project: &ProjectId) -> Key {
        let (field, value) = match self {
            Self::Purpose(purpose) => (0, purpose),
            Self::Name(name) => (1, name),
            Self::NameAndSize(name, bytes) => (2, name ^ bytes),
            Self::Content(digest) => (3, digest.short()),
        };
        Index::FilesByTag
            .key()
            .name(project.as_str())
            .bytes(&[field])
            .number(value)
    }
}

impl State {
    /// The next page of the files that may have a tag, which was made with `key`.
    pub fn tagged_page(
        &self,
        project: &ProjectId,
        key: u64,
        tag: Tag,
        window: &Window,
    ) -> Vec<ItemId> {
        let mut ids = self.page_of(project, tag.prefix(project), window);
        if !matches!(tag, Tag::Content(_)) {
            ids.extend(self.untagged_page(project, key, window));
        }
        window.page(ids)
    }

    /// The next page of the files that have no tags under `key`.
    pub fn untagged_page(&self, project: &ProjectId, key: u64, window: &Window) -> Vec<ItemId> {
        let page = |other| self.page_of(project, under_key(other).name(project.as_str()), window);
        window.page(self.other_tag_keys(key).flat_map(page))
    }

    /// The projects that have such files.
    pub fn untagged_projects(&self, key: u64) -> BTreeSet<ProjectId> {
        let read = |entry: &Entry| {
            let mut fields = entry.fields();
            let _key = fields.number();
            fields.name::<ProjectId>()
        };
        let projects = |other| {
            self.distinct(&under_key(other), read, |key, project| {
                key.name(project.as_str())
            })
        };
        self.other_tag_keys(key).flat_map(projects).collect()
    }

    fn other_tag_keys(&self, key: u64) -> impl Iterator<Item = u64> {
        let prefix = Index::FilesByTagKey.key();
        let all = self.distinct(
            &prefix,
            |entry| entry.fields().number(),
            |prefix, key| prefix.number(*key),
        );
        all.into_iter().filter(move |other| *other != key)
    }

    /// Stores a file's tags, unless it is gone.
    pub(super) fn set_tags(&mut self, step: &mut Step, tags: &Tagged<Tags>) {
        let item = self.item(&tags.project, tags.file);
        if let Some(file) = item.filter(|item| matches!(item.kind, Kind::File { .. })) {
            self.index_by_tags(&file, false);
            self.bulk.save(step, &Stored(tags.clone()));
            self.index_by_tags(&file, true);
        }
    }

    /// Deletes the tags of an item that is no longer in the indexes.
    pub(super) fn drop_tags(&mut self, step: &mut Step, item: &Item) {
        if let Some(stored) = self.tags_of(item) {
            self.bulk.delete(step, &stored);
        }
    }

    pub(super) fn index_by_tags(&mut self, item: &Item, is_here: bool) {
        let Kind::File { digest } = item.kind else {
            return;
        };
        let mut all = vec![Tag::Content(digest)];
        let mut key = NO_KEY;
        if let Some(Stored(tags)) = self.tags_of(item) {
            key = tags.key;
            all.extend([
                Tag::Purpose(tags.purpose),
                Tag::Name(tags.name),
                Tag::NameAndSize(tags.name, item.bytes),
            ]);
        }
        for tag in all {
            self.bulk
                .mark(tag.prefix(&item.project).id(item.id.0.0), is_here);
        }
        self.bulk.mark(
            under_key(key).name(item.project.as_str()).id(item.id.0.0),
            is_here,
        );
    }

    fn tags_of(&self, item: &Item) -> Option<Stored> {
        self.bulk.get(
            &Key::row::<Stored>()
                .name(item.project.as_str())
                .id(item.id.0.0),
        )
    }
}

fn under_key(key: u64) -> Key {
    Index::FilesByTagKey.key().number(key)
}

impl Wire for Stored {
    const TYPE: u16 = rows::FIRST_TYPE + 43;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Stored {
    const IS_CONFIG: bool = false;
    const IS_BULK: bool = true;

    fn id(&self) -> impl AsRef<[u8]> {
        let Tags { project, file, .. } = &*self.0;
        [project.as_str().as_bytes(), &[0], &file.0.0.to_be_bytes()].concat()
    }

    /// Its entries were added with those of its file.
    fn load(self, _: &mut State) -> Result<(), rows::Error> {
        Ok(())
    }
}
