//! What the routes for stored objects share: ids, cursor pagination, and deletions.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::Response;
use axum::routing::{MethodFilter, on};
use izar_common::id::ItemId;
use izar_gateway::Gateway;
use izar_gateway::request::{AuthorizedRequest, AuthorizingRouteHandler, parse_query};
use izar_gateway::response::typed_response;
use izar_inference::error::Error;
use izar_inference::file_access::FileUse;
use izar_inference::items::{self, ProjectItemStore};
use izar_services::batches;
use izar_services::file_tags::FileLookupTagIndexer;
use izar_state::ReplicatedState;
use izar_state::access::policy::ApiOperationScope;
use izar_state::items::{ItemKind, ItemKindDiscriminant, PaginationWindow, ProjectItem};
use serde::Deserialize;
use serde_json::{Value, json};

use super::OpenAiChatDialect;

/// The prefixes of object ids.
pub const FILE_ID_PREFIX: &str = items::FILE_ID_PREFIX;
pub const VECTOR_STORE_ID_PREFIX: &str = "vs_";
pub const FILE_BATCH_ID_PREFIX: &str = "vsfb_";
pub const TUNING_JOB_ID_PREFIX: &str = "ftjob-";
pub const TUNING_EVENT_ID_PREFIX: &str = "ftevent-";
pub const BATCH_JOB_ID_PREFIX: &str = batches::BATCH_ID_PREFIX;

/// The operations that allow a key to read the documents of knowledge bases, besides the one that allows changes.
pub const DOCUMENT_READ_PERMISSIONS: &[ApiOperationScope] = &[ApiOperationScope::Documents];

/// The most objects in a page.
pub const MAX_PAGE_SIZE: usize = 10_000;

/// The number of objects in a page if the client sets no limit.
const DEFAULT_PAGE_SIZE: usize = 20;

/// The most files that a filtered list skips while their search tags are still being computed.
const MAX_UNINDEXED_FILES_SKIPPED_IN_LIST: usize = if cfg!(test) { 256 } else { 100_000 };

/// The most pairs in `metadata` and `attributes`, and the longest key and value, as in OpenAI's API.
const MAX_METADATA_PAIRS: usize = 16;
const MAX_METADATA_KEY_CHARS: usize = 64;
const MAX_METADATA_VALUE_CHARS: usize = 512;

pub type HandlerResult = Result<Response<Body>, Error>;

/// The pagination parameters in the URL of a list.
#[derive(Deserialize)]
pub struct PageQuery {
    pub limit: Option<usize>,
    pub after: Option<String>,
    before: Option<String>,
    order: Option<SortOrder>,
    /// Only for files.
    pub purpose: Option<String>,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum SortOrder {
    Asc,
    Desc,
}

/// Adds routes that need the same scope and the same dependencies.
pub struct ScopedRouteBuilder<H> {
    pub router: Router<Gateway>,
    operation: ApiOperationScope,
    deps: Arc<H>,
}

impl<H: Send + Sync + 'static> ScopedRouteBuilder<H> {
    pub fn new(router: Router<Gateway>, operation: ApiOperationScope, deps: Arc<H>) -> Self {
        Self {
            router,
            operation,
            deps,
        }
    }

    pub fn add<F>(
        self,
        method: MethodFilter,
        path: &str,
        handler: fn(Arc<H>, AuthorizedRequest) -> F,
    ) -> Self
    where
        F: Future<Output = HandlerResult> + Send + 'static,
    {
        self.add_with_operations(method, &[], path, handler)
    }

    /// Adds a `GET` route that keys with one of the `narrower_operations` may call too.
    pub fn add_readable_by<F>(
        self,
        narrower_operations: &'static [ApiOperationScope],
        path: &str,
        handler: fn(Arc<H>, AuthorizedRequest) -> F,
    ) -> Self
    where
        F: Future<Output = HandlerResult> + Send + 'static,
    {
        self.add_with_operations(MethodFilter::GET, narrower_operations, path, handler)
    }

    fn add_with_operations<F>(
        mut self,
        method: MethodFilter,
        narrower_operations: &'static [ApiOperationScope],
        path: &str,
        handler: fn(Arc<H>, AuthorizedRequest) -> F,
    ) -> Self
    where
        F: Future<Output = HandlerResult> + Send + 'static,
    {
        let checked_handler = move |deps, request: AuthorizedRequest| async move {
            izar_gateway::misplaced_keys::ensure_no_secret(&request.body)?;
            handler(deps, request).await
        };
        let endpoint = AuthorizingRouteHandler::new(
            &OpenAiChatDialect,
            self.operation,
            &self.deps,
            checked_handler,
        )
        .also_allowing(narrower_operations)
        .rate_limited();
        self.router = self.router.route(path, on(method, endpoint));
        self
    }

