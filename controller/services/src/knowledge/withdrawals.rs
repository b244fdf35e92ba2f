//! Withdraws a document from searches, and reinstates it.
//!
//! Nothing is erased. The state stops listing the document as searchable, so the indexes drop it like a removed
//! one, and no search has to ask for the flag.

use izar_common::blob;
use izar_common::id::{ItemId, SiteId};
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::items::following;
use izar_state::items::tags::Tag;
use izar_state::items::{Item, Kind, Window};

use super::{Knowledge, documents_of};
use crate::file_tags::FileTags;

/// Whether a file is withdrawn, given its [`documents_of`].
pub fn is_withdrawn(knowledge: &Knowledge, originals: &[Item]) -> bool {
    knowledge
        .raft
        .state()
        .read(|state| state.is_withdrawn(originals))
}

/// Sets the flag of a file, and waits briefly for the other site. Returns that site if it still lacks the change.
pub async fn set(
    knowledge: &Knowledge,
    caller: &Caller,
    originals: &[Item],
    is_withdrawn: bool,
) -> Result<Option<SiteId>, Error> {
    let items = &knowledge.items;
    let kind = Kind::Withdrawal { is_withdrawn };
    items.check_level("withdrawn", kind.level())?;

    let newest = knowledge
        .raft
        .state()
        .read(|state| state.newest_withdrawal(originals));
    let mark = match newest {
        // It would outrank a withdrawal that is still on its way from the other site.
        None if !is_withdrawn => return Ok(None),
        Some(same) if same.kind == kind => same,
        other => {
            let item = items.describe(caller, kind, originals[0].lineage());
            let item = following(other.as_ref().unwrap_or(&originals[0]), item);
            items.put(item, &(), &[]).await?
        }
    };
    Ok(items.confirm(&mark).await)
}

/// The withdrawn files of a store that have the content of a new `file`, which is called `name`.
pub async fn copies(
    knowledge: &Knowledge,
    tags: &FileTags,
    store: &Item,
    file: &Item,
    name: &str,
) -> Result<Vec<ItemId>, Error> {
    let Kind::File { digest } = file.kind else {
        return Ok(Vec::new());
    };
    let page = |tag: Tag, window: &Window| {
        knowledge.raft.state().read(|state| {
            let tagged = state.tagged_page(&store.project, tags.key(), tag, window);
            // Most files have no copy at all.
            match tagged.iter().all(|id| *id == file.id) {
                true => Vec::new(),
                false => window.sparser(tagged, state.store_page(store, None, window)),
            }
        })
    };
    // A file from before a change of the master key has another digest, so its namesakes are compared too.
    // One page bounds the work, because every file without tags passes for a namesake.
    let name = tags.digest(&store.tenant, blob::hash(name.as_bytes()));
    let mut window = Window::default();
    let mut candidates = page(Tag::NameAndSize(name, file.bytes), &window);
    let mut copies = Vec::new();
    loop {
        for id in candidates {
            if !copies.contains(&id) && is_withdrawn_copy(knowledge, store, id, file).await? {
                copies.push(id);
            }
            tokio::task::consume_budget().await;
        }
        candidates = page(Tag::Content(digest), &window);
        if !window.advance(&candidates) {
            return Ok(copies);
        }
    }
}

/// Whether the file `old` is withdrawn from a store, and has the content of `new`.
pub async fn is_withdrawn_copy(
    knowledge: &Knowledge,
    store: &Item,
    old: ItemId,
    new: &Item,
) -> Result<bool, Error> {
    if !is_withdrawn(knowledge, &documents_of(knowledge, store, old)) {
        return Ok(false);
    }
    let items = &knowledge.items;
    let old = items.find(&store.project, old, |_| true)?;
    // A file's kind has its digest.
    if old.kind == new.kind {
        return Ok(true);
    }
    if old.bytes != new.bytes {
        return Ok(false);
    }
    for index in 1..old.parts {
        if items.part(&old, index).await? != items.part(new, index).await? {
            return Ok(false);
        }
    }
    Ok(true)
}
