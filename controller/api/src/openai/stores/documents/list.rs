//! Lists the files of a knowledge base, or of a batch in it, from the index that fits the filters best.

use std::collections::BTreeMap;
use std::sync::Arc;

use izar_common::blob;
use izar_common::id::{Hash, ItemId};
use izar_gateway::request::{Taken, query};
use izar_inference::error::Error;
use izar_inference::items;
use izar_services::file_tags;
use izar_services::knowledge::{Base, documents_of, file_of};
use izar_state::State;
use izar_state::items::stores::Status;
use izar_state::items::tags::Tag;
use izar_state::items::{Item, Kind, Window};
use serde::Deserialize;
use serde_json::Value;

use super::{Handles, base, named_batch, object, status_name};
use crate::openai::objects::{Answered, FILE, Page};

#[derive(Deserialize)]
struct Filters {
    #[serde(rename = "filter")]
    status: Option<String>,
    // OpenAI does not have these. Names and attributes are given as hashes, because proxies log URLs.
    filename_sha256: Option<Hash>,
    file_sha256: Option<Hash>,
    attribute_sha256: Option<Hash>,
    file_bytes: Option<u64>,
}

pub async fn of_store(handles: Arc<Handles>, taken: Taken) -> Answered {
    let base = base(&handles, &taken).await?;
    let store = &base.item;
    let filters = Filters::of(&taken)?;
    let key = handles.tags.key();
    let tag = filters.tag(&handles, store);
    let status = Status::ALL
        .into_iter()
        .find(|status| filters.status.as_deref() == Some(status_name(*status)));
    let ids = |state: &State, window: &Window| match tag {
        // No document is ever `cancelled`.
        _ if filters.status.is_some() && status.is_none() => Vec::new(),
        // A name or a content can be common in the project's other stores.
        Some(tag) => window.sparser(
            state.tagged_page(&store.project, key, tag, window),
            state.store_page(store, status, window),
        ),
        None => state.store_page(store, status, window),
    };
    let write = |file: Item| {
        filters.objects(
            &handles,
            &base,
            documents_of(&handles.knowledge, store, file.id),
            file,
        )
    };
    Page::of(&taken)?
        .list(&handles.items, &handles.tags, &taken, FILE, ids, write)
        .await
}

pub async fn of_batch(handles: Arc<Handles>, taken: Taken) -> Answered {
    let mut by_file: BTreeMap<ItemId, Vec<Item>> = BTreeMap::new();
    for document in named_batch(&handles, &taken).await?.1 {
        by_file
            .entry(file_of(&document))
            .or_default()
            .push(document);
    }
    let (filters, base) = (Filters::of(&taken)?, base(&handles, &taken).await?);
    let ids = |_: &State, window: &Window| window.page(by_file.keys().copied());
    let write = |file: Item| filters.objects(&handles, &base, by_file[&file.id].clone(), file);
    Page::of(&taken)?
        .list(&handles.items, &handles.tags, &taken, FILE, ids, write)
        .await
}

impl Filters {
    fn of(taken: &Taken) -> Result<Self, Error> {
        let filters: Self = query(&taken.head.uri)?;
        if filters.file_bytes.is_some() && filters.filename_sha256.is_none() {
            return Err(Error::invalid(
                "file_bytes",
                "`file_bytes` needs `filename_sha256`",
            ));
        }
        let is_status =
            |name: &str| name == "cancelled" || Status::ALL.map(status_name).contains(&name);
        if !filters.status.as_deref().is_none_or(is_status) {
            return Err(Error::invalid(
                "filter",
                "`filter` must be in_progress, completed, failed or cancelled",
            ));
        }
        Ok(filters)
    }

    fn tag(&self, handles: &Handles, store: &Item) -> Option<Tag> {
        if let Some(digest) = self.content_digest(handles, store) {
            return Some(Tag::Content(digest));
        }
        let digest = |sha256| handles.tags.digest(&store.tenant, sha256);
        let Some(name) = self.filename_sha256.map(digest) else {
            return Some(Tag::Attribute(store.id, digest(self.attribute_sha256?)));
        };
        Some(
            self.file_bytes
                .map_or(Tag::Name(name), |bytes| Tag::NameAndSize(name, bytes)),
        )
    }

    fn content_digest(&self, handles: &Handles, item: &Item) -> Option<Hash> {
        Some(handles.items.digest(&item.tenant, self.file_sha256?))
    }

    /// Describes those of a file's documents that pass.
    async fn objects(
        &self,
        handles: &Handles,
        base: &Base,
        documents: Vec<Item>,
        file: Item,
    ) -> Result<Vec<Value>, Error> {
        let mut objects = Vec::new();
        if !documents.is_empty() && self.allows(handles, &file).await? {
            for document in documents {
                objects.push(object(handles, base, &document).await?);
            }
        }
        if let Some(status) = &self.status {
            objects.retain(|object| object["status"] == **status);
        }
        if let Some(wanted) = self.attribute_sha256 {
            objects.retain(|object| {
                let attributes = object["attributes"].as_object().into_iter();
                attributes
                    .flat_map(file_tags::attribute_hashes)
                    .any(|hash| hash == wanted)
            });
        }
        Ok(objects)
    }

    async fn allows(&self, handles: &Handles, file: &Item) -> Result<bool, Error> {
        let digest = self.content_digest(handles, file);
        if digest.is_some_and(|digest| file.kind != Kind::File { digest })
            || self.file_bytes.is_some_and(|bytes| bytes != file.bytes)
        {
            return Ok(false);
        }
        let Some(wanted) = self.filename_sha256 else {
            return Ok(true);
        };
        let label: items::File = handles.items.label(file).await?;
        Ok(blob::hash(label.name.as_bytes()) == wanted)
    }
}
