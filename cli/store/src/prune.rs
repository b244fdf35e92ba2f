//! `izar backup --keep`: removes old backups, and the files that only they needed.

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
fn outdated(stored: Vec<Stored>, like: &Header, keep: usize) -> Vec<String> {
    let kind = |h: &Header| {
        (
            h.cluster.clone(),
            h.site.clone(),
            h.master_key.clone(),
            h.models,
        )
    };
    let of_kind = stored.into_iter().filter_map(|s| Some((s.header?, s.name)));
    let mut others: Vec<(Header, String)> = of_kind
        .filter(|(h, _)| h != like && kind(h) == kind(like))
        .collect();
    others.sort_by_key(|(h, _)| std::cmp::Reverse((h.incarnation, h.applied)));
    others
        .into_iter()
        .skip(keep.saturating_sub(1))
        .map(|(_, name)| name)
        .collect()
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