    /// Adds a `POST` route with a large body. `allow_large_body` is [`Endpoint::for_uploads`] or a similar method.
    pub fn add_upload<F>(
        mut self,
        path: &str,
        allow_large_body: fn(AuthorizingRouteHandler) -> AuthorizingRouteHandler,
        handler: fn(Arc<H>, AuthorizedRequest) -> F,
    ) -> Self
    where
        F: Future<Output = HandlerResult> + Send + 'static,
    {
        let endpoint = allow_large_body(
            AuthorizingRouteHandler::new(&OpenAiChatDialect, self.operation, &self.deps, handler)
                .rate_limited(),
        );
        self.router = self.router.route(path, on(MethodFilter::POST, endpoint));
        self
    }
}

impl PageQuery {
    pub fn from_request(request: &AuthorizedRequest) -> Result<Self, Error> {
        let page: Self = parse_query(&request.http_head.uri)?;
        if page
            .limit
            .is_some_and(|limit| !(1..=MAX_PAGE_SIZE).contains(&limit))
        {
            return Err(Error::invalid(
                "limit",
                format!("`limit` must be from 1 to {MAX_PAGE_SIZE}"),
            ));
        }
        Ok(page)
    }

    /// Lists items of the caller's project, which `next_ids` finds page by page. `to_objects` returns nothing for items
    /// that are filtered out.
    ///
    /// The object that `after` names need not exist any more: clients often delete while they list.
    pub async fn list<F, T>(
        &self,
        items: &ProjectItemStore,
        tags: &FileLookupTagIndexer,
        request: &AuthorizedRequest,
        prefix: &str,
        next_ids: impl Fn(&ReplicatedState, &PaginationWindow) -> Vec<ItemId>,
        to_objects: impl Fn(ProjectItem) -> F,
    ) -> HandlerResult
    where
        F: Future<Output = Result<T, Error>>,
        T: IntoIterator<Item = Value>,
    {
        let [above, below] = self.cursor_bounds(prefix, |digits| digits.parse().ok())?;
        let mut window = PaginationWindow {
            above,
            below,
            is_descending: self.is_scan_descending(),
        };

        let limit = self.limit.unwrap_or(DEFAULT_PAGE_SIZE);
        let project = &request.caller.project.id;
        let mut data = Vec::new();
        let mut examined = 0;
        'pages: loop {
            if examined >= MAX_UNINDEXED_FILES_SKIPPED_IN_LIST + data.len()
                && tags.has_pending_tags(project, &window)
            {
                return Err(Error::Indexing);
            }
            let page = items.list_ids(&window, &next_ids);
            if !window.advance(&page) {
                break;
            }
            examined += page.len();
            for id in page {
                let Ok(item) = items.find(project, id, |_| true) else {
                    continue;
                };
                match to_objects(item).await {
                    Ok(objects) => data.extend(objects),
                    Err(Error::UnknownItem { .. }) => {}
                    Err(error) => return Err(error),
                }
                if data.len() > limit {
                    break 'pages;
                }
            }
            tokio::task::yield_now().await;
        }
        self.page_response(data)
    }

    /// Paginates objects that are all in memory, oldest first. `sort_key` orders ids without their prefix.
    pub fn paginate<K: Ord>(
        &self,
        mut objects: Vec<Value>,
        prefix: &str,
        sort_key: impl Fn(&str) -> Option<K>,
    ) -> HandlerResult {
        let [above, below] = self.cursor_bounds(prefix, &sort_key)?;
        objects.retain(|object| {
            let key = object["id"]
                .as_str()
                .and_then(|id| sort_key(id.strip_prefix(prefix)?));
            key > above && (below.is_none() || key < below)
        });
        if self.is_scan_descending() {
            objects.reverse();
        }
        self.page_response(objects)
    }

    /// Parses the cursors, and returns the lower one first.
    fn cursor_bounds<K>(
        &self,
        prefix: &str,
        sort_key: impl Fn(&str) -> Option<K>,
    ) -> Result<[Option<K>; 2], Error> {
        let parse_cursor = |field, cursor: &Option<String>| {
            let Some(id) = cursor else { return Ok(None) };
            let key = id.strip_prefix(prefix).and_then(&sort_key);
            key.map(Some).ok_or_else(|| {
                Error::invalid(
                    field,
                    format!("`{field}` must be an id from this list, such as `{prefix}…`"),
                )
            })
        };
        let after = parse_cursor("after", &self.after)?;
        let before = parse_cursor("before", &self.before)?;
        Ok(match self.order {
            Some(SortOrder::Asc) => [after, before],
            _ => [before, after],
        })
    }

    /// Whether the page ends at a `before` cursor. Such a page is filled backwards from the cursor.
    fn is_backwards(&self) -> bool {
        self.before.is_some() && self.after.is_none()
    }

    fn is_scan_descending(&self) -> bool {
        (self.order == Some(SortOrder::Asc)) == self.is_backwards()
    }

    /// Makes a page of objects in the order in which they were read.
    fn page_response(&self, mut data: Vec<Value>) -> HandlerResult {
        let limit = self.limit.unwrap_or(DEFAULT_PAGE_SIZE);
        let has_more = data.len() > limit;
        data.truncate(limit);
        if self.is_backwards() {
            data.reverse();
        }
        let [first, last] =
            [data.first(), data.last()].map(|object| object.map(|object| object["id"].clone()));
        json_response(
            &json!({"object": "list", "data": data, "first_id": first, "last_id": last, "has_more": has_more}),
        )
    }
}

