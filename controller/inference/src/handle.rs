//! The handle that admits and answers requests. Its verbs are in `admit`, `answer` and `internal`.

use std::sync::Arc;

use izar_cluster::agents::Agents;
use izar_cluster::audit::Audit;
use izar_cluster::metrics::Metrics;
use izar_cluster::sites::Sites;
use izar_common::id::{KeyId, ProjectId};
use izar_common::seal::Pepper;
use izar_config::limits::Limits;
use izar_consensus::raft::Raft;
use izar_state::filter::List;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::adapters::Adapters;
use crate::budget::Budget;
use crate::cache::Cache;
use crate::contexts::Contexts;
use crate::error::Error;
use crate::guards::Guards;
use crate::items::Items;
use crate::keys::Keys;
use crate::models::Models;
use crate::permits::Permits;
use crate::provisional::Provisional;
use crate::queues::Queues;
use crate::quota::Quotas;
use crate::texts::Texts;
use crate::turns::Turns;
use crate::{decoded, screening};

/// Admits and answers requests. Its fields are what the steps of a turn need, and never leave this crate.
pub struct Inference {
    pub(crate) raft: Raft,
    pub(crate) sites: Sites,
    pub(crate) agents: Agents,
    pub(crate) audit: Audit,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) pepper: Arc<Pepper>,
    pub(crate) provisional: Provisional,
    pub(crate) cache: Cache,

    pub(crate) adapters: Arc<Adapters>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) contexts: Arc<Contexts>,
    pub(crate) guards: Arc<Guards>,
    pub(crate) items: Arc<Items>,
    pub(crate) keys: Arc<Keys>,
    pub(crate) models: Arc<Models>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) texts: Arc<Texts>,
    pub(crate) turns: Arc<Turns>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) tasks: TaskTracker,
    pub(crate) kill: CancellationToken,

    pub(crate) word_lists: screening::Lists,
    pub(crate) decoded: Arc<decoded::Cache>,
    pub(crate) queues: Queues,
    pub(crate) running_per_key: Permits<KeyId>,
    pub(crate) running_total: Arc<Semaphore>,
}

impl Inference {
    /// Lets waiting requests run when workers have room, and sweeps decoded images, until it is dropped.
    pub async fn dispatch(self: Arc<Self>) {
        tokio::select! {
            () = self.queues.clone().run() => {}
            () = decoded::sweep(&self) => {}
        }
    }

    /// A project's word list, for keeping its values whole. It checks nothing.
    pub async fn word_list(&self, project: &ProjectId) -> Result<Option<Arc<List>>, Error> {
        let begun = self.word_lists.begin(&self.keys.config(), project).await?;
        Ok(begun.map(|one| one.list))
    }
}
