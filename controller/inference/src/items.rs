//! The items of a project (`state/items`): sealed before they are replicated, opened when they are read.

use std::time::{Duration, Instant};

use izar_common::clock::wall_ms;
use izar_common::id::{ItemId, ProjectId, TenantId};
use izar_common::image::{Attachment, Source};
use izar_common::tasks;
use izar_state::State;
use izar_state::command::{Command, Reply};
use izar_state::items::{Item, Kind, Order, PART_BYTES, Part};
use izar_state::text::TextId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::auth::Caller;
use crate::error::Error;
use crate::{Inference, texts};

/// What the id of an uploaded file begins with.
pub const FILE_PREFIX: &str = "file-";

/// A part of more bytes waits for its tenant's share of the log.
const SMALL_PART_BYTES: usize = 64 << 10;
/// While other tenants are active, such a part is followed by a pause of this many times its own time. A
/// request commits twice, and would otherwise wait behind a part both times.
const PAUSE_FACTOR: u32 = 4;
/// Keeps an upload moving on a slow disk.
const LONGEST_PAUSE: Duration = Duration::from_millis(100);
/// A tenant is active if one of this many newest turns is its own, and began within a second.
const RECENT_TURNS: usize = 64;

/// The label of a [`Kind::File`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct File {
    pub name: String,
    pub purpose: String,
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

/// Describes a new item of the caller's project.
pub fn new(inference: &Inference, caller: &Caller, kind: Kind, owners: Vec<ItemId>) -> Item {
    Item {
        tenant: caller.tenant.clone(),
        project: caller.project.id.clone(),
        id: new_id(inference, &caller.project.id),
        kind,
        owners,
        key: caller.key.id.clone(),
        site: inference.raft.state().read(|state| state.site().clone()),
        parts: 0,
        bytes: 0,
    }
}

/// Describes a new item that belongs to another one.
pub fn child(inference: &Inference, parent: &Item, kind: Kind) -> Item {
    Item {
        id: new_id(inference, &parent.project),
        kind,
        owners: parent.lineage(),
        site: inference.raft.state().read(|state| state.site().clone()),
        ..parent.clone()
    }
}

fn new_id(inference: &Inference, project: &ProjectId) -> ItemId {
    let state = inference.raft.state();
    ItemId::random(wall_ms().max(state.read(|state| state.earliest_item_ms(project))))
}

/// Stores a new item, whole or not at all. Cancellation-safe.
pub async fn put(
    inference: &Inference,
    item: Item,
    label: &impl Serialize,
    content: &[u8],
) -> Result<Item, Error> {
    let mut writer = Writer::begin(inference, item, label, content.len()).await?;
    for part in content.chunks(PART_BYTES) {
        writer.write(part).await?;
    }
    Ok(writer.item.clone())
}

/// Stores an item part by part. If it is dropped before the last one, the others are removed; without a
/// quorum, they expire later.
pub struct Writer<'a> {
    inference: &'a Inference,
    item: Item,
    written: u16,
}

impl<'a> Writer<'a> {
    /// Stores the label of an item whose content has `bytes`.
    pub async fn begin(
        inference: &'a Inference,
        mut item: Item,
        label: &impl Serialize,
        bytes: usize,
    ) -> Result<Self, Error> {
        if inference.objects.takes(&item) {
            inference.objects.check_writable()?;
        }
        let label = serde_json::to_vec(label).expect("strings and numbers are JSON");
        item.bytes = bytes as u64;
        item.parts = u16::try_from(1 + bytes.div_ceil(PART_BYTES)).expect("no content has 64 GiB");
        let mut writer = Self {
            inference,
            item,
            written: 0,
        };
        writer.write(&label).await?;
        Ok(writer)
    }

