//! What the routes for stored objects share: ids, lists in pages, and deletions.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::Response;
use axum::routing::{MethodFilter, on};
use izar_common::id::ItemId;
use izar_gateway::Gateway;
use izar_gateway::request::{Endpoint, Taken, query};
use izar_gateway::response::typed;
use izar_inference::error::Error;
use izar_inference::items::{self, Items};
use izar_services::batches;
use izar_services::file_tags::FileTags;
use izar_state::State;
use izar_state::access::policy::Operation;
use izar_state::items::{Class, Item, Kind, Window};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Chat;

/// What the ids of objects begin with.
pub const FILE: &str = items::FILE_PREFIX;
pub const STORE: &str = "vs_";
pub const BATCH: &str = "vsfb_";
pub const JOB: &str = "ftjob-";
pub const EVENT: &str = "ftevent-";
pub const BATCH_JOB: &str = batches::PREFIX;

/// Who may read the documents of knowledge bases, besides those who may change them.
pub const READERS: &[Operation] = &[Operation::Documents];

/// The most objects in a page.
pub const PAGE_LIMIT: usize = 10_000;

/// How many it has if the client names no limit.
const USUAL_LIMIT: usize = 20;

/// The most files that a filtered list passes over while their tags are being made.
const UNTAGGED_LIMIT: usize = if cfg!(test) { 256 } else { 100_000 };

/// The most pairs in `metadata` and `attributes`, and the longest key and value, as in OpenAI's API.
const PAIRS: usize = 16;
const KEY_CHARS: usize = 64;
const VALUE_CHARS: usize = 512;

pub type Answered = Result<Response<Body>, Error>;

/// The query of a list.
#[derive(Deserialize)]
pub struct Page {
    pub limit: Option<usize>,
    pub after: Option<String>,
    before: Option<String>,
    order: Option<Order>,
    /// Only for files.
    pub purpose: Option<String>,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Order {
    Asc,
    Desc,
}

/// Adds routes that need the same scope and the same handles.
pub struct Routes<H> {
    pub router: Router<Gateway>,
    operation: Operation,
    handles: Arc<H>,
}

impl<H: Send + Sync + 'static> Routes<H> {
    pub fn new(router: Router<Gateway>, operation: Operation, handles: Arc<H>) -> Self {
        Self {
            router,
            operation,
            handles,
        }
    }

    pub fn add<F>(self, method: MethodFilter, path: &str, answer: fn(Arc<H>, Taken) -> F) -> Self
    where
        F: Future<Output = Answered> + Send + 'static,
    {
        self.add_for(method, &[], path, answer)
    }

    /// Adds a `GET` that keys with one of the `narrower` operations may call too.
    pub fn read<F>(
        self,
        narrower: &'static [Operation],
        path: &str,
        answer: fn(Arc<H>, Taken) -> F,
    ) -> Self
    where
        F: Future<Output = Answered> + Send + 'static,
    {
        self.add_for(MethodFilter::GET, narrower, path, answer)
    }

    fn add_for<F>(
        mut self,
        method: MethodFilter,
        narrower: &'static [Operation],
        path: &str,
        answer: fn(Arc<H>, Taken) -> F,
    ) -> Self
    where
        F: Future<Output = Answered> + Send + 'static,
    {
        let checked = move |handles, taken: Taken| async move {
            izar_gateway::misplaced::check(&taken.body)?;
            answer(handles, taken).await
        };
        let endpoint = Endpoint::new(&Chat, self.operation, &self.handles, checked)
            .also_for(narrower)
            .counted();
        self.router = self.router.route(path, on(method, endpoint));
        self
    }

    /// Adds a route with a large body. `allow` is [`Endpoint::for_uploads`] or its like.
    pub fn upload<F>(
        mut self,
        path: &str,
        allow: fn(Endpoint) -> Endpoint,
        answer: fn(Arc<H>, Taken) -> F,
    ) -> Self
    where
        F: Future<Output = Answered> + Send + 'static,
    {
        let endpoint = allow(Endpoint::new(&Chat, self.operation, &self.handles, answer).counted());
        self.router = self.router.route(path, on(MethodFilter::POST, endpoint));
        self
    }
}

impl Page {
    pub fn of(taken: &Taken) -> Result<Self, Error> {
        let page: Self = query(&taken.head.uri)?;
        if page
            .limit
            .is_some_and(|limit| !(1..=PAGE_LIMIT).contains(&limit))
        {
            return Err(Error::invalid(
                "limit",
                format!("`limit` must be from 1 to {PAGE_LIMIT}"),
            ));
        }
        Ok(page)
    }

