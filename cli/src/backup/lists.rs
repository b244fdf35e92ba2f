//! Chooses the lists of erasures for a backup. Those next to it may be from other histories, or under other
//! master keys.
//!
//! A list is the backup's *own* if the site that made it has the backup in its past. Any other list is used
//! for the ids that it names, and never stops a restore.

use std::collections::BTreeSet;

use izar_backup::Header;
use izar_backup::chain::Beside;
use izar_backup::erasures::{self, List};
use izar_backup::label::{self, Name};
use izar_backup::lineage::Descent;
use izar_common::seal::MasterKey;
use izar_store::place::Place;

/// The lists next to a backup.
#[derive(Default)]
pub struct Lists {
    /// Those that the given keys should open, the backup's own first.
    pub usable: Vec<List>,
    /// Describes one of its own that needs another key.
    pub locked: Option<String>,
}

impl Lists {
    pub fn has_own(&self) -> bool {
        self.usable.iter().any(|list| list.is_own)
    }
}

/// Warns of lists that it leaves out. Only for a thread that may block.
pub fn find(
    file: &str,
    backup: &Header,
    key: &MasterKey,
    beside: Beside<'_>,
) -> anyhow::Result<Lists> {
    let runtime = tokio::runtime::Handle::current();
    let place = Place::parse(file.rfind('/').map_or("./", |slash| &file[..=slash]))?;
    let stored = runtime.block_on(place.list()).unwrap_or_default();
    let headers = || std::iter::once(backup).chain(stored.iter().flat_map(|one| &one.header));
    let descent = Descent::of(backup, headers());

    let mut lists = Lists::default();
    let mut covered = BTreeSet::new();
    for (parsed, name) in candidates(runtime.block_on(place.names())?, backup) {
        let made_with = match parsed.history {
            Some(_) => label::split(beside(&name)?).ok().and_then(|split| split.0),
            None => headers()
                .filter(|one| one.is_namesake(backup) && one.position() == parsed.position())
                .min_by_key(|one| one.history.is_some())
                .cloned(),
        };
        let is_later = parsed.position() >= backup.position();
        let is_own = match &made_with {
            Some(header) => descent.leads_to(header),
            None => is_later && (parsed.history.is_some() || backup.history.is_none()),
        };
        let list = List { name, is_own };

        let is_required = is_own && covered.insert((parsed.history, parsed.life));
        if !is_required {
            match erasures::verify(std::slice::from_ref(&list), key, beside) {
                Ok(_) => lists.usable.push(list),
                Err(error) if is_later => eprintln!("warning: skipping {error:#}"),
                Err(_) => {}
            }
        } else if let Some(other) = made_with.filter(|header| !key.accepts(&header.master_key)) {
            lists.locked = Some(format!(
                "the later erasures in {} need the master key {}; set it as secrets.next_master_key, or give both keys with --master-key",
                list.name, other.master_key
            ));
        } else {
            lists.usable.push(list);
        }
    }
    lists.usable.sort_by_key(|list| !list.is_own);
    Ok(lists)
}

/// The lists that no other is known to replace, newest first.
fn candidates(files: Vec<String>, backup: &Header) -> Vec<(Name, String)> {
    let parse = |file: String| Some((Name::parse(&file, &backup.cluster, &backup.site)?, file));
    let mut all: Vec<_> = files.into_iter().filter_map(parse).collect();
    all.sort_by_key(|(name, _)| std::cmp::Reverse(*name));

    let mut covered = BTreeSet::new();
    all.retain(|(name, _)| {
        // Without an id, any later list may be the newest of the backup's history.
        let may_be_newest = name.history.is_none() && name.position() >= backup.position();
        covered.insert((name.history, name.life)) || may_be_newest
    });
    all
}
