//! The object store: holds the content of uploaded files (`files`) and the weights of models (`models`) in
//! place of the controllers' disks.
//!
//! `izar_state::items::objects` says what is there, and who may delete it. The leader does that (`tasks`), and
//! every controller watches whether the store works (`health`). Without `[objects]`, nothing happens.

mod bucket;
mod client;
mod files;
mod health;
mod models;
mod reader;
mod tasks;

use std::sync::Arc;

use izar_common::blob;
use izar_common::wire::level;
use izar_consensus::raft::{Raft, Unavailable};
use izar_state::State;
use izar_state::command::{Command, Rejection, Reply};
use izar_state::items::objects::{Order, Queue, SpaceId};
use tokio::sync::OnceCell;

use crate::audit::Audit;
use crate::kms::{self, Keyring};
pub use bucket::Bucket;
pub use client::client;
use health::Health;

/// Parts of at most 1 MiB that may wait on the controllers' disks for their move to the store.
const WAITING_PARTS: u64 = 1024;

/// Why an object cannot be stored or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Store(#[from] izar_s3::Error),
    #[error(transparent)]
    Key(#[from] kms::Error),
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    #[error(transparent)]
    Rejected(#[from] Rejection),
}

/// This controller's use of the object store.
pub struct Objects {
    /// `None` without `[objects]`.
    bucket: Option<Arc<Bucket>>,
    raft: Raft,
    keyring: Keyring,
    audit: Audit,
    health: Health,
    /// This life's space, once this controller has seen its marker.
    space: OnceCell<SpaceId>,
    runtime: tokio::runtime::Handle,
}

impl Objects {
    /// From now on, `models` also serves the files that are in the bucket.
    pub fn new(
        bucket: Option<Bucket>,
        raft: Raft,
        keyring: Keyring,
        audit: Audit,
        models: &blob::Store,
    ) -> Arc<Self> {
        let objects = Arc::new(Self {
            bucket: bucket.map(Arc::new),
            raft,
            keyring,
            audit,
            health: Health::default(),
            space: OnceCell::new(),
            runtime: tokio::runtime::Handle::current(),
        });
        models.set_remote(Arc::<Self>::downgrade(&objects));
        objects
    }

    /// Does the background work. Cancellation-safe.
    pub async fn run(self: Arc<Self>, models: blob::Store) {
        if let Some(bucket) = &self.bucket {
            if bucket.settings.is_read_only {
                return self.watch(bucket).await;
            }
            tokio::join!(
                self.watch(bucket),
                self.lead(bucket),
                self.move_models(bucket, &models)
            );
        }
    }

    /// `objects.url`, if it is set.
    pub fn url(&self) -> Option<&str> {
        Some(&self.bucket.as_ref()?.settings.url)
    }

    /// Whether new files go to the store. They do not while an older version may have to read them.
    pub fn is_active(&self) -> bool {
        self.bucket
            .as_ref()
            .is_some_and(|bucket| !bucket.settings.is_read_only)
            && self.raft.state().read(State::usable_level) >= level::SECOND
    }

    /// Whether the other site and tenants' restores must wait, so that their files do not fill the disks.
    pub fn is_behind(&self) -> bool {
        let waiting = |state: &State| state.count_object_tasks(Queue::Moves);
        self.is_active() && self.raft.state().read(waiting) >= WAITING_PARTS
    }

    /// Prepares the order that makes this life the owner of all spaces. Those that are not in the bucket are
    /// an error, unless an operator says that they `are_lost`.
    pub async fn adoption(&self, are_lost: bool) -> Result<Order, Error> {
        let bucket = self.bucket()?;
        self.raft.read_index().await?;
        let mut lost = Vec::new();
        for space in self.spaces() {
            if are_lost && !bucket.has_marker(space).await? {
                bucket.mark(space).await?;
                lost.push(space);
            }
            bucket.check_marker(space).await?;
        }
        self.health.note_markers_found();
        Ok(Order::Adopt { lost })
    }

    /// Returns this life's space, and opens it if there is none yet.
    async fn own_space(&self) -> Result<SpaceId, Error> {
        self.space
            .get_or_try_init(|| self.open_space())
            .await
            .copied()
    }

    async fn open_space(&self) -> Result<SpaceId, Error> {
        let bucket = self.bucket()?;
        self.raft.read_index().await?;
        loop {
            if let Some(space) = self.raft.state().read(State::own_space) {
                bucket.check_marker(space).await?;
                return Ok(space);
            }
            let new = SpaceId(rand::random());
            bucket.mark(new).await?;
            self.order(Order::Open(new)).await?;
            // Another controller may have been first.
            if self
                .raft
                .state()
                .read(State::own_space)
                .is_some_and(|own| own != new)
            {
                bucket.unmark(new).await?;
            }
        }
    }

    fn spaces(&self) -> Vec<SpaceId> {
        let ids = |state: &State| state.spaces().iter().map(|space| space.id).collect();
        self.raft.state().read(ids)
    }

    fn owns(&self, space: SpaceId) -> bool {
        self.raft.state().read(|state| state.owns_space(space))
    }

    fn bucket(&self) -> Result<&Bucket, izar_s3::Error> {
        self.bucket.as_deref().ok_or_else(|| {
            izar_s3::Error::new(
                "it is not configured on this controller",
                "this controller's configuration has no [objects] table",
            )
        })
    }

    async fn order(&self, order: Order) -> Result<(), Error> {
        match self.raft.propose(Command::Objects(order)).await? {
            Reply::Done => Ok(()),
            Reply::Rejected(rejection) => Err(rejection.into()),
        }
    }
}
