//! `izar backup --keep` and `--remove-foreign`: removes backups, and the files that only they needed.

use std::collections::{BTreeMap, BTreeSet};

use izar_backup::erasure_label::{self, ParsedErasureListFileName};
use izar_backup::lineage::BackupDescendantChecker;
use izar_backup::{BackupHeader, segment};

use super::location::{BackupLocation, StoredBackup};
use super::ownership::BackupsByOwnership;

const DAY_MS: u64 = 86_400_000;

/// Which backups stay, besides their bases.
#[derive(Debug, Clone, Copy)]
pub struct BackupRetention {
    pub newest: usize,
    /// The first backup of each day stays for this many further days with backups.
    pub days: usize,
}

/// Removes the site's outdated backups of the same kind as the one just created, and audit segments that
/// no backup needs. Returns their names. Also removes the lists of erasures that the new one replaces.
pub async fn run(
    location: &BackupLocation,
    ownership: &BackupsByOwnership,
    latest: &BackupHeader,
    retention: BackupRetention,
) -> anyhow::Result<Vec<String>> {
    let mut removed = outdated_backups(ownership, latest, retention);
    for name in &removed {
        location.remove(name).await?;
    }
    let files = location.names().await?;
    let remaining = location.list().await?.into_iter();
    let remaining: Vec<BackupHeader> = remaining.filter_map(|stored| stored.header).collect();
    for name in replaced_erasure_lists(&files, ownership, &remaining, latest) {
        location.remove(name).await?;
    }
    for name in unneeded_segments(files, &remaining, latest) {
        location.remove(&name).await?;
        removed.push(name);
    }
    Ok(removed)
}

/// Names of the foreign backups, and of their erasure lists and audit segments among `files`. `segments` are the site's
/// own, from the first one of `latest` on.
///
/// A list stays if it continues one of the site's own backups, because their restore applies it.
pub fn foreign_files(
    ownership: &BackupsByOwnership,
    latest: &BackupHeader,
    files: Vec<String>,
    segments: &[String],
) -> Vec<String> {
    let own: Vec<_> = ownership.headers(&ownership.own).collect();
    let own_lists: BTreeSet<_> = own
        .iter()
        .map(|header| erasure_label::file_name(header))
        .collect();
    let lists: BTreeSet<_> = ownership
        .headers(&ownership.foreign)
        .filter(|other| {
            !own.iter()
                .any(|own| BackupDescendantChecker::new(own, []).is_ancestor_of(other))
        })
        .map(erasure_label::file_name)
        .collect();

    // Older backups may need segments that have expired at the site.
    let staying = ownership
        .all
        .iter()
        .filter(|backup| !ownership.foreign.contains(&backup.name));
    let mut staying = staying.flat_map(|backup| &backup.header);
    let knows_segments = latest.trail_from > 0
        || !staying.any(|other| other.is_same_site(latest) && other.trail_from > 0);
    let parse = |name: &String| segment::parse_file_name(name, &latest.cluster, &latest.site);
    let segments: BTreeSet<_> = segments.iter().filter_map(parse).collect();
    let is_foreign = |name: &String| match parse(name) {
        Some(found) => knows_segments && found.0 >= latest.trail_from && !segments.contains(&found),
        None => lists.contains(name) && !own_lists.contains(name),
    };
    let backups = ownership.foreign.iter().rev().cloned();
    backups
        .chain(files.into_iter().filter(is_foreign))
        .collect()
}

/// Names of the site's earlier erasure lists from the life of `latest`. `remaining` are the backups that remain.
fn replaced_erasure_lists<'a>(
    files: &'a [String],
    ownership: &BackupsByOwnership,
    remaining: &[BackupHeader],
    latest: &BackupHeader,
) -> Vec<&'a String> {
    // A list without a history id is identified by its backup. Earlier versions can restore that backup only with this
    // list.
    let unnamed: BTreeSet<_> = ownership
        .headers(&ownership.own)
        .filter(|own| latest.history.is_none() || !remaining.contains(own))
        .map(erasure_label::file_name)
        .collect();
    let is_replaced = |file: &&String| {
        ParsedErasureListFileName::parse(file, &latest.cluster, &latest.site).is_some_and(|name| {
            let is_own = match name.history {
                Some(_) => name.history == latest.history_id(),
                None => unnamed.contains(*file),
            };
            is_own && name.life_number == latest.life_number && name.applied < latest.applied
        })
    };
    files.iter().filter(is_replaced).collect()
}

