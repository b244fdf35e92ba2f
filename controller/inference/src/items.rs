//! The items of a project (`state/items`): sealed before they are replicated, opened when they are read.

use std::sync::Arc;
use std::time::{Duration, Instant};

use izar_cluster::audit::Audit;
use izar_cluster::kms::Keyring;
use izar_cluster::objects::Objects;
use izar_cluster::sites::Sites;
use izar_common::clock::wall_ms;
use izar_common::id::{DeploymentId, Hash, ItemId, ProjectId, SiteId, TenantId};
use izar_common::image::{Attachment, Source};
use izar_common::tasks;
use izar_consensus::raft::Raft;
use izar_state::base::text::TextId;
use izar_state::command::{Command, Rejection, Reply};
use izar_state::expected::{ATTEMPTS, Expected};
use izar_state::items::{Class, Item, Kind, Order, PART_BYTES, Part, Window};
use izar_state::{Config, State};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use crate::auth::Caller;
use crate::budget::Budget;
use crate::error::Error;
use crate::texts::Texts;

/// What the id of an uploaded file begins with.
pub const FILE_PREFIX: &str = "file-";

/// A part of more bytes waits for its tenant's share of the log.
const SMALL_PART_BYTES: usize = 64 << 10;
/// While other tenants are active, such a part is followed by a pause of this many times its own time. A
/// request commits twice, and would otherwise wait behind a part both times.
const PAUSE_FACTOR: u32 = 4;
/// Keeps an upload moving on a slow disk.
const LONGEST_PAUSE: Duration = Duration::from_millis(100);
/// How long the last part of a cancelled upload may take to reach the leader. A later one expires.
const LATE_PART: Duration = Duration::from_secs(1);
/// A tenant is active if one of this many newest turns is its own, and began within a second.
const RECENT_TURNS: usize = 64;

/// The label of a [`Kind::File`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct File {
    pub name: String,
    pub purpose: String,
    /// How long it is kept, if it expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifetime_s: Option<u64>,
}

/// The label of a [`Kind::Failure`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Failure {
    Cancelled,
    /// Something is wrong with the file or the settings.
    Invalid(String),
    Server(String),
}

/// The item that has the file of an attachment.
pub fn item_id(attachment: &Attachment) -> Option<ItemId> {
    match &attachment.source {
        Source::File(id) => id.strip_prefix(FILE_PREFIX)?.parse().ok(),
        Source::Data(_) => None,
    }
}

/// Makes a new item newer than the one that it follows, whatever the clock shows.
pub fn following(previous: &Item, new: Item) -> Item {
    let id = new.id.max(ItemId::random(previous.id.0.ms() + 1));
    Item { id, ..new }
}

/// Runs `attempt`, which reads and then calls [`Items::put_if`], until no other change comes in between.
pub async fn repeating<T, F: Future<Output = Result<T, Error>>>(
    attempt: impl Fn() -> F,
) -> Result<T, Error> {
    for _ in 1..ATTEMPTS {
        match attempt().await {
            Err(Error::ChangedMeanwhile) => {}
            ended => return ended,
        }
    }
    attempt().await
}

/// Stores, finds, reads and erases items.
pub struct Items {
    pub(crate) raft: Raft,
    pub(crate) sites: Sites,
    pub(crate) config: watch::Receiver<Arc<Config>>,
    pub(crate) keyring: Keyring,
    pub(crate) audit: Audit,
    pub(crate) objects: Arc<Objects>,
    pub(crate) texts: Arc<Texts>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) tasks: TaskTracker,
}

impl Items {
    /// Describes a new item of the caller's project.
    pub fn describe(&self, caller: &Caller, kind: Kind, owners: Vec<ItemId>) -> Item {
        Item {
            tenant: caller.tenant.clone(),
            project: caller.project.id.clone(),
            id: self.new_id(&caller.project.id),
            kind,
            owners,
            key: caller.key.id.clone(),
            site: self.raft.state().read(|state| state.site().clone()),
            parts: 0,
            bytes: 0,
        }
    }

    /// Describes a new item that belongs to another one.
    pub fn child(&self, parent: &Item, kind: Kind) -> Item {
        Item {
            id: self.new_id(&parent.project),
            kind,
            owners: parent.lineage(),
            site: self.raft.state().read(|state| state.site().clone()),
            ..parent.clone()
        }
    }

    /// Stores a new item, whole or not at all. Cancellation-safe.
    pub async fn put(
        &self,
        item: Item,
        label: &impl Serialize,
        content: &[u8],
    ) -> Result<Item, Error> {
        let mut writer = Writer::begin(self, item, label, content.len()).await?;
        for part in content.chunks(PART_BYTES) {
            writer.write(part).await?;
        }
        Ok(writer.item.clone())
    }

