//! `izar backup --keep` and `--remove-foreign`: removes backups, and the files that only they needed.

use std::collections::BTreeSet;

use izar_backup::label::{self, Name};
use izar_backup::lineage::Descent;
use izar_backup::{Header, segment};

use super::place::{Place, Stored};
use super::survey::Survey;

/// Removes the site's outdated backups of the same kind as the one just created, and audit segments that
/// no backup needs. Returns their names. Also removes the lists of erasures that the new one replaces.
pub async fn run(
    place: &Place,
    survey: &Survey,
    like: &Header,
    keep: usize,
) -> anyhow::Result<Vec<String>> {
    let mut removed = outdated(survey, like, keep);
    for name in &removed {
        place.remove(name).await?;
    }
    let files = place.names().await?;
    let left = place.list().await?.into_iter();
    let left: Vec<Header> = left.filter_map(|stored| stored.header).collect();
    for name in replaced_lists(&files, survey, &left, like) {
        place.remove(name).await?;
    }
    for name in unneeded(files, &left, like) {
        place.remove(&name).await?;
        removed.push(name);
    }
    Ok(removed)
}

/// Names of the foreign backups, and of their lists and audit segments among `files`. `segments` are the
/// site's own, from the first one of `like` on.
///
/// A list stays if it continues one of the site's own backups, because their restore applies it.
pub fn foreign(
    survey: &Survey,
    like: &Header,
    files: Vec<String>,
    segments: &[String],
) -> Vec<String> {
    let own: Vec<_> = survey.headers(&survey.own).collect();
    let own_lists: BTreeSet<_> = own.iter().map(|header| label::file_name(header)).collect();
    let lists: BTreeSet<_> = survey
        .headers(&survey.foreign)
        .filter(|other| !own.iter().any(|own| Descent::of(own, []).leads_to(other)))
        .map(label::file_name)
        .collect();

    // Older backups may need segments that have expired at the site.
    let staying = survey
        .all
        .iter()
        .filter(|one| !survey.foreign.contains(&one.name));
    let mut staying = staying.flat_map(|one| &one.header);
    let knows_segments = like.trail_from > 0
        || !staying.any(|other| other.is_namesake(like) && other.trail_from > 0);
    let parse = |name: &String| segment::parse_name(name, &like.cluster, &like.site);
    let segments: BTreeSet<_> = segments.iter().filter_map(parse).collect();
    let is_foreign = |name: &String| match parse(name) {
        Some(found) => knows_segments && found.0 >= like.trail_from && !segments.contains(&found),
        None => lists.contains(name) && !own_lists.contains(name),
    };
    let backups = survey.foreign.iter().rev().cloned();
    backups
        .chain(files.into_iter().filter(is_foreign))
        .collect()
}

/// Names of the site's earlier lists from the life of `like`. `left` are the backups that remain.
fn replaced_lists<'a>(
    files: &'a [String],
    survey: &Survey,
    left: &[Header],
    like: &Header,
) -> Vec<&'a String> {
    // A list without an id is known by its backup. Earlier versions can restore that only with this list.
    let unnamed: BTreeSet<_> = survey
        .headers(&survey.own)
        .filter(|own| like.history.is_none() || !left.contains(own))
        .map(label::file_name)
        .collect();
    let is_replaced = |file: &&String| {
        Name::parse(file, &like.cluster, &like.site).is_some_and(|name| {
            let is_own = match name.history {
                Some(_) => name.history == like.history_id(),
                None => unnamed.contains(*file),
            };
            is_own && name.life == like.incarnation && name.applied < like.applied
        })
    };
    files.iter().filter(is_replaced).collect()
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
        segment::parse_name(name, &like.cluster, &like.site).is_some_and(|(n, _)| n < oldest)
    };
    names.into_iter().filter(is_old).collect()
}

