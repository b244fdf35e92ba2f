//! Lists the files of a knowledge base, or of a batch in it, from the index that fits the filters best.

use std::collections::BTreeMap;
use std::sync::Arc;

use izar_common::blob;
use izar_common::id::{Hash, ItemId};
use izar_gateway::request::{AuthorizedRequest, parse_query};
use izar_inference::error::Error;
use izar_inference::items;
use izar_services::file_tags;
use izar_services::knowledge::{KnowledgeBase, documents_of, file_of};
use izar_state::ReplicatedState;
use izar_state::items::knowledge_bases::DocumentStatus;
use izar_state::items::tags::FileLookupTag;
use izar_state::items::{ItemKind, PaginationWindow, ProjectItem};
use serde::Deserialize;
use serde_json::Value;

use super::{
    VectorStoreRouteDeps, batch_from_path, document_object, load_knowledge_base, status_name,
};
use crate::openai::objects::{FILE_ID_PREFIX, HandlerResult, PageQuery};

#[derive(Deserialize)]
struct DocumentListFilters {
    #[serde(rename = "filter")]
    status: Option<String>,
    // OpenAI does not have these filters. Names and attributes are given as hashes, because proxies log URLs.
    filename_sha256: Option<Hash>,
    file_sha256: Option<Hash>,
    attribute_sha256: Option<Hash>,
    file_bytes: Option<u64>,
}

pub async fn list_store_files(
    deps: Arc<VectorStoreRouteDeps>,
    request: AuthorizedRequest,
) -> HandlerResult {
    let base = load_knowledge_base(&deps, &request).await?;
    let store = &base.item;
    let filters = DocumentListFilters::from_request(&request)?;
    let tag_key = deps.tags.key_id();
    let tag = filters.search_tag(&deps, store);
    let status = DocumentStatus::ALL
        .into_iter()
        .find(|status| filters.status.as_deref() == Some(status_name(*status)));
    let next_ids = |state: &ReplicatedState, window: &PaginationWindow| match tag {
        // No document is ever `cancelled`.
        _ if filters.status.is_some() && status.is_none() => Vec::new(),
        // Many files in the project's other stores can have the same name or content, so use the sparser of both
        // indexes.
        Some(tag) => window.sparser_page(
            state.tagged_page(&store.project, tag_key, tag, window),
            state.knowledge_base_page(store, status, window),
        ),
        None => state.knowledge_base_page(store, status, window),
    };
    let to_objects = |file: ProjectItem| {
        filters.matching_objects(
            &deps,
            &base,
            documents_of(&deps.knowledge_service, store, file.id),
            file,
        )
    };
    PageQuery::from_request(&request)?
        .list(
            &deps.items,
            &deps.tags,
            &request,
            FILE_ID_PREFIX,
            next_ids,
            to_objects,
        )
        .await
}

pub async fn list_batch_files(
    deps: Arc<VectorStoreRouteDeps>,
    request: AuthorizedRequest,
) -> HandlerResult {
    let mut by_file: BTreeMap<ItemId, Vec<ProjectItem>> = BTreeMap::new();
    for document in batch_from_path(&deps, &request).await?.1 {
        by_file
            .entry(file_of(&document))
            .or_default()
            .push(document);
    }
    let filters = DocumentListFilters::from_request(&request)?;
    let base = load_knowledge_base(&deps, &request).await?;
    let next_ids =
        |_: &ReplicatedState, window: &PaginationWindow| window.page(by_file.keys().copied());
    let to_objects =
        |file: ProjectItem| filters.matching_objects(&deps, &base, by_file[&file.id].clone(), file);
    PageQuery::from_request(&request)?
        .list(
            &deps.items,
            &deps.tags,
            &request,
            FILE_ID_PREFIX,
            next_ids,
            to_objects,
        )
        .await
}

impl DocumentListFilters {
    fn from_request(request: &AuthorizedRequest) -> Result<Self, Error> {
        let filters: Self = parse_query(&request.http_head.uri)?;
        if filters.file_bytes.is_some() && filters.filename_sha256.is_none() {
            return Err(Error::invalid(
                "file_bytes",
                "`file_bytes` needs `filename_sha256`",
            ));
        }
        let is_status = |name: &str| {
            name == "cancelled" || DocumentStatus::ALL.map(status_name).contains(&name)
        };
        if !filters.status.as_deref().is_none_or(is_status) {
            return Err(Error::invalid(
                "filter",
                "`filter` must be in_progress, completed, failed or cancelled",
            ));
        }
        Ok(filters)
    }

    fn search_tag(
        &self,
        deps: &VectorStoreRouteDeps,
        store: &ProjectItem,
    ) -> Option<FileLookupTag> {
        if let Some(digest) = self.content_digest(deps, store) {
            return Some(FileLookupTag::Content(digest));
        }
        let digest = |sha256| deps.tags.digest(&store.tenant, sha256);
        let Some(name) = self.filename_sha256.map(digest) else {
            return Some(FileLookupTag::Attribute(
                store.id,
                digest(self.attribute_sha256?),
            ));
        };
        Some(self.file_bytes.map_or(FileLookupTag::Name(name), |bytes| {
            FileLookupTag::NameAndSize(name, bytes)
        }))
    }

    fn content_digest(&self, deps: &VectorStoreRouteDeps, item: &ProjectItem) -> Option<Hash> {
        Some(deps.items.digest(&item.tenant, self.file_sha256?))
    }

    /// Describes those of a file's documents that pass the filters.
    async fn matching_objects(
        &self,
        deps: &VectorStoreRouteDeps,
        base: &KnowledgeBase,
        documents: Vec<ProjectItem>,
        file: ProjectItem,
    ) -> Result<Vec<Value>, Error> {
        let mut objects = Vec::new();
        if !documents.is_empty() && self.matches_file(deps, &file).await? {
            for document in documents {
                objects.push(document_object(deps, base, &document).await?);
            }
        }
        if let Some(status) = &self.status {
            objects.retain(|object| object["status"] == **status);
        }
        if let Some(attribute_hash) = self.attribute_sha256 {
            objects.retain(|object| {
                let attributes = object["attributes"].as_object().into_iter();
                attributes
                    .flat_map(file_tags::attribute_hashes)
                    .any(|hash| hash == attribute_hash)
            });
        }
        Ok(objects)
    }

    async fn matches_file(
        &self,
        deps: &VectorStoreRouteDeps,
        file: &ProjectItem,
    ) -> Result<bool, Error> {
        let digest = self.content_digest(deps, file);
        if digest.is_some_and(|digest| file.kind != ItemKind::File { digest })
            || self.file_bytes.is_some_and(|bytes| bytes != file.bytes)
        {
            return Ok(false);
        }
        let Some(filename_hash) = self.filename_sha256 else {
            return Ok(true);
        };
        let label: items::UploadedFileMetadata = deps.items.read_label(file).await?;
        Ok(blob::hash(label.name.as_bytes()) == filename_hash)
    }
}
