//! Finds files by their purposes, names and contents, and by the attributes of their documents.
//!
//! Purposes, names and attributes are in sealed labels, which the state cannot read. So each site's leader
//! reads the labels of new files and documents, and stores keyed digests of them as tags. A file that lacks
//! any tags under the current key is a candidate in every search, and callers check each candidate's labels.

use std::collections::BTreeSet;

use izar_common::id::{Hash, ItemId, ProjectId};
use izar_common::wire::{Extensible, WireMessage};
use izar_tables::{EncodedTableKey, SecondaryIndexKind, TableEntry};
use serde::{Deserialize, Serialize};

use super::index::last_id;
use super::lifetimes::FileExpiry;
use super::{ItemKind, PaginationWindow, ProjectItem};
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::rows::{self, ReplicatedRow};

/// The digests of a label. They stay at their site, and go with its item.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileMetadataDigests {
    pub project: ProjectId,
    /// A file, one of its original documents, or their later attributes.
    #[serde(rename = "file")]
    pub item: ItemId,
    /// Identifies the key of the digests, which changes with the master key.
    pub key: u64,
    /// These two are 0 for a document.
    pub purpose: u64,
    pub name: u64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attributes: Vec<u64>,
    /// How long a file is kept, if it expires (`lifetimes`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifetime_ms: Option<u64>,
    /// The state fills this in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expiry: Option<FileExpiry>,
}

/// What files are searched by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileLookupTag {
    Purpose(u64),
    Name(u64),
    NameAndSize(u64, u64),
    /// The digest in [`ItemKind::File`].
    Content(Hash),
    /// An attribute of the file's document in this knowledge base.
    Attribute(ItemId, u64),
}

/// In place of a key, for items that have no tags.
const UNTAGGED_DIGEST_KEY_ID: u64 = 0;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FileMetadataDigestsRow(Extensible<FileMetadataDigests>);

impl FileMetadataDigests {
    /// The tags of an item, without any value yet.
    pub fn empty_for(item: &ProjectItem) -> Self {
        Self {
            project: item.project.clone(),
            item: item.id,
            key: UNTAGGED_DIGEST_KEY_ID,
            purpose: 0,
            name: 0,
            attributes: Vec::new(),
            lifetime_ms: None,
            expiry: None,
        }
    }
}

impl FileLookupTag {
    fn prefix(self, project: &ProjectId) -> EncodedTableKey {
        let (field, value) = match self {
            Self::Purpose(purpose) => (0, purpose),
            Self::Name(name) => (1, name),
            Self::NameAndSize(name, bytes) => (2, name ^ bytes),
            Self::Content(digest) => (3, digest.short()),
            Self::Attribute(knowledge_base, attribute) => (4, knowledge_base.0.seed() ^ attribute),
        };
        SecondaryIndexKind::FilesByTag
            .key()
            .name(project.as_str())
            .bytes(&[field])
            .number(value)
    }
}

impl ReplicatedState {
    /// The next page of the files that may have a tag, which was made with `key`.
    pub fn tagged_page(
        &self,
        project: &ProjectId,
        key: u64,
        tag: FileLookupTag,
        window: &PaginationWindow,
    ) -> Vec<ItemId> {
        let mut ids = self.index_page(project, tag.prefix(project), window);
        if !matches!(tag, FileLookupTag::Content(_)) {
            ids.extend(self.untagged_page(project, key, window));
        }
        window.page(ids)
    }

    /// The next page of the files that lack tags under `key`.
    pub fn untagged_page(
        &self,
        project: &ProjectId,
        key: u64,
        window: &PaginationWindow,
    ) -> Vec<ItemId> {
        let page = |other_key| {
            self.index_page(
                project,
                tag_key_prefix(other_key).name(project.as_str()),
                window,
            )
        };
        window.page(self.other_tag_keys(key).flat_map(page))
    }

    /// The items of a file that lack tags under `key`: the file itself, its documents, or both.
    pub fn untagged_items(&self, project: &ProjectId, key: u64, file: ItemId) -> Vec<ItemId> {
        let range = |other_key| {
            tag_key_prefix(other_key)
                .name(project.as_str())
                .id(file.0.0)
                .prefix_range()
        };
        self.other_tag_keys(key)
            .flat_map(|other_key| self.bulk.entries(range(other_key)))
            .map(last_id)
            .collect()
    }

    /// The projects that have files without tags under `key`.
    pub fn untagged_projects(&self, key: u64) -> BTreeSet<ProjectId> {
        let read_project = |entry: &TableEntry| {
            let mut fields = entry.fields();
            let _key = fields.number();
            fields.name::<ProjectId>()
        };
        let projects = |other_key| {
            self.distinct_field_values(&tag_key_prefix(other_key), read_project, |key, project| {
                key.name(project.as_str())
            })
        };
        self.other_tag_keys(key).flat_map(projects).collect()
    }