    /// Stores an item that has only a label, unless what that was computed from has changed.
    pub async fn put_if(
        &self,
        expected: Vec<Expected>,
        item: Item,
        label: &impl Serialize,
    ) -> Result<Item, Error> {
        let writer = Writer::begin_if(self, expected, item, label, 0).await?;
        Ok(writer.item.clone())
    }

    /// See [`Sites::confirm_item`].
    pub async fn confirm(&self, item: &Item) -> Option<SiteId> {
        self.sites.confirm_item(item).await
    }

    /// Erases an item, all that it owns, and the stored responses that used any of it.
    pub async fn remove(&self, caller: &Caller, item: ItemId) -> Result<(), Error> {
        let (key, project) = (caller.key.id.clone(), caller.project.id.clone());
        order(&self.raft, Order::Remove { key, project, item }).await
    }

    /// Finds an item, as far as this controller has applied the log.
    pub fn find(
        &self,
        project: &ProjectId,
        id: ItemId,
        is_wanted: impl Fn(&Kind) -> bool,
    ) -> Result<Item, Error> {
        let found = self.raft.state().read(|state| state.item(project, id));
        found
            .filter(|item| is_wanted(&item.kind))
            .ok_or_else(|| unknown(id))
    }

    /// The items of one kind that an item owns, oldest first.
    pub fn owned(&self, owner: &Item, kind: &Kind) -> Vec<Item> {
        let of_kind = |state: &State| {
            state
                .owned(owner, kind.class())
                .filter(|item| item.kind == *kind)
                .collect()
        };
        self.raft.state().read(of_kind)
    }

    /// See [`State::ending`].
    pub fn ending(&self, item: &Item) -> Option<Item> {
        self.raft.state().read(|state| state.ending(item))
    }

    pub async fn label<T: DeserializeOwned + Send + 'static>(
        &self,
        item: &Item,
    ) -> Result<T, Error> {
        let opened = self
            .texts
            .open(&item.tenant, vec![TextId::part(item.id, 0)])
            .await;
        opened
            .map(|mut labels| labels.remove(0))
            .map_err(|error| self.explain(item, error))
    }

    pub async fn content(&self, item: &Item) -> Result<Vec<u8>, Error> {
        let mut content = Vec::with_capacity(item.bytes as usize);
        for index in 1..item.parts {
            content.extend(self.part(item, index).await?);
        }
        Ok(content)
    }

    /// Reads a part of the content. The first has the index 1.
    pub async fn part(&self, item: &Item, index: u16) -> Result<Vec<u8>, Error> {
        let opened = self
            .texts
            .open_as(&item.tenant, vec![TextId::part(item.id, index)], Some)
            .await;
        let text = opened.map_err(|error| self.explain(item, error))?.remove(0);
        let content = Box::pin(self.objects.content(item, index, text)).await;
        content.map_err(|error| self.explain(item, error.into()))
    }

    /// The ids that one of the state's indexes has in a window.
    pub fn page(
        &self,
        window: &Window,
        index: impl FnOnce(&State, &Window) -> Vec<ItemId>,
    ) -> Vec<ItemId> {
        self.raft.state().read(|state| index(state, window))
    }

    /// The name of an adapter that was trained on a file, if there is one.
    pub fn adapter_trained_on(&self, file: &Item) -> Option<DeploymentId> {
        self.raft.state().read(|state| {
            state
                .owned(file, Class::Adapter)
                .find_map(|owned| match &owned.kind {
                    Kind::Adapter { name, .. } => Some(name.clone()),
                    _ => None,
                })
        })
    }

    /// Whether any knowledge base has a file, even as an earlier version of a document.
    pub fn is_in_a_store(&self, file: &Item) -> bool {
        let any = |state: &State| state.owned(file, Class::Document).next().is_some();
        self.raft.state().read(any)
    }

    /// Refuses a field while a controller of either site may lack a feature level.
    pub fn check_level(&self, field: &str, needed: u16) -> Result<(), Error> {
        let level = self.raft.state().read(State::usable_level);
        if level < needed {
            let reason = Rejection::Level { needed, level }.to_string();
            return Err(Error::unsupported(field, &reason));
        }
        Ok(())
    }

    /// The keyed digest by which a tenant's content with this SHA-256 is known.
    pub fn digest(&self, tenant: &TenantId, sha256: Hash) -> Hash {
        self.audit.key().digest(tenant, sha256)
    }

    /// Whether the object store fails as a whole.
    pub fn is_store_failing(&self) -> bool {
        self.objects.problem().is_some()
    }

    fn new_id(&self, project: &ProjectId) -> ItemId {
        let state = self.raft.state();
        ItemId::random(wall_ms().max(state.read(|state| state.earliest_item_ms(project))))
    }

    /// The item may have been removed since it was found.
    fn explain(&self, item: &Item, error: Error) -> Error {
        self.find(&item.project, item.id, |_| true)
            .err()
            .unwrap_or(error)
    }

    fn others_are_active(&self, tenant: &TenantId) -> bool {
        let since_ms = wall_ms().saturating_sub(1000);
        self.raft.state().read(|state| {
            let mut newest = state.turns().rev().take(RECENT_TURNS);
            newest.any(|turn| turn.opening.tenant != *tenant && turn.opening.turn.ms() >= since_ms)
        })
    }

    fn config(&self) -> Arc<Config> {
        self.config.borrow().clone()
    }
}

