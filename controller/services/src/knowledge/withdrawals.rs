//! Withdraws a document from searches, and reinstates it.
//!
//! Nothing is erased. The state stops listing the document as searchable, so the indexes drop it like a removed
//! one, and no search has to ask for the flag.

use izar_common::blob;
use izar_common::id::{ItemId, SiteId};
use izar_inference::auth::ApiCaller;
use izar_inference::error::Error;
use izar_inference::items::ordered_after;
use izar_state::items::tags::FileLookupTag;
use izar_state::items::{ItemKind, PaginationWindow, ProjectItem};

use super::{KnowledgeService, documents_of};
use crate::file_tags::FileLookupTagIndexer;

/// Whether a file is withdrawn, given its [`documents_of`].
pub fn is_withdrawn(knowledge_service: &KnowledgeService, originals: &[ProjectItem]) -> bool {
    knowledge_service
        .raft
        .state()
        .read(|state| state.is_withdrawn(originals))
}

/// Sets the flag of a file, and waits briefly for the other site. Returns that site if it still lacks the change.
pub async fn set_withdrawn(
    knowledge_service: &KnowledgeService,
    caller: &ApiCaller,
    originals: &[ProjectItem],
    is_withdrawn: bool,
) -> Result<Option<SiteId>, Error> {
    let items = &knowledge_service.items;
    let kind = ItemKind::Withdrawal { is_withdrawn };

    let newest = knowledge_service
        .raft
        .state()
        .read(|state| state.newest_withdrawal(originals));
    let marker = match newest {
        // A marker would outrank a withdrawal that is still on its way from the other site.
        None if !is_withdrawn => return Ok(None),
        Some(same) if same.kind == kind => same,
        other => {
            let item = items.new_item(caller, kind, originals[0].lineage());
            let item = ordered_after(other.as_ref().unwrap_or(&originals[0]), item);
            items.put(item, &(), &[]).await?
        }
    };
    Ok(items.confirm_replication(&marker).await)
}

/// The withdrawn files of a knowledge base that have the content of a new `file`, which is called `name`.
pub async fn withdrawn_copies(
    knowledge_service: &KnowledgeService,
    tagger: &FileLookupTagIndexer,
    knowledge_base: &ProjectItem,
    file: &ProjectItem,
    name: &str,
) -> Result<Vec<ItemId>, Error> {
    let ItemKind::File { digest } = file.kind else {
        return Ok(Vec::new());
    };
    let page = |tag: FileLookupTag, window: &PaginationWindow| {
        knowledge_service.raft.state().read(|state| {
            let tagged = state.tagged_page(&knowledge_base.project, tagger.key_id(), tag, window);
            // Most files have no copy at all.
            if tagged.iter().all(|id| *id == file.id) {
                Vec::new()
            } else {
                window.sparser_page(
                    tagged,
                    state.knowledge_base_page(knowledge_base, None, window),
                )
            }
        })
    };
    // A file from before a change of the master key has another digest, so files of the same name are compared too. One
    // page bounds the work, because every file without tags counts as having that name.
    let name = tagger.digest(&knowledge_base.tenant, blob::hash(name.as_bytes()));
    let mut window = PaginationWindow::default();
    let mut candidates = page(FileLookupTag::NameAndSize(name, file.bytes), &window);
    let mut copies = Vec::new();
    loop {
        for id in candidates {
            if !copies.contains(&id)
                && is_withdrawn_copy(knowledge_service, knowledge_base, id, file).await?
            {
                copies.push(id);
            }
            tokio::task::consume_budget().await;
        }
        candidates = page(FileLookupTag::Content(digest), &window);
        if !window.advance(&candidates) {
            return Ok(copies);
        }
    }
}

/// Whether the file `old` is withdrawn from a knowledge base, and has the content of `new`.
pub async fn is_withdrawn_copy(
    knowledge_service: &KnowledgeService,
    knowledge_base: &ProjectItem,
    old: ItemId,
    new: &ProjectItem,
) -> Result<bool, Error> {
    if !is_withdrawn(
        knowledge_service,
        &documents_of(knowledge_service, knowledge_base, old),
    ) {
        return Ok(false);
    }
    let items = &knowledge_service.items;
    let old = items.find(&knowledge_base.project, old, |_| true)?;
    // A file's kind has its digest.
    if old.kind == new.kind {
        return Ok(true);
    }
    if old.bytes != new.bytes {
        return Ok(false);
    }
    for index in 1..old.parts {
        if items.read_part(&old, index).await? != items.read_part(new, index).await? {
            return Ok(false);
        }
    }
    Ok(true)
}