    /// Lists items of the caller's project, which `ids` finds page by page. `write` returns nothing for
    /// those that are filtered out.
    ///
    /// The object that `after` names need not exist any more: clients often delete while they list.
    pub async fn list<F, T>(
        &self,
        items: &Items,
        tags: &FileTags,
        taken: &Taken,
        prefix: &str,
        ids: impl Fn(&State, &Window) -> Vec<ItemId>,
        write: impl Fn(Item) -> F,
    ) -> Answered
    where
        F: Future<Output = Result<T, Error>>,
        T: IntoIterator<Item = Value>,
    {
        let [above, below] = self.bounds(prefix, |digits| digits.parse().ok())?;
        let mut window = Window {
            above,
            below,
            is_descending: self.reads_descending(),
        };

        let limit = self.limit.unwrap_or(USUAL_LIMIT);
        let project = &taken.caller.project.id;
        let mut data = Vec::new();
        let mut examined = 0;
        'pages: loop {
            if examined >= UNTAGGED_LIMIT + data.len() && tags.are_pending(project, &window) {
                return Err(Error::Indexing);
            }
            let page = items.page(&window, &ids);
            if !window.advance(&page) {
                break;
            }
            examined += page.len();
            for id in page {
                let Ok(item) = items.find(project, id, |_| true) else {
                    continue;
                };
                match write(item).await {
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
        self.answer(data)
    }

    /// Lists objects that are all in memory, oldest first. `position` orders ids without their prefix.
    pub fn select<K: Ord>(
        &self,
        mut all: Vec<Value>,
        prefix: &str,
        position: impl Fn(&str) -> Option<K>,
    ) -> Answered {
        let [above, below] = self.bounds(prefix, &position)?;
        all.retain(|object| {
            let at = object["id"]
                .as_str()
                .and_then(|id| position(id.strip_prefix(prefix)?));
            at > above && (below.is_none() || at < below)
        });
        if self.reads_descending() {
            all.reverse();
        }
        self.answer(all)
    }

    /// Reads the cursors, and returns the lower one first.
    fn bounds<K>(
        &self,
        prefix: &str,
        position: impl Fn(&str) -> Option<K>,
    ) -> Result<[Option<K>; 2], Error> {
        let read = |field, cursor: &Option<String>| {
            let Some(id) = cursor else { return Ok(None) };
            let at = id.strip_prefix(prefix).and_then(&position);
            at.map(Some).ok_or_else(|| {
                Error::invalid(
                    field,
                    format!("`{field}` must be an id from this list, such as `{prefix}…`"),
                )
            })
        };
        let (after, before) = (read("after", &self.after)?, read("before", &self.before)?);
        Ok(match self.order {
            Some(Order::Asc) => [after, before],
            _ => [before, after],
        })
    }

    /// A page before a cursor is filled from there.
    fn is_backwards(&self) -> bool {
        self.before.is_some() && self.after.is_none()
    }

    fn reads_descending(&self) -> bool {
        (self.order == Some(Order::Asc)) == self.is_backwards()
    }

    /// Makes a page of objects in the order in which they were read.
    fn answer(&self, mut data: Vec<Value>) -> Answered {
        let limit = self.limit.unwrap_or(USUAL_LIMIT);
        let has_more = data.len() > limit;
        data.truncate(limit);
        if self.is_backwards() {
            data.reverse();
        }
        let [first, last] =
            [data.first(), data.last()].map(|object| object.map(|object| object["id"].clone()));
        answer(
            &json!({"object": "list", "data": data, "first_id": first, "last_id": last, "has_more": has_more}),
        )
    }
}

/// Finds all items of a class, for [`Page::list`].
pub fn all(taken: &Taken, class: Class) -> impl Fn(&State, &Window) -> Vec<ItemId> {
    move |state, window| state.item_page(&taken.caller.project.id, class, window)
}

/// Reads the id of an object.
pub fn id(prefix: &str, text: &str) -> Result<ItemId, Error> {
    let id = text
        .strip_prefix(prefix)
        .and_then(|digits| digits.parse().ok());
    id.ok_or_else(|| Error::UnknownItem {
        id: format!("{text:.100}"),
    })
}

/// Finds an object of the caller's project.
pub fn find(items: &Items, taken: &Taken, prefix: &str, text: &str) -> Result<Item, Error> {
    let is_wanted = |kind: &Kind| match kind {
        Kind::File { .. } => prefix == FILE,
        Kind::Store => prefix == STORE,
        Kind::Batch => prefix == BATCH,
        Kind::Job => prefix == JOB,
        Kind::BatchJob => prefix == BATCH_JOB,
        _ => false,
    };
    let found = items.find(&taken.caller.project.id, id(prefix, text)?, is_wanted);
    found.map_err(|_| Error::UnknownItem {
        id: text.to_owned(),
    })
}

/// A part of the path. The one after `/v1/` has the number 0.
pub fn segment(taken: &Taken, number: usize) -> &str {
    taken
        .head
        .uri
        .path()
        .split('/')
        .nth(2 + number)
        .unwrap_or_default()
}

/// When an item was created, in Unix seconds.
pub fn created(item: &Item) -> u64 {
    item.id.0.ms() / 1000
}

/// Checks the size of `metadata` or `attributes`, given each value as text.
pub fn check_pairs<'a>(
    field: &str,
    pairs: impl ExactSizeIterator<Item = (&'a String, &'a str)>,
) -> Result<(), Error> {
    let is_short = |(key, value): (&String, &str)| {
        key.chars().count() <= KEY_CHARS && value.chars().count() <= VALUE_CHARS
    };
    if pairs.len() <= PAIRS && pairs.into_iter().all(is_short) {
        return Ok(());
    }
    let message = format!(
        "`{field}` can have {PAIRS} keys of up to {KEY_CHARS} characters, with values of up to {VALUE_CHARS}"
    );
    Err(Error::invalid(field, message))
}

pub fn deleted(id: &str, object: &str) -> Answered {
    answer(&json!({"id": id, "object": object, "deleted": true}))
}

pub fn answer(object: &Value) -> Answered {
    Ok(typed("application/json", object.to_string()))
}
