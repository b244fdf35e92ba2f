//! Chooses the lists of erasures for a backup. Those next to it may be from other histories, or under other
//! master keys.
//!
//! A list is the backup's *own* if the site that made it has the backup in its past. Any other list is used
//! for the ids that it names, and for its prohibitions if both have a common past.

use std::collections::BTreeSet;

use izar_backup::BackupHeader;
use izar_backup::chain::SiblingFileOpener;
use izar_backup::erasure_label::{self, ParsedErasureListFileName};
use izar_backup::erasures::{self, ErasureListFile};
use izar_backup::lineage::BackupDescendantChecker;
use izar_common::seal::MasterKey;
use izar_store::location::BackupLocation;

/// The lists of erasures that are stored next to a backup.
#[derive(Default)]
pub struct UsableErasureLists {
    /// The lists that the given master keys should open, the backup's own first.
    pub usable: Vec<ErasureListFile>,
    /// An error message, if one of the backup's own lists needs another master key.
    pub missing_key_message: Option<String>,
    /// An error message, if a later backup of its history has no list.
    pub missing_list_message: Option<String>,
    /// The highest life among the site's backups and lists.
    pub highest_life: u64,
}

impl UsableErasureLists {
    pub fn has_own(&self) -> bool {
        self.usable.iter().any(|list| list.is_own_history)
    }
}

/// Selects the lists for a backup, and warns of those that it skips. Blocks the thread.
pub fn select(
    file: &str,
    backup: &BackupHeader,
    key: &MasterKey,
    open_sibling: SiblingFileOpener<'_>,
) -> anyhow::Result<UsableErasureLists> {
    let runtime = tokio::runtime::Handle::current();
    let location = BackupLocation::parse(file.rfind('/').map_or("./", |slash| &file[..=slash]))?;
    let stored = runtime.block_on(location.list()).unwrap_or_default();
    let headers =
        || std::iter::once(backup).chain(stored.iter().flat_map(|candidate| &candidate.header));
    let ancestry = BackupDescendantChecker::new(backup, headers());

    let candidates = candidates(runtime.block_on(location.names())?, backup);
    let of_site = || headers().filter(|header| header.is_same_site(backup));
    let lives = of_site()
        .map(|header| header.life_number)
        .chain(candidates.iter().map(|(parsed, _)| parsed.life_number));
    let mut lists = UsableErasureLists {
        highest_life: lives.max().unwrap_or_default(),
        ..UsableErasureLists::default()
    };
    let mut covered = BTreeSet::new();
    let mut newest_own = backup.position();
    for (parsed, name) in candidates {
        let origin_header = match parsed.history {
            Some(_) => erasure_label::read(open_sibling(&name)?)
                .ok()
                .and_then(|split| split.0),
            None => headers()
                .filter(|candidate| {
                    candidate.is_same_site(backup) && candidate.position() == parsed.position()
                })
                .min_by_key(|candidate| candidate.history.is_some())
                .cloned(),
        };
        let is_later = parsed.position() >= backup.position();
        let is_own_history = match &origin_header {
            Some(header) => ancestry.is_ancestor_of(header),
            None => is_later && (parsed.history.is_some() || backup.history.is_none()),
        };
        if is_own_history {
            newest_own = newest_own.max(parsed.position());
        }
        let has_common_past = |header| ancestry.has_common_past(header);
        let list = ErasureListFile {
            name,
            is_own_history,
            is_related: is_own_history || origin_header.as_ref().is_some_and(has_common_past),
        };

        let is_required = is_own_history && covered.insert((parsed.history, parsed.life_number));
        if !is_required {
            match erasures::verify(std::slice::from_ref(&list), key, open_sibling) {
                Ok(_) => lists.usable.push(list),
                Err(error) if is_later => eprintln!("warning: skipping {error:#}"),
                Err(_) => {}
            }
        } else if let Some(other) = origin_header.filter(|header| !key.accepts(&header.master_key))
        {
            lists.missing_key_message = Some(format!(
                "the later erasures in {} need the master key {}; set it as secrets.next_master_key, or give both keys with --master-key",
                list.name, other.master_key
            ));
        } else {
            lists.usable.push(list);
        }
    }
    let unlisted = of_site().filter(|later| {
        later.history.is_some() && ancestry.is_ancestor_of(later) && later.position() > newest_own
    });
    if let Some(later) = unlisted.max_by_key(|later| later.position()) {
        lists.missing_list_message = Some(format!(
            "there is no .izarerased file as new as the backup {}, so what was erased or revoked until then would come back; copy {} next to it, or add --without-erasures",
            later.file_name(),
            erasure_label::file_name(later)
        ));
    }
    lists.usable.sort_by_key(|list| !list.is_own_history);
    Ok(lists)
}

/// The lists that no other list is known to supersede, newest first.
fn candidates(
    files: Vec<String>,
    backup: &BackupHeader,
) -> Vec<(ParsedErasureListFileName, String)> {
    let parse = |file: String| {
        Some((
            ParsedErasureListFileName::parse(&file, &backup.cluster, &backup.site)?,
            file,
        ))
    };
    let mut lists: Vec<_> = files.into_iter().filter_map(parse).collect();
    lists.sort_by_key(|(name, _)| std::cmp::Reverse(*name));

    let mut covered = BTreeSet::new();
    lists.retain(|(name, _)| {
        // Without an id, any later list may be the newest of the backup's history.
        let may_be_newest = name.history.is_none() && name.position() >= backup.position();
        covered.insert((name.history, name.life_number)) || may_be_newest
    });
    lists
}