    fn other_tag_keys(&self, key: u64) -> impl Iterator<Item = u64> {
        let prefix = SecondaryIndexKind::FilesByTagKey.key();
        let tag_keys = self.distinct_field_values(
            &prefix,
            |entry| entry.fields().number(),
            |prefix, key| prefix.number(*key),
        );
        tag_keys
            .into_iter()
            .filter(move |other_key| *other_key != key)
    }

    /// Stores an item's tags, unless it is gone.
    pub(crate) fn set_tags(
        &mut self,
        journal: &mut ApplyJournal,
        tags: &Extensible<FileMetadataDigests>,
    ) {
        let item = self.item(&tags.project, tags.item);
        if let Some(item) = item.filter(|item| tagged_file(item).is_some()) {
            let mut tags = tags.0.clone();
            // A new master key changes the digests, but neither the lifetime nor its end.
            if let Some(old) = self.tags_of(&item).filter(|old| old.expiry.is_some()) {
                tags.lifetime_ms = old.lifetime_ms;
                tags.expiry = old.expiry;
            } else {
                tags.expiry = tags
                    .lifetime_ms
                    .and_then(|ms| self.initial_expiry(&item, ms));
            }
            self.replace_tags(journal, &item, tags);
        }
    }

    pub(super) fn replace_tags(
        &mut self,
        journal: &mut ApplyJournal,
        item: &ProjectItem,
        tags: FileMetadataDigests,
    ) {
        self.index_by_tags(item, false);
        self.bulk
            .save(journal, &FileMetadataDigestsRow(Extensible(tags)));
        self.index_by_tags(item, true);
    }

    /// Deletes the tags of an item that is no longer in the indexes.
    pub(super) fn drop_tags(&mut self, journal: &mut ApplyJournal, item: &ProjectItem) {
        if let Some(tags) = self.tags_of(item) {
            self.bulk
                .delete(journal, &FileMetadataDigestsRow(Extensible(tags)));
        }
    }

    pub(super) fn index_by_tags(&mut self, item: &ProjectItem, is_present: bool) {
        let Some(file) = tagged_file(item) else {
            return;
        };
        let tags = self.tags_of(item);
        if let Some(expiry) = tags.as_ref().and_then(|tags| tags.expiry) {
            self.index_by_expiry(item, expiry.ms, is_present);
        }
        let key = tags
            .as_ref()
            .map_or(UNTAGGED_DIGEST_KEY_ID, |tags| tags.key);
        let prefixes = all_tags(item, tags.as_ref())
            .into_iter()
            .map(|tag| tag.prefix(&item.project))
            .chain([tag_key_prefix(key).name(item.project.as_str())]);
        for prefix in prefixes {
            self.bulk
                .set_presence(prefix.id(file.0.0).id(item.id.0.0), is_present);
        }
    }

    pub(super) fn tags_of(&self, item: &ProjectItem) -> Option<FileMetadataDigests> {
        let row = EncodedTableKey::row::<FileMetadataDigestsRow>().name(item.project.as_str());
        let FileMetadataDigestsRow(Extensible(tags)) = self.bulk.get(&row.id(item.id.0.0))?;
        Some(tags)
    }
}

/// The file that an item's tags find, if it is of a kind that has tags.
fn tagged_file(item: &ProjectItem) -> Option<ItemId> {
    match (&item.kind, &item.owners[..]) {
        (ItemKind::File { .. }, _) => Some(item.id),
        (ItemKind::Document, &[_, file]) | (ItemKind::Attributes, &[_, file, _]) => Some(file),
        _ => None,
    }
}

/// All tags by which this item makes its file findable.
fn all_tags(item: &ProjectItem, tags: Option<&FileMetadataDigests>) -> Vec<FileLookupTag> {
    match (&item.kind, tags) {
        (ItemKind::File { digest }, None) => vec![FileLookupTag::Content(*digest)],
        (ItemKind::File { digest }, Some(tags)) => vec![
            FileLookupTag::Content(*digest),
            FileLookupTag::Purpose(tags.purpose),
            FileLookupTag::Name(tags.name),
            FileLookupTag::NameAndSize(tags.name, item.bytes),
        ],
        (_, None) => Vec::new(),
        (_, Some(tags)) => {
            let attribute_tag = |digest: &u64| FileLookupTag::Attribute(item.owners[0], *digest);
            tags.attributes.iter().map(attribute_tag).collect()
        }
    }
}

fn tag_key_prefix(key: u64) -> EncodedTableKey {
    SecondaryIndexKind::FilesByTagKey.key().number(key)
}

impl WireMessage for FileMetadataDigestsRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 43;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for FileMetadataDigestsRow {
    const IS_CONFIG_ROW: bool = false;
    const IS_BULK_ROW: bool = true;

    fn id(&self) -> impl AsRef<[u8]> {
        let FileMetadataDigests { project, item, .. } = &*self.0;
        [project.as_str().as_bytes(), &[0], &item.0.0.to_be_bytes()].concat()
    }

    /// Does nothing: the index entries of tags were added with those of their item.
    fn load(self, _: &mut ReplicatedState) -> Result<(), rows::Error> {
        Ok(())
    }
}