/// Finds the ids of all items of a category, for [`PageQuery::list`].
pub fn ids_in_category(
    request: &AuthorizedRequest,
    category: ItemKindDiscriminant,
) -> impl Fn(&ReplicatedState, &PaginationWindow) -> Vec<ItemId> {
    move |state, window| state.item_page(&request.caller.project.id, category, window)
}

/// Parses the id of an object.
pub fn parse_id(prefix: &str, text: &str) -> Result<ItemId, Error> {
    let id = text
        .strip_prefix(prefix)
        .and_then(|digits| digits.parse().ok());
    id.ok_or_else(|| Error::UnknownItem {
        id: format!("{text:.100}"),
    })
}

/// Finds a file of the caller's project, if the caller may read it.
pub fn find_file(
    items: &ProjectItemStore,
    request: &AuthorizedRequest,
    text: &str,
    file_use: FileUse,
) -> Result<ProjectItem, Error> {
    let id = parse_id(FILE_ID_PREFIX, text)?;
    let is_file = |kind: &ItemKind| matches!(kind, ItemKind::File { .. });
    let found = items.find(&request.caller.project.id, id, is_file);
    let file = found.map_err(|_| Error::UnknownItem {
        id: text.to_owned(),
    })?;
    items.check_file_access(&request.caller, &file, file_use)?;
    Ok(file)
}

/// Finds an object of the caller's project. Only [`find_file`] finds files.
pub fn find(
    items: &ProjectItemStore,
    request: &AuthorizedRequest,
    prefix: &str,
    text: &str,
) -> Result<ProjectItem, Error> {
    let matches_prefix = |kind: &ItemKind| match kind {
        ItemKind::Store => prefix == VECTOR_STORE_ID_PREFIX,
        ItemKind::Batch => prefix == FILE_BATCH_ID_PREFIX,
        ItemKind::Job => prefix == TUNING_JOB_ID_PREFIX,
        ItemKind::BatchJob => prefix == BATCH_JOB_ID_PREFIX,
        _ => false,
    };
    let found = items.find(
        &request.caller.project.id,
        parse_id(prefix, text)?,
        matches_prefix,
    );
    found.map_err(|_| Error::UnknownItem {
        id: text.to_owned(),
    })
}

/// A segment of the request's path. The one after `/v1/` has the index 0.
pub fn path_segment(request: &AuthorizedRequest, index: usize) -> &str {
    request
        .http_head
        .uri
        .path()
        .split('/')
        .nth(2 + index)
        .unwrap_or_default()
}

/// When an item was created, in Unix seconds.
pub fn created_at(item: &ProjectItem) -> u64 {
    item.id.0.ms() / 1000
}

/// Checks the size of `metadata` or `attributes`, given each value as text.
pub fn check_metadata_limits<'a>(
    field: &str,
    pairs: impl ExactSizeIterator<Item = (&'a String, &'a str)>,
) -> Result<(), Error> {
    let is_short = |(key, value): (&String, &str)| {
        key.chars().count() <= MAX_METADATA_KEY_CHARS
            && value.chars().count() <= MAX_METADATA_VALUE_CHARS
    };
    if pairs.len() <= MAX_METADATA_PAIRS && pairs.into_iter().all(is_short) {
        return Ok(());
    }
    let message = format!(
        "`{field}` can have {MAX_METADATA_PAIRS} keys of up to {MAX_METADATA_KEY_CHARS} characters, with values of up to {MAX_METADATA_VALUE_CHARS}"
    );
    Err(Error::invalid(field, message))
}

pub fn deleted_response(id: &str, object: &str) -> HandlerResult {
    json_response(&json!({"id": id, "object": object, "deleted": true}))
}

pub fn json_response(object: &Value) -> HandlerResult {
    Ok(typed_response("application/json", object.to_string()))
}
