//! `izar backup --keep`: removes old backups, and the files that only they needed.

use std::collections::BTreeSet;

use izar_consensus::backup::{Header, erasures, segment};

use super::place::{Place, Stored};

/// Removes outdated backups of the same kind as the one just created, and audit segments that no
/// backup needs. Returns their names.
pub async fn run(place: &Place, like: &Header, keep: usize) -> anyhow::Result<Vec<String>> {
    let mut removed = Vec::new();
    for name in outdated(place.list().await?, like, keep) {
        place.remove(&name).await?;
        removed.push(name);
    }
    let headers: Vec<Header> = place
        .list()
        .await?
        .into_iter()
        .filter_map(|stored| stored.header)
        .collect();
    for name in unneeded(place.names().await?, &headers, like) {
        place.remove(&name).await?;
        removed.push(name);
    }
    for name in place.names().await? {
        let position = erasures::position_of(&name, &like.cluster, &like.site);
        if position
            .is_some_and(|(life, applied)| life == like.incarnation && applied < like.applied)
        {
            place.remove(&name).await?;
        }
    }
    Ok(removed)
}

/// Names of the audit segments that no backup of the same cluster and site needs any more.
fn unneeded(names: Vec<String>, backups: &[Header], like: &Header) -> Vec<String> {
    let same = backups
        .iter()
        .filter(|h| (&h.cluster, &h.site) == (&like.cluster, &like.site));
    // Backups without an audit trail need no segments.
    let oldest = same
        .map(|h| h.trail_from)
        .filter(|from| *from > 0)
        .min()
        .unwrap_or(0);
    let is_old = |name: &String| {
        segment::number_of(name, &like.cluster, &like.site).is_some_and(|n| n < oldest)
    };
    names.into_iter().filter(is_old).collect()
}

/// Names of the backups to remove, so that `keep` remain of the same kind as `like`: the same
/// cluster, site and master key, and with or without weights. `like` itself always remains. The
/// order follows the log position in the backups, because a clock may have been wrong.
///
/// The bases of those that remain stay too. The newest come first, so an interruption breaks no chain.
/// If `like` is incremental, nothing has read its bases, so the newest other whole chain also stays.
fn outdated(stored: Vec<Stored>, like: &Header, keep: usize) -> Vec<String> {
    let kind = |h: &Header| {
        (
            h.cluster.clone(),
            h.site.clone(),
            h.master_key.clone(),
            h.models,
        )
    };
    let with_header = stored
        .iter()
        .filter_map(|one| Some((one.header.as_ref()?, one)));
    let mut newest_first: Vec<_> = with_header.collect();
    newest_first.sort_by_key(|(h, _)| std::cmp::Reverse((h.incarnation, h.applied, h.taken_ms)));

    let own = newest_first.iter().find(|(header, _)| *header == like);
    let own_full = own.and_then(|(_, one)| full_backup(one, &stored));
    let mut needs_spare = like.base.is_some();
    let mut room = keep.saturating_sub(1);
    let mut needed = BTreeSet::new();
    let mut outdated = Vec::new();
    for (header, one) in newest_first {
        let is_candidate = header != like && kind(header) == kind(like);
        let full = full_backup(one, &stored);
        if needs_spare && is_candidate && full.is_some() && full != own_full {
            needed.insert(&one.name);
            needs_spare = false;
        }
        if is_candidate && room == 0 && !needed.contains(&one.name) {
            outdated.push(one.name.clone());
            continue;
        }
        needed.extend(header.base.as_ref().map(|base| &base.name));
        // A broken chain must not take the place of one that can be restored.
        if is_candidate && full.is_some() {
            room = room.saturating_sub(1);
        }
    }
    outdated
}