/// Names of the audit segments that no backup of the same cluster and site needs any more.
fn unneeded_segments(
    names: Vec<String>,
    backups: &[BackupHeader],
    latest: &BackupHeader,
) -> Vec<String> {
    let same_site = backups
        .iter()
        .filter(|h| (&h.cluster, &h.site) == (&latest.cluster, &latest.site));
    // Backups without an audit trail need no segments.
    let oldest = same_site
        .map(|h| h.trail_from)
        .filter(|from| *from > 0)
        .min()
        .unwrap_or(0);
    let is_old = |name: &String| {
        segment::parse_file_name(name, &latest.cluster, &latest.site)
            .is_some_and(|(n, _)| n < oldest)
    };
    names.into_iter().filter(is_old).collect()
}

/// Names of the backups to remove, so that `retention` holds for those of the same kind as `latest`: the same history and master key,
/// and with or without weights. `latest` itself always remains. The order follows the log position in the backups,
/// because a clock may have been wrong.
///
/// The bases of the remaining backups stay too. The newest come first, so an interruption breaks no chain. If `latest`
/// is incremental, nothing has read its bases, so the newest other complete chain also stays.
fn outdated_backups(
    ownership: &BackupsByOwnership,
    latest: &BackupHeader,
    retention: BackupRetention,
) -> Vec<String> {
    let stored = &ownership.all;
    let foreign_headers: Vec<_> = ownership.headers(&ownership.foreign).collect();
    let with_header = stored
        .iter()
        .filter_map(|backup| Some((backup.header.as_ref()?, backup)));
    let mut newest_first: Vec<_> = with_header.collect();
    newest_first.sort_by_key(|(h, _)| std::cmp::Reverse((h.life_number, h.applied, h.taken_ms)));

    let latest_entry = newest_first.iter().find(|(header, _)| *header == latest);
    let latest_full = latest_entry.and_then(|(_, backup)| full_backup_name(backup, stored));
    let mut needs_spare = latest.base.is_some();
    let mut free_slots = retention.newest.saturating_sub(1);
    let is_same_kind = |header: &BackupHeader, backup: &StoredBackup| {
        ownership.own.contains(&backup.name)
            && (&header.master_key, header.models) == (&latest.master_key, latest.models)
            && !is_shared(header, latest, &foreign_headers)
    };
    let restorable = newest_first.iter().copied().filter(|(header, backup)| {
        is_same_kind(header, backup) && full_backup_name(backup, stored).is_some()
    });
    let mut needed = daily_backups(restorable, latest, retention.days);
    let mut outdated = Vec::new();
    for (header, backup) in newest_first {
        let is_candidate = header != latest && is_same_kind(header, backup);
        let full = full_backup_name(backup, stored);
        if needs_spare && is_candidate && full.is_some() && full != latest_full {
            needed.insert(&backup.name);
            needs_spare = false;
        }
        if is_candidate && free_slots == 0 && !needed.contains(&backup.name) {
            outdated.push(backup.name.clone());
            continue;
        }
        needed.extend(header.base.as_ref().map(|base| &base.name));
        // A broken chain must not take the place of one that can be restored.
        if is_candidate && full.is_some() {
            free_slots = free_slots.saturating_sub(1);
        }
    }
    outdated
}

/// The names of the first backups of the day of `latest`, and of the `days` days before it that have any. A first backup
/// is known as soon as it is taken, and the days without backups do not count, so no jump of a clock removes them all.
fn daily_backups<'a>(
    newest_first: impl Iterator<Item = (&'a BackupHeader, &'a StoredBackup)>,
    latest: &BackupHeader,
    days: usize,
) -> BTreeSet<&'a String> {
    if days == 0 {
        return BTreeSet::new();
    }
    let today = latest.taken_ms / DAY_MS;
    let mut first_of_day = BTreeMap::new();
    let mut earlier_days = 0;
    for (header, backup) in newest_first {
        let day = header.taken_ms / DAY_MS;
        if day != today && !first_of_day.contains_key(&day) {
            if earlier_days == days {
                break;
            }
            earlier_days += 1;
        }
        first_of_day.insert(day, &backup.name);
    }
    first_of_day.into_values().collect()
}

/// Whether the site of `latest` inherited a backup from a history that continued without it, or that another copy
/// continues too. That other copy may be the real site.
fn is_shared(backup: &BackupHeader, latest: &BackupHeader, foreign: &[&BackupHeader]) -> bool {
    let is_inherited = backup.life_number != latest.life_number
        || (backup.history.is_some() && backup.history_id() != latest.history_id());
    is_inherited
        && foreign
            .iter()
            .any(|other| BackupDescendantChecker::new(backup, []).is_ancestor_of(other))
}