/// Stores an item part by part. If it is dropped before the last one, the others are removed; without a
/// quorum, they expire later.
pub struct Writer<'a> {
    items: &'a Items,
    item: Item,
    written: u16,
    /// Set while a part of the content is being committed.
    is_proposing: bool,
    /// What the label depends on.
    expected: Vec<Expected>,
}

impl<'a> Writer<'a> {
    /// Stores the label of an item whose content has `bytes`.
    pub async fn begin(
        items: &'a Items,
        item: Item,
        label: &impl Serialize,
        bytes: usize,
    ) -> Result<Self, Error> {
        Self::begin_if(items, Vec::new(), item, label, bytes).await
    }

    async fn begin_if(
        items: &'a Items,
        expected: Vec<Expected>,
        mut item: Item,
        label: &impl Serialize,
        bytes: usize,
    ) -> Result<Self, Error> {
        if items.objects.takes(&item) {
            items.objects.check_writable()?;
        }
        let label = serde_json::to_vec(label).expect("strings and numbers are JSON");
        item.bytes = bytes as u64;
        item.parts = u16::try_from(1 + bytes.div_ceil(PART_BYTES)).expect("no content has 64 GiB");
        let mut writer = Self {
            items,
            item,
            written: 0,
            is_proposing: false,
            expected,
        };
        writer.write(&label).await?;
        Ok(writer)
    }

    /// The item, with its size.
    pub fn item(&self) -> &Item {
        &self.item
    }

    /// Stores the next [`PART_BYTES`] of the content, or its rest.
    pub async fn write(&mut self, plain: &[u8]) -> Result<(), Error> {
        let (items, item) = (self.items, &self.item);
        if self.written > 0 && items.objects.takes(item) {
            Box::pin(items.objects.put(item, self.written, plain)).await?;
            self.written += 1;
            return Ok(());
        }
        let place = match plain.len() > SMALL_PART_BYTES {
            true => Some(items.budget.shares.parts.enter(&item.tenant).await?),
            false => None,
        };
        let config = items.config();
        let tenant = config.tenants.get(&item.tenant).ok_or(Error::WrongKey)?;
        let room = match item.kind.needs_no_room() {
            true => None,
            false => Some(Box::pin(items.raft.reserve(Some(&item.tenant), plain.len())).await?),
        };
        let id = TextId::part(item.id, self.written);
        let sealed = Box::pin(items.keyring.seal(tenant, &id.0, plain)).await?;
        let part = Part {
            item: item.clone(),
            index: self.written,
            bytes: sealed.len() as u32,
            at_ms: 0,
        };
        let level = items.raft.state().read(State::usable_level);
        let expected = std::mem::take(&mut self.expected);
        let command = Command::Items(Order::Put(part, sealed)).expecting(expected, level);
        let began = Instant::now();
        self.is_proposing = self.written > 0;
        let proposed = propose(&items.raft, command).await;
        self.is_proposing = false;
        proposed?;
        drop(room);
        self.written += 1;
        if place.is_some() && self.written < item.parts && items.others_are_active(&item.tenant) {
            tokio::time::sleep((PAUSE_FACTOR * began.elapsed()).min(LONGEST_PAUSE)).await;
        }
        Ok(())
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        if self.written < self.item.parts {
            let raft = self.items.raft.clone();
            let abandon = Order::Abandon(self.item.project.clone(), self.item.id);
            let is_proposing = self.is_proposing;
            self.items
                .tasks
                .spawn(tasks::job("abandoned-upload", async move {
                    if is_proposing {
                        // This may overtake the part on its way to the leader, so it is repeated.
                        let _ = order(&raft, abandon.clone()).await;
                        tokio::time::sleep(LATE_PART).await;
                    }
                    order(&raft, abandon).await
                }));
        }
    }
}

async fn order(raft: &Raft, order: Order) -> Result<(), Error> {
    propose(raft, Command::Items(order)).await
}

async fn propose(raft: &Raft, command: Command) -> Result<(), Error> {
    match raft.propose(command).await? {
        Reply::Done => Ok(()),
        Reply::Rejected(rejection) => Err(rejection.into()),
    }
}

fn unknown(id: ItemId) -> Error {
    Error::UnknownItem { id: id.to_string() }
}
