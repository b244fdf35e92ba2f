//! Withdraws a document from searches, and reinstates it.
//!
//! Nothing is erased. The state stops listing the document as searchable, so the indexes drop it like a removed
//! one, and no search has to ask for the flag.

use izar_common::id::SiteId;
use izar_inference::auth::Caller;
use izar_inference::error::Error;
use izar_inference::items::following;
use izar_state::items::{Item, Kind};

use super::Knowledge;

/// Whether a file is withdrawn, given its [`super::documents_of`].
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