/// The name of the full backup that a chain starts with, or `None` if the chain is broken.
fn full_backup_name(newest: &StoredBackup, all: &[StoredBackup]) -> Option<String> {
    let mut bases = newest.base_names(all).ok()?;
    Some(bases.pop().unwrap_or_else(|| newest.name.clone()))
}

#[cfg(test)]
mod tests {
    use izar_backup::lineage::{BackupsInAuditTrail, SiteLineage};
    use izar_backup::{BackupLineageId, SiteBackupLineage};

    use super::*;

    /// As the site of `latest` sees `all`, if its audit trail mentions `recorded`.
    fn survey(
        all: &[StoredBackup],
        recorded: &[StoredBackup],
        latest: &BackupHeader,
    ) -> BackupsByOwnership {
        let headers = recorded.iter().flat_map(|backup| &backup.header);
        let lineage = SiteLineage {
            cluster: latest.cluster.clone(),
            site: latest.site.clone(),
            history: latest.history.clone(),
            recorded: Some(BackupsInAuditTrail {
                names: headers.map(BackupHeader::file_name).collect(),
                restored: Vec::new(),
            }),
        };
        BackupsByOwnership::by_lineage(all.to_vec(), &lineage)
    }

    fn outdated(all: Vec<StoredBackup>, latest: &BackupHeader, keep: usize) -> Vec<String> {
        super::outdated_backups(&survey(&all, &all, latest), latest, newest(keep))
    }

    fn newest(newest: usize) -> BackupRetention {
        BackupRetention { newest, days: 0 }
    }

    /// A backup whose number is its last entry.
    fn named(id: u64, applied: u64, ancestors: &[(BackupLineageId, u64)]) -> StoredBackup {
        let mut backup = stored("east", applied);
        backup.header.as_mut().unwrap().history = Some(SiteBackupLineage {
            id: BackupLineageId(id),
            life_number: 1,
            serial: applied,
            ancestors: ancestors.to_vec(),
            unnamed_until: 5,
        });
        backup
    }