/// Names of the backups to remove, so that `keep` remain of the same kind as `like`: the same
/// history and master key, and with or without weights. `like` itself always remains. The
/// order follows the log position in the backups, because a clock may have been wrong.
///
/// The bases of those that remain stay too. The newest come first, so an interruption breaks no chain.
/// If `like` is incremental, nothing has read its bases, so the newest other whole chain also stays.
fn outdated(survey: &Survey, like: &Header, keep: usize) -> Vec<String> {
    let stored = &survey.all;
    let others: Vec<_> = survey.headers(&survey.foreign).collect();
    let with_header = stored
        .iter()
        .filter_map(|one| Some((one.header.as_ref()?, one)));
    let mut newest_first: Vec<_> = with_header.collect();
    newest_first.sort_by_key(|(h, _)| std::cmp::Reverse((h.incarnation, h.applied, h.taken_ms)));

    let own = newest_first.iter().find(|(header, _)| *header == like);
    let own_full = own.and_then(|(_, one)| full_backup(one, stored));
    let mut needs_spare = like.base.is_some();
    let mut room = keep.saturating_sub(1);
    let mut needed = BTreeSet::new();
    let mut outdated = Vec::new();
    for (header, one) in newest_first {
        let is_candidate = header != like
            && survey.own.contains(&one.name)
            && (&header.master_key, header.models) == (&like.master_key, like.models)
            && !is_shared(header, like, &others);
        let full = full_backup(one, stored);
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

/// Whether the site of `like` inherited a backup from a history that went on without it, or that another
/// copy continues too. That one may be the real site.
fn is_shared(backup: &Header, like: &Header, foreign: &[&Header]) -> bool {
    let is_inherited = backup.incarnation != like.incarnation
        || (backup.history.is_some() && backup.history_id() != like.history_id());
    is_inherited
        && foreign
            .iter()
            .any(|other| Descent::of(backup, []).leads_to(other))
}

/// The name of the full backup that a chain starts with, or `None` if the chain is broken.
fn full_backup(newest: &Stored, all: &[Stored]) -> Option<String> {
    let mut bases = newest.bases(all).ok()?;
    Some(bases.pop().unwrap_or_else(|| newest.name.clone()))
}

#[cfg(test)]
mod tests {
    use izar_backup::lineage::{Lineage, Recorded};
    use izar_backup::{History, HistoryId};

    use super::*;

    /// As the site of `like` sees `all`, if its audit trail mentions `recorded`.
    fn survey(all: &[Stored], recorded: &[Stored], like: &Header) -> Survey {
        let headers = recorded.iter().flat_map(|one| &one.header);
        let lineage = Lineage {
            cluster: like.cluster.clone(),
            site: like.site.clone(),
            history: like.history.clone(),
            recorded: Some(Recorded {
                names: headers.map(Header::file_name).collect(),
                restored: Vec::new(),
            }),
        };
        Survey::by_lineage(all.to_vec(), &lineage)
    }

    fn outdated(all: Vec<Stored>, like: &Header, keep: usize) -> Vec<String> {
        super::outdated(&survey(&all, &all, like), like, keep)
    }

    /// A backup whose number is its last entry.
    fn named(id: u64, applied: u64, ancestors: &[(HistoryId, u64)]) -> Stored {
        let mut backup = stored("east", applied);
        backup.header.as_mut().unwrap().history = Some(History {
            id: HistoryId(id),
            life: 1,
            serial: applied,
            ancestors: ancestors.to_vec(),
            unnamed_until: 5,
        });
        backup
    }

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
            history: None,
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
    fn an_upgraded_site_removes_only_the_unnamed_backups_that_its_trail_mentions() {
        let all = [
            stored("east", 3),
            stored("east", 2),
            stored("east", 99),
            named(2, 7, &[]),
            named(1, 8, &[]),
        ];
        let like = all[4].header.as_ref().unwrap();
        let survey = survey(&all, &all[..1], like);
        assert_eq!(super::outdated(&survey, like, 1), ["east3"]);
        assert_eq!(
            Vec::from_iter(&survey.foreign),
            ["east2", "east7", "east99"]
        );
    }

    #[test]
    fn an_inherited_backup_stays_while_another_history_continues_it() {
        let source = named(1, 6, &[]);
        let copy = named(2, 9, &[(HistoryId(1), 6)]);
        let like = copy.header.clone().unwrap();
        assert_eq!(
            outdated(vec![source.clone(), copy.clone()], &like, 1),
            ["east6"]
        );
        assert!(outdated(vec![source, named(1, 7, &[]), copy], &like, 1).is_empty());
    }

    #[test]
    fn foreign_backups_take_along_only_their_own_lists_and_segments() {
        let mut all = [named(1, 8, &[]), named(2, 7, &[]), stored("west", 1)];
        all[0].header.as_mut().unwrap().trail_from = 4;
        let like = all[0].header.as_ref().unwrap();
        let segment = |number: u64, digit: &str, key: &str| {
            format!("bank-east-{number:012}-{}{key}.izaraudit", digit.repeat(64))
        };
        let mut files = vec![
            segment(4, "a", ".0b"),
            segment(4, "a", ""),
            segment(3, "a", ""),
            segment(4, "f", ""),
        ];
        files.extend(all.iter().flat_map(|one| &one.header).map(label::file_name));
        let removed = foreign(&survey(&all, &[], like), like, files.clone(), &files[..1]);
        assert_eq!(removed, ["east7", &files[3], &files[5]]);
    }

    #[test]
    fn bases_stay_while_they_are_needed_and_broken_chains_do_not_count() {
        // Three chains: 1 to 3, 4 to 6, and 7 to 9.
        let link = |applied: u64| {
            let mut link = stored("east", applied);
            let base = izar_backup::Base {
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