    /// Stores the next [`PART_BYTES`] of the content, or its rest.
    pub async fn write(&mut self, plain: &[u8]) -> Result<(), Error> {
        let (inference, item) = (self.inference, &self.item);
        if self.written > 0 && inference.objects.takes(item) {
            Box::pin(inference.objects.put(item, self.written, plain)).await?;
            self.written += 1;
            return Ok(());
        }
        let place = match plain.len() > SMALL_PART_BYTES {
            true => Some(inference.shares.parts.enter(&item.tenant).await?),
            false => None,
        };
        let config = inference.config();
        let tenant = config.tenants.get(&item.tenant).ok_or(Error::WrongKey)?;
        let room = match item.kind.needs_no_room() {
            true => None,
            false => Some(Box::pin(inference.raft.reserve(Some(&item.tenant), plain.len())).await?),
        };
        let id = TextId::part(item.id, self.written);
        let sealed = Box::pin(inference.keyring.seal(tenant, &id.0, plain)).await?;
        let part = Part {
            item: item.clone(),
            index: self.written,
            bytes: sealed.len() as u32,
            at_ms: 0,
        };
        let began = Instant::now();
        order(inference, Order::Put(part, sealed)).await?;
        drop(room);
        self.written += 1;
        if place.is_some()
            && self.written < item.parts
            && others_are_active(inference, &item.tenant)
        {
            tokio::time::sleep((PAUSE_FACTOR * began.elapsed()).min(LONGEST_PAUSE)).await;
        }
        Ok(())
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        if self.written < self.item.parts {
            let inference = self.inference.clone();
            let abandon = Order::Abandon(self.item.project.clone(), self.item.id);
            self.inference
                .tasks
                .spawn(tasks::job("abandoned-upload", async move {
                    order(&inference, abandon).await
                }));
        }
    }
}

fn others_are_active(inference: &Inference, tenant: &TenantId) -> bool {
    let since_ms = wall_ms().saturating_sub(1000);
    inference.raft.state().read(|state| {
        let mut newest = state.turns().rev().take(RECENT_TURNS);
        newest.any(|turn| turn.opening.tenant != *tenant && turn.opening.turn.ms() >= since_ms)
    })
}

/// Erases an item, all that it owns, and the stored responses that used any of it.
pub async fn remove(inference: &Inference, caller: &Caller, item: ItemId) -> Result<(), Error> {
    let (key, project) = (caller.key.id.clone(), caller.project.id.clone());
    order(inference, Order::Remove { key, project, item }).await
}

async fn order(inference: &Inference, order: Order) -> Result<(), Error> {
    match inference.raft.propose(Command::Items(order)).await? {
        Reply::Done => Ok(()),
        Reply::Rejected(rejection) => Err(rejection.into()),
    }
}

/// Finds an item, as far as this controller has applied the log.
pub fn find(
    inference: &Inference,
    project: &ProjectId,
    id: ItemId,
    is_wanted: impl Fn(&Kind) -> bool,
) -> Result<Item, Error> {
    let found = inference.raft.state().read(|state| state.item(project, id));
    found
        .filter(|item| is_wanted(&item.kind))
        .ok_or_else(|| unknown(id))
}

/// The items of one kind that an item owns, oldest first.
pub fn owned(inference: &Inference, owner: &Item, kind: &Kind) -> Vec<Item> {
    let of_kind = |state: &State| {
        state
            .owned(owner, kind.class())
            .filter(|item| item.kind == *kind)
            .collect()
    };
    inference.raft.state().read(of_kind)
}

/// See [`State::ending`].
pub fn ending(inference: &Inference, item: &Item) -> Option<Item> {
    inference.raft.state().read(|state| state.ending(item))
}

pub async fn label<T: DeserializeOwned + Send + 'static>(
    inference: &Inference,
    item: &Item,
) -> Result<T, Error> {
    let opened = texts::open(inference, &item.tenant, vec![TextId::part(item.id, 0)]).await;
    opened
        .map(|mut labels| labels.remove(0))
        .map_err(|error| explain(inference, item, error))
}

pub async fn content(inference: &Inference, item: &Item) -> Result<Vec<u8>, Error> {
    let mut content = Vec::with_capacity(item.bytes as usize);
    for index in 1..item.parts {
        content.extend(part(inference, item, index).await?);
    }
    Ok(content)
}

/// Reads a part of the content. The first has the index 1.
pub async fn part(inference: &Inference, item: &Item, index: u16) -> Result<Vec<u8>, Error> {
    let opened = texts::open_as(
        inference,
        &item.tenant,
        vec![TextId::part(item.id, index)],
        Some,
    )
    .await;
    let text = opened
        .map_err(|error| explain(inference, item, error))?
        .remove(0);
    let content = Box::pin(inference.objects.content(item, index, text)).await;
    content.map_err(|error| explain(inference, item, error.into()))
}

/// The item may have been removed since it was found.
fn explain(inference: &Inference, item: &Item, error: Error) -> Error {
    find(inference, &item.project, item.id, |_| true)
        .err()
        .unwrap_or(error)
}

fn unknown(id: ItemId) -> Error {
    Error::UnknownItem { id: id.to_string() }
}