    fn stored(site: &str, applied: u64) -> StoredBackup {
        let header = BackupHeader {
            format: 1,
            cluster: "bank".parse().unwrap(),
            site: site.parse().unwrap(),
            node: "c1".parse().unwrap(),
            life_number: 1,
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
        StoredBackup {
            name: format!("{site}{applied}"),
            bytes: 1,
            header: Some(header),
        }
    }

    #[test]
    fn only_older_backups_of_the_same_site_are_outdated() {
        let damaged = StoredBackup {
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
        let latest = stored("east", 3).header.unwrap();
        assert_eq!(outdated(all(), &latest, 2), ["east1"]);
        assert_eq!(outdated(all(), &latest, 1), ["east2", "east1"]);
        assert!(outdated(all(), &latest, 3).is_empty());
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
        let latest = all[4].header.as_ref().unwrap();
        let ownership = survey(&all, &all[..1], latest);
        assert_eq!(
            super::outdated_backups(&ownership, latest, newest(1)),
            ["east3"]
        );
        assert_eq!(
            Vec::from_iter(&ownership.foreign),
            ["east2", "east7", "east99"]
        );
    }

    #[test]
    fn an_inherited_backup_stays_while_another_history_continues_it() {
        let source = named(1, 6, &[]);
        let copy = named(2, 9, &[(BackupLineageId(1), 6)]);
        let latest = copy.header.clone().unwrap();
        assert_eq!(
            outdated(vec![source.clone(), copy.clone()], &latest, 1),
            ["east6"]
        );
        assert!(outdated(vec![source, named(1, 7, &[]), copy], &latest, 1).is_empty());
    }

    #[test]
    fn foreign_backups_take_along_only_their_own_lists_and_segments() {
        let mut all = [named(1, 8, &[]), named(2, 7, &[]), stored("west", 1)];
        all[0].header.as_mut().unwrap().trail_from = 4;
        let latest = all[0].header.as_ref().unwrap();
        let segment = |number: u64, digit: &str, key: &str| {
            format!("bank-east-{number:012}-{}{key}.izaraudit", digit.repeat(64))
        };
        let mut files = vec![
            segment(4, "a", ".0b"),
            segment(4, "a", ""),
            segment(3, "a", ""),
            segment(4, "f", ""),
        ];
        files.extend(
            all.iter()
                .flat_map(|backup| &backup.header)
                .map(erasure_label::file_name),
        );
        let removed = foreign_files(
            &survey(&all, &[], latest),
            latest,
            files.clone(),
            &files[..1],
        );
        assert_eq!(removed, ["east7", &files[3], &files[5]]);
    }

    #[test]
    fn bases_stay_while_they_are_needed_and_broken_chains_do_not_count() {
        // Three chains: 1 to 3, 4 to 6, and 7 to 9.
        let link = |applied: u64| {
            let mut link = stored("east", applied);
            let base = izar_backup::BaseBackupRef {
                name: format!("east{}", applied - 1),
                nonce: "0".into(),
            };
            link.header.as_mut().unwrap().base = (applied % 3 != 1).then_some(base);
            link
        };
        let latest = link(9).header.unwrap();
        let all = || (1..=9).map(link).collect();
        assert_eq!(outdated(all(), &latest, 1), ["east3", "east2", "east1"]);
        assert!(outdated(all(), &latest, 7).is_empty());

        let latest = link(7).header.unwrap();
        assert!(outdated([1, 5, 6, 7].map(link).into(), &latest, 2).is_empty());
    }

    /// Takes a backup at each of these hours, and prunes after it. Returns the hours of those that remain.
    fn remaining_hours(hours: impl Iterator<Item = u64>, chain_length: u64) -> Vec<u64> {
        let retention = BackupRetention { newest: 2, days: 3 };
        let mut all: Vec<StoredBackup> = Vec::new();
        for (applied, hour) in (0..).zip(hours) {
            let mut backup = stored("east", applied);
            let header = backup.header.as_mut().unwrap();
            header.taken_ms = hour * 3_600_000;
            header.base = (applied % chain_length != 0).then(|| izar_backup::BaseBackupRef {
                name: format!("east{}", applied - 1),
                nonce: "0".into(),
            });
            let latest = header.clone();
            all.push(backup);
            let removed = outdated_backups(&survey(&all, &all, &latest), &latest, retention);
            all.retain(|backup| !removed.contains(&backup.name));
            assert!(all.iter().all(|backup| backup.base_names(&all).is_ok()));
        }
        let headers = all.iter().flat_map(|backup| &backup.header);
        headers.map(|header| header.taken_ms / 3_600_000).collect()
    }

    #[test]
    fn the_first_backup_of_each_day_stays_with_its_bases() {
        assert_eq!(remaining_hours(0..130, 1), [48, 72, 96, 120, 128, 129]);
        assert_eq!(
            remaining_hours(0..128, 5),
            [
                45, 46, 47, 48, 70, 71, 72, 95, 96, 120, 121, 122, 123, 124, 125, 126, 127
            ]
        );
    }

    #[test]
    fn a_clock_that_jumps_ahead_costs_one_daily_backup() {
        let hours = (0..100).chain([24_000]).chain(100..103);
        assert_eq!(remaining_hours(hours, 1), [48, 72, 96, 24_000, 101, 102]);
    }

    #[test]
    fn audit_segments_are_removed_when_no_backup_needs_them() {
        let from = |site: &str, trail_from| BackupHeader {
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
        let latest = from("east", 5);
        assert_eq!(
            unneeded_segments(
                names(),
                &[latest.clone(), from("east", 4), from("west", 9)],
                &latest
            ),
            [name(3)]
        );
        assert!(unneeded_segments(names(), &[from("east", 0)], &latest).is_empty());
    }

    #[test]
    fn the_new_backup_always_remains() {
        let change = |change: &dyn Fn(&mut BackupHeader)| {
            let mut other = stored("east", 1);
            change(other.header.as_mut().unwrap());
            other
        };
        let latest = stored("east", 2).header.unwrap();
        // Backups from a clock that was ahead, with weights, under another key, and from a later
        // life.
        let future = change(&|h| h.taken_ms = u64::MAX);
        assert_eq!(
            outdated(vec![stored("east", 2), future], &latest, 1),
            ["east1"]
        );
        for other in [
            change(&|h| h.models = true),
            change(&|h| h.master_key = "1".into()),
        ] {
            assert!(outdated(vec![stored("east", 2), other], &latest, 1).is_empty());
        }
        let later = change(&|h| h.life_number = 2);
        assert_eq!(
            outdated(vec![stored("east", 2), later], &latest, 1),
            ["east1"]
        );
    }
}
