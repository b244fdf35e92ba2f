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
use izar_consensus::raft::{RaftHandle, RaftUnavailableError};
use izar_state::ReplicatedState;
use izar_state::command::{Command, CommandRejection, CommandReply};
use izar_state::items::objects::{ObjectStoreCommand, ObjectStoreNamespaceId, ObjectStoreTaskKind};
use tokio::sync::OnceCell;

use crate::audit::AuditTrail;
use crate::kms::{self, Keyring};
pub use bucket::S3Bucket;
pub use client::build_client;
use health::ObjectStoreHealth;

/// Parts of at most 1 MiB that may wait on the controllers' disks for their move to the store.
const MAX_S3_UPLOAD_BACKLOG_PARTS: u64 = 1024;

/// Why an object cannot be stored or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Store(#[from] izar_s3::Error),
    #[error(transparent)]
    Key(#[from] kms::Error),
    #[error(transparent)]
    Unavailable(#[from] RaftUnavailableError),
    #[error(transparent)]
    Rejected(#[from] CommandRejection),
}

/// This controller's use of the object store.
pub struct ObjectStore {
    /// `None` without `[objects]`.
    bucket: Option<Arc<S3Bucket>>,
    raft: RaftHandle,
    keyring: Keyring,
    audit: AuditTrail,
    health: ObjectStoreHealth,
    /// This life's space, once this controller has seen its marker.
    own_space: OnceCell<ObjectStoreNamespaceId>,
    runtime: tokio::runtime::Handle,
}

impl ObjectStore {
    /// From now on, `models` also serves the files that are in the bucket.
    pub fn new(
        bucket: Option<S3Bucket>,
        raft: RaftHandle,
        keyring: Keyring,
        audit: AuditTrail,
        models: &blob::BlobStore,
    ) -> Arc<Self> {
        let objects = Arc::new(Self {
            bucket: bucket.map(Arc::new),
            raft,
            keyring,
            audit,
            health: ObjectStoreHealth::default(),
            own_space: OnceCell::new(),
            runtime: tokio::runtime::Handle::current(),
        });
        models.set_remote(Arc::<Self>::downgrade(&objects));
        objects
    }

    /// Does the background work. Cancellation-safe.
    pub async fn run(self: Arc<Self>, models: blob::BlobStore) {
        if let Some(bucket) = &self.bucket {
            if bucket.settings.is_read_only {
                return self.run_health_checks(bucket).await;
            }
            tokio::join!(
                self.run_health_checks(bucket),
                self.run_while_leader(bucket),
                self.move_models(bucket, &models)
            );
        }
    }

    /// `objects.url`, if it is set.
    pub fn url(&self) -> Option<&str> {
        Some(&self.bucket.as_ref()?.settings.url)
    }

    /// Whether new files go to the store.
    pub fn is_active(&self) -> bool {
        self.bucket
            .as_ref()
            .is_some_and(|bucket| !bucket.settings.is_read_only)
    }

    /// Whether the other site and tenants' restores must wait, so that their files do not fill the disks.
    pub fn has_upload_backlog(&self) -> bool {
        let waiting =
            |state: &ReplicatedState| state.count_object_tasks(ObjectStoreTaskKind::Moves);
        self.is_active() && self.raft.state().read(waiting) >= MAX_S3_UPLOAD_BACKLOG_PARTS
    }

    /// Prepares the command that makes this life the owner of all spaces. Those that are not in the bucket are an
    /// error, unless an operator says that they `are_lost`.
    pub async fn prepare_adoption(&self, are_lost: bool) -> Result<ObjectStoreCommand, Error> {
        let bucket = self.bucket()?;
        self.raft.read_index().await?;
        let mut lost = Vec::new();
        for space in self.space_ids() {
            if are_lost && !bucket.has_marker(space).await? {
                bucket.write_marker(space).await?;
                lost.push(space);
            }
            bucket.check_marker(space).await?;
        }
        self.health.clear_marker_failures();
        Ok(ObjectStoreCommand::Adopt { lost })
    }

    /// Returns this life's space, and opens it if there is none yet.
    async fn own_space(&self) -> Result<ObjectStoreNamespaceId, Error> {
        self.own_space
            .get_or_try_init(|| self.open_space())
            .await
            .copied()
    }

    async fn open_space(&self) -> Result<ObjectStoreNamespaceId, Error> {
        let bucket = self.bucket()?;
        self.raft.read_index().await?;
        loop {
            if let Some(space) = self.raft.state().read(ReplicatedState::own_space) {
                bucket.check_marker(space).await?;
                return Ok(space);
            }
            let new = ObjectStoreNamespaceId(rand::random());
            bucket.write_marker(new).await?;
            self.propose(ObjectStoreCommand::Open(new)).await?;
            // Another controller may have been first.
            if self
                .raft
                .state()
                .read(ReplicatedState::own_space)
                .is_some_and(|own| own != new)
            {
                bucket.delete_marker(new).await?;
            }
        }
    }

    fn space_ids(&self) -> Vec<ObjectStoreNamespaceId> {
        let ids = |state: &ReplicatedState| state.spaces().iter().map(|space| space.id).collect();
        self.raft.state().read(ids)
    }

    fn owns(&self, space: ObjectStoreNamespaceId) -> bool {
        self.raft.state().read(|state| state.owns_space(space))
    }

    fn bucket(&self) -> Result<&S3Bucket, izar_s3::Error> {
        self.bucket.as_deref().ok_or_else(|| {
            izar_s3::Error::new(
                "it is not configured on this controller",
                "this controller's configuration has no [objects] table",
            )
        })
    }

    async fn propose(&self, command: ObjectStoreCommand) -> Result<(), Error> {
        match self.raft.propose(Command::Objects(command)).await? {
            CommandReply::Done => Ok(()),
            CommandReply::Rejected(rejection) => Err(rejection.into()),
        }
    }
}
