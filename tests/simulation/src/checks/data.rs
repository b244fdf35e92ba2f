//! Stored data: what was acknowledged is there, and what was erased is not, neither for clients nor on a disk.

use std::collections::BTreeMap;

use anyhow::ensure;
use izar_common::id::{ContextId, ItemId, TenantId};
use izar_common::tasks::blocking;
use izar_state::base::text::SealedTextId;
use izar_state::fixture::name;
use izar_state::{ApiKeyStatus, ReplicatedState};

use crate::controller::Controller;
use crate::kernel::disk::Image;
use crate::ledger::{Look, Thing, Told, ledger};
use crate::trace::{self, fail};
use crate::world::SITE_NAMES;

impl Thing {
    pub fn text(&self) -> SealedTextId {
        if self.is_file {
            SealedTextId::part(ItemId(self.id), 0)
        } else {
            SealedTextId::exchange(self.id)
        }
    }

    pub fn describe(&self, index: usize) -> String {
        let kind = if self.is_file { "file" } else { "turn" };
        format!("{kind} #{index} of tenant {}", self.owner.name())
    }
}

impl std::fmt::Display for Told {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "site {} said so at {:.3?}",
            SITE_NAMES[self.site], self.at
        )
    }
}

/// Waits until a controller may answer a read.
pub async fn catch_up(controller: &Controller) -> anyhow::Result<()> {
    controller.raft.read_index().await?;
    let is_waiting = controller
        .raft
        .state()
        .read(ReplicatedState::is_catching_up);
    ensure!(!is_waiting, "it waits for the other site");
    Ok(())
}

/// Reads a thing from a controller that has caught up since the look began.
pub async fn read(controller: &Controller, index: usize, look: Look) -> anyhow::Result<()> {
    let thing = ledger().things[index].clone();
    let context = ContextId(ledger().things[thing.root].id);
    let node = &controller.config.node;
    let what = thing.describe(index);
    let now_ms = controller.raft.clock().now().ms();
    let project = name(thing.owner.name());
    let is_found = controller.raft.state().read(|state| {
        if thing.is_file {
            state.item(&project, ItemId(thing.id)).is_some()
        } else {
            let turns = state.context(&project, context, now_ms).unwrap_or_default();
            turns.iter().any(|turn| turn.turn == thing.id)
        }
    });

    if !is_found {
        if let Some(told) = ledger().promise_to_keep(index, look) {
            fail(format_args!(
                "acknowledged data is lost or has expired early: {node} lacks {what}, which was stored; {told}"
            ));
        }
        return Ok(());
    }
    if let Some(told) = ledger().promise_to_forget(index, look) {
        fail(format_args!(
            "erased data has returned: {node} has {what}, which was erased; {told}"
        ));
    }

    let texts = controller.raft.text_store().clone();
    let id = thing.text();
    let Some(sealed) = blocking(move || texts.read(id)).await.ok().flatten() else {
        // Only a text from the other site may arrive later than its row.
        let promise = ledger().promise_to_keep(index, look);
        if let Some(told) = promise.filter(|_| thing.site == look.site && !look.is_final) {
            fail(format_args!(
                "acknowledged data is lost: {node} cannot read the text of {what}, which was stored; {told}"
            ));
        }
        ensure!(promise.is_none(), "the text of {what} is missing");
        return Ok(());
    };
    let tenant: TenantId = name(thing.owner.name());
    let content = controller.keyring.open(&tenant, &id.0, &sealed).await;
    if content.as_ref().ok() != Some(&thing.content) {
        fail(format_args!(
            "stored data has changed: {node} cannot decrypt {what}, or finds another text"
        ));
    }
    trace::note(format_args!("reads {what}"));
    if !look.is_final {
        ledger().things[index].stored.push(Told::now(look.site));
    }
    Ok(())
}

/// Checks that the acknowledged keys exist, and that the revoked ones are not active.
pub fn check_keys(controller: &Controller, look: Look) {
    let config = controller
        .raft
        .state()
        .read(ReplicatedState::config_snapshot);
    let node = &controller.config.node;
    let ledger = ledger();
    for key in &ledger.keys {
        let status = config.keys.get(&key.id).map(|found| found.status);
        let is_active = status == Some(ApiKeyStatus::Active);
        if let Some(told) = key
            .revoked
            .iter()
            .find(|told| is_active && ledger.binds(told, look))
        {
            fail(format_args!(
                "a revoked key is active: {node} accepts {}, which was revoked; {told}",
                key.id
            ));
        }
        let is_lost = !is_active && !key.is_revocation_asked;
        if let Some(told) = key
            .created
            .filter(|told| is_lost && ledger.binds(told, look))
        {
            fail(format_args!(
                "acknowledged data is lost: {node} lacks {}, which was created; {told}",
                key.id
            ));
        }
    }
}

/// Fails while a file holds the encrypted bytes of something that was erased.
pub fn check_no_trace(disk: &Image, look: Look) -> anyhow::Result<()> {
    let erased: BTreeMap<_, _> = {
        let ledger = ledger();
        let things = ledger.things.iter().enumerate();
        things
            .filter(|(index, _)| ledger.promise_to_forget(*index, look).is_some())
            .filter_map(|(index, thing)| Some((thing.mark?, thing.describe(index))))
            .collect()
    };
    // Most places are ruled out by their first two bytes.
    let mut may_begin = vec![false; 1 << 16];
    let pair = |bytes: &[u8]| usize::from(bytes[0]) << 8 | usize::from(bytes[1]);
    for mark in erased.keys() {
        may_begin[pair(mark)] = true;
    }

    for (path, file) in disk.0.iter().filter(|_| !erased.is_empty()) {
        let bytes = file
            .as_ref()
            .map_or(Vec::new(), |file| file.content.written());
        let mut candidates = bytes.windows(16).filter(|window| may_begin[pair(window)]);
        if let Some(what) = candidates.find_map(|window| erased.get(window)) {
            anyhow::bail!("{path} still holds {what}");
        }
    }
    Ok(())
}
