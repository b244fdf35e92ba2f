//! Batches: files of requests that are answered when workers have room.
//!
//! Any controller stores a batch (`stored`), and the leader runs it (`runner`). It reads the file (`input`,
//! `reader`), has each `line` answered, and saves the `results`, which finally become the `output`.
//! Only a [`Route`] knows how to parse and answer the body of a line.

mod buffered;
mod input;
mod job;
mod line;
mod output;
mod reader;
mod results;
mod runner;
mod stored;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use izar_common::clock::wall_ms;
use izar_common::id::{ItemId, TurnId};
use izar_config::limits::Limits;
use izar_consensus::raft::Raft;
use izar_inference::Handles;
use izar_inference::auth::Caller;
use izar_inference::budget::Budget;
use izar_inference::end_user::EndUser;
use izar_inference::error::Error;
use izar_inference::items::Items;
use izar_inference::keys::Keys;
use izar_inference::request_context::RequestContext;
use izar_state::access::policy::Operation;
use izar_state::items::batches::UNFINISHED_LIMIT;
use izar_state::items::{Class, Item, Kind};
use izar_state::turns::Turn;
use serde::de::IgnoredAny;

pub use runner::run;
use stored::Saved;
pub use stored::{End, Order, Progress, Stop};

/// What the id of a batch begins with.
pub const PREFIX: &str = "batch_";

/// Stores batches, and reports how far they are.
pub struct Batches {
    raft: Raft,
    items: Arc<Items>,
    keys: Arc<Keys>,
    budget: Arc<Budget>,
    limits: Arc<Limits>,
    endpoints: Endpoints,
}

/// What batches need from the API.
pub struct Endpoints {
    /// The routes that a batch may name.
    pub routes: Vec<Box<dyn Route>>,
    /// Writes the body of a line that has failed.
    pub write_error: fn(&Error) -> Vec<u8>,
}

/// Answers the lines for one endpoint as if a client had sent them.
pub trait Route: Send + Sync {
    /// The `endpoint` of its batches.
    fn path(&self) -> &'static str;

    /// The scope that its requests need.
    fn operation(&self) -> Operation;

    /// Whether the memory of an answer is already charged to its key.
    fn charges_answers(&self) -> bool;

    /// Returns the whole answer, and the turn that gave it.
    fn answer(&self, line: Line) -> BoxFuture<'_, Result<(TurnId, Bytes), Error>>;
}

/// One attempt at a request of a batch. Its key has been checked.
pub struct Line {
    pub ctx: RequestContext,
    pub caller: Caller,
    pub body: Bytes,
    /// Unless it has several prompts, the request repeats this turn, and so counts only once.
    pub earlier: Option<Turn>,
    /// The last quarter of its batch's window has not begun.
    pub can_wait: bool,
}

/// What is stored of a batch. Its stop and its end come with their times, in Unix seconds.
pub struct Status {
    pub order: Order,
    pub progress: Progress,
    pub stop: Option<(u64, Stop)>,
    pub end: Option<(u64, End)>,
}

impl Batches {
    pub fn new(handles: &Handles, raft: Raft, endpoints: Endpoints) -> Arc<Self> {
        Arc::new(Self {
            raft,
            items: handles.items.clone(),
            keys: handles.keys.clone(),
            budget: handles.budget.clone(),
            limits: handles.limits.clone(),
            endpoints,
        })
    }

    /// Refuses batches while a controller of either site may not know them.
    pub fn check_level(&self) -> Result<(), Error> {
        self.items.check_level("batch", Kind::BatchJob.level())
    }

    /// Stores a batch for the file `input`. Its lines count as requests from `address`, and of `user`.
    pub async fn create(
        &self,
        caller: &Caller,
        (address, user): (IpAddr, Option<EndUser>),
        input: ItemId,
        endpoint: String,
        metadata: Option<BTreeMap<String, String>>,
        output_lifetime_s: Option<u64>,
    ) -> Result<Item, Error> {
        let item = self.items.describe(caller, Kind::BatchJob, Vec::new());
        let start_ms = self
            .raft
            .state()
            .read(|state| state.start_ms(item.id.0.ms()));
        let order = Order {
            input,
            endpoint,
            metadata,
            address,
            expires_ms: start_ms.saturating_add(self.limits.batch_window_ms),
            line_bytes: self.limits.body_bytes,
            image_line_bytes: self.limits.image_body_bytes,
            output_lifetime_s,
            user,
        };
        self.check_access(caller, &order)?;
        match self.items.put(item, &order, &[]).await {
            // The state is full of this project's batches.
            Err(Error::Overloaded) => Err(Error::QueueFull {
                reason: format!(
                    "this project is at its limit of {UNFINISHED_LIMIT} unfinished batches"
                ),
                retry_after_s: 10,
            }),
            stored => stored,
        }
    }

    /// Tells the leader to stop a batch.
    pub async fn cancel(&self, caller: &Caller, batch: &Item) -> Result<(), Error> {
        let stop = self
            .items
            .describe(caller, Kind::BatchStop, batch.lineage());
        self.items.put(stop, &Stop::Cancelled, &[]).await.map(drop)
    }

    /// Reads a batch, as far as this controller has applied the log.
    pub async fn status(&self, batch: &Item) -> Result<Status, Error> {
        let order = self.items.label(batch).await?;
        let progress = self.progress(batch).await?;
        let stop = stored::mark(self, batch, Kind::BatchStop).await?;
        let end = stored::mark::<End>(self, batch, Kind::BatchEnd).await?;
        let progress = end.as_ref().map_or(progress, |(_, end)| end.progress);
        Ok(Status {
            order,
            progress,
            stop,
            end,
        })
    }

    /// How far a batch is, as long as it has no end.
    async fn progress(&self, batch: &Item) -> Result<Progress, Error> {
        let newest = self
            .raft
            .state()
            .read(|state| state.owned(batch, Class::BatchResults).next_back());
        let Some(newest) = newest else {
            return Ok(Progress::default());
        };
        match self.items.label::<Saved<IgnoredAny>>(&newest).await {
            // It has just ended.
            Err(Error::UnknownItem { .. }) => Ok(Progress::default()),
            saved => Ok(saved?.progress),
        }
    }

    /// Checks a key's expiry, networks and operations. Each line checks models, quotas and the word list.
    fn check_access(&self, caller: &Caller, order: &Order) -> Result<(), Error> {
        caller.check(Operation::Files, order.address, wall_ms())?;
        let operation = self.route(&order.endpoint)?.operation();
        caller.check(operation, order.address, wall_ms())
    }

    /// Finds the route that a batch names.
    fn route(&self, endpoint: &str) -> Result<&dyn Route, Error> {
        let routes = &self.endpoints.routes;
        let found = routes.iter().find(|route| route.path() == endpoint);
        found.map(Box::as_ref).ok_or_else(|| {
            let paths: Vec<_> = routes.iter().map(|route| route.path()).collect();
            Error::invalid(
                "endpoint",
                format!("`endpoint` must be one of {}", paths.join(", ")),
            )
        })
    }
}