/// The name of the full backup that a chain starts with, or `None` if the chain is broken.
fn full_backup(newest: &Stored, all: &[Stored]) -> Option<String> {
    let mut bases = newest.bases(all).ok()?;
    Some(bases.pop().unwrap_or_else(|| newest.name.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(site: &str, applied: u64) -> Stored {
        let header = Header {
            format: 1,
            cluster: "bank".parse().unwrap(),
            site: site.parse().unwrap(),
            node: "c1".parse().unwrap(),
            incarnation: 1,
            applied,
            taken_ms: 1,
            version: "0".into(),
            master_key: "0".into(),
            models: false,
            conversations: false,
            damaged_files: 0,
            trail_from: 0,
            term: 0,
            nonce: "0".into(),
            base: None,
        };
        Stored {
            name: format!("{site}{applied}"),
            bytes: 1,
            header: Some(header),
        }
    }

    #[test]
    fn only_older_backups_of_the_same_site_are_outdated() {
        let damaged = Stored {
            name: "damaged".into(),
            bytes: 1,
            header: None,
        };
        let all = || {
            vec![
                stored("east", 3),
                stored("west", 1),
                stored("east", 1),
                stored("east", 2),
                damaged.clone(),
            ]
        };
        let like = stored("east", 3).header.unwrap();
        assert_eq!(outdated(all(), &like, 2), ["east1"]);
        assert_eq!(outdated(all(), &like, 1), ["east2", "east1"]);
        assert!(outdated(all(), &like, 3).is_empty());
    }

    #[test]
    fn bases_stay_while_they_are_needed_and_broken_chains_do_not_count() {
        // Three chains: 1 to 3, 4 to 6, and 7 to 9.
        let link = |applied: u64| {
            let mut link = stored("east", applied);
            let base = izar_consensus::backup::Base {
                name: format!("east{}", applied - 1),
                nonce: "0".into(),
            };
            link.header.as_mut().unwrap().base = (applied % 3 != 1).then_some(base);
            link
        };
        let like = link(9).header.unwrap();
        let all = || (1..=9).map(link).collect();
        assert_eq!(outdated(all(), &like, 1), ["east3", "east2", "east1"]);
        assert!(outdated(all(), &like, 7).is_empty());

        let like = link(7).header.unwrap();
        assert!(outdated([1, 5, 6, 7].map(link).into(), &like, 2).is_empty());
    }

    #[test]
    fn audit_segments_are_removed_when_no_backup_needs_them() {
        let from = |site: &str, trail_from| Header {
            trail_from,
            ..stored(site, 1).header.unwrap()
        };
        let name = |number: u64| format!("bank-east-{number:012}-{}.izaraudit", "0".repeat(64));
        let names = || {
            vec![
                name(3),
                name(4),
                name(5),
                name(3).replace("east", "west"),
                "bank-east-notes".to_owned(),
            ]
        };
        let like = from("east", 5);
        assert_eq!(
            unneeded(
                names(),
                &[like.clone(), from("east", 4), from("west", 9)],
                &like
            ),
            [name(3)]
        );
        assert!(unneeded(names(), &[from("east", 0)], &like).is_empty());
    }

    #[test]
    fn the_new_backup_always_remains() {
        let change = |change: &dyn Fn(&mut Header)| {
            let mut other = stored("east", 1);
            change(other.header.as_mut().unwrap());
            other
        };
        let like = stored("east", 2).header.unwrap();
        // Backups from a clock that was ahead, with weights, under another key, and from a later
        // life.
        let future = change(&|h| h.taken_ms = u64::MAX);
        assert_eq!(
            outdated(vec![stored("east", 2), future], &like, 1),
            ["east1"]
        );
        for other in [
            change(&|h| h.models = true),
            change(&|h| h.master_key = "1".into()),
        ] {
            assert!(outdated(vec![stored("east", 2), other], &like, 1).is_empty());
        }
        let later = change(&|h| h.incarnation = 2);
        assert_eq!(
            outdated(vec![stored("east", 2), later], &like, 1),
            ["east1"]
        );
    }
}
