//! Which keys a controller may start with, and which step comes next. Keys are named by their
//! fingerprints. Pure.

use anyhow::{bail, ensure};
use izar_admin_types::master_key::{
    ControllerMasterKeyStatus, MasterKeyReport, MasterKeyRotationStage, MasterKeyRotationStatus,
    ResealingStage,
};
use izar_common::id::SiteId;
use izar_config::secrets::HeldMasterKeyIds;
use izar_state::cluster::master_keys::{MasterKeyFingerprints, MasterKeyFingerprintsUpdate};

/// Fails if a controller with these keys could not read its data, or would write what others
/// cannot read.
pub fn check_configured_keys(
    fingerprints: &HeldMasterKeyIds,
    keys: &MasterKeyFingerprints,
) -> anyhow::Result<()> {
    let HeldMasterKeyIds {
        current,
        next,
        previous,
    } = fingerprints;
    let Some(usable) = keys.target.as_ref().or(keys.in_use.first()) else {
        ensure!(
            previous.is_none(),
            "secrets.previous_master_key is set, but no new key was accepted first; make the old key secrets.master_key again, and the new one secrets.next_master_key"
        );
        return Ok(());
    };
    ensure!(
        !keys.retired.contains_key(current),
        "secrets.master_key ({current}) was replaced; use the key {usable}"
    );
    ensure!(
        keys.in_use.contains(current),
        "secrets.master_key ({current}) is not accepted by all controllers; use the key {usable}, and set a new key as secrets.next_master_key everywhere first"
    );
    ensure!(
        keys.target.is_none() || current == usable,
        "stored data is being moved to the key {usable}; set it as secrets.master_key"
    );
    if let Some(missing) = keys.in_use.iter().find(|key| !fingerprints.contains(key)) {
        bail!(
            "stored data may still need the master key {missing}; keep it as secrets.previous_master_key (or next_master_key, if it is the new one) until izar master-key says that it can be removed"
        );
    }
    if let Some(next) = next.as_ref().filter(|next| !keys.in_use.contains(*next)) {
        ensure!(
            !keys.retired.contains_key(next),
            "secrets.next_master_key ({next}) was replaced earlier; create a new key"
        );
        ensure!(
            !keys.is_rotating(),
            "secrets.next_master_key ({next}) would be a third key; finish the current replacement first"
        );
    }
    Ok(())
}

/// Derives the stage from the controllers' reports.
pub(super) fn rotation_status(
    own_report: &MasterKeyReport,
    controllers: Vec<ControllerMasterKeyStatus>,
    obstacle: Option<String>,
) -> MasterKeyRotationStatus {
    let silent = controllers.iter().find(|holder| holder.report.is_none());
    let silent = silent.map(|holder| format!("controller {} does not answer", holder.node));
    let mut status = MasterKeyRotationStatus {
        current: own_report.held.current.clone(),
        stage: MasterKeyRotationStage::Idle,
        obstacle: obstacle.or(silent),
        controllers,
    };
    if !own_report.is_idle() || !status.reports().all(MasterKeyReport::is_idle) {
        status.stage = running_stage(&status);
    }
    status
}

/// The next change of a site's row, if one is due.
pub(super) fn next_update(
    status: &MasterKeyRotationStatus,
    site: &SiteId,
    keys: &MasterKeyFingerprints,
) -> Option<MasterKeyFingerprintsUpdate> {
    let members = status.controllers.iter().filter(|it| it.site == *site);
    let is_fresh = members
        .flat_map(|it| &it.report)
        .all(|it| it.round == keys.round);
    if status.obstacle.is_some() || !is_fresh {
        return None;
    }

    let mut candidates = status.sealing_keys();
    if keys.in_use.is_empty() {
        // A new site receives data under all keys of its partner.
        candidates.extend(status.reports().flat_map(|it| it.in_use.clone()));
    }
    candidates.retain(|key| status.reports().all(|it| it.held.contains(key)));
    let mut in_use = &keys.in_use | &candidates;
    if !status.reports().all(|it| in_use.contains(&it.held.current)) {
        return None;
    }

    let mut target = (in_use.len() > 1 && status.have_switched()).then(|| status.current.clone());
    if target.is_some() && target == keys.target && status.have_reached(ResealingStage::Done) {
        in_use = target.take().into_iter().collect();
    }
    (in_use != keys.in_use || target != keys.target).then(|| MasterKeyFingerprintsUpdate {
        round: keys.round,
        current: status.current.clone(),
        in_use,
        target,
    })
}

fn running_stage(status: &MasterKeyRotationStatus) -> MasterKeyRotationStage {
    let sealing_keys = status.sealing_keys();
    if status.obstacle.is_some() {
        MasterKeyRotationStage::Blocked
    } else if !status
        .reports()
        .all(|it| it.in_use.is_superset(&sealing_keys))
    {
        MasterKeyRotationStage::Accepting
    } else if !status.have_switched() {
        MasterKeyRotationStage::Switching
    } else if status.reports().all(MasterKeyReport::needs_only_current) {
        MasterKeyRotationStage::Removable
    } else {
        MasterKeyRotationStage::Resealing
    }
}

#[cfg(test)]
mod tests {
    use izar_admin_types::master_key::ResealingProgress;
    use izar_state::fixture::name;

    use super::*;

    /// The previous, current and next key, one letter each, or `-`.
    fn held(letters: &str) -> HeldMasterKeyIds {
        let key = |at: usize| Some(letters[at..=at].to_owned()).filter(|key| key != "-");
        HeldMasterKeyIds {
            previous: key(0),
            current: key(1).unwrap(),
            next: key(2),
        }
    }

    fn row(in_use: &str, target: Option<&str>) -> MasterKeyFingerprints {
        MasterKeyFingerprints {
            in_use: in_use.chars().map(String::from).collect(),
            target: target.map(String::from),
            retired: [("z".to_owned(), 1)].into(),
            ..MasterKeyFingerprints::default()
        }
    }

    /// One controller at each site. The one at this site is done.
    fn status(
        keys: &MasterKeyFingerprints,
        here: &str,
        there: Option<(&str, ResealingStage)>,
    ) -> MasterKeyRotationStatus {
        let report = |(letters, pass): (&str, ResealingStage)| MasterKeyReport {
            held: held(letters),
            round: 0,
            in_use: keys.in_use.clone(),
            resealing: Some(ResealingProgress {
                pass,
                ..ResealingProgress::default()
            }),
        };
        let own = report((here, ResealingStage::Done));
        let all = [("east", Some(own.clone())), ("west", there.map(report))];
        let all = all.map(|(site, report)| ControllerMasterKeyStatus {
            site: name(site),
            node: name("c1"),
            report,
        });
        rotation_status(&own, all.into(), None)
    }

    #[test]
    fn keys_in_the_wrong_order_are_refused_with_the_reason() {
        for (letters, keys, reason) in [
            ("ab-", row("", None), "no new key was accepted"),
            ("-b-", row("a", None), "not accepted by all"),
            ("ab-", row("a", None), "not accepted by all"),
            ("-a-", row("ab", None), "still need the master key b"),
            ("-b-", row("ab", Some("b")), "still need the master key a"),
            ("-ab", row("ab", Some("b")), "being moved to the key b"),
            ("abc", row("ab", Some("b")), "a third key"),
            ("az-", row("a", None), "was replaced;"),
            ("-az", row("a", None), "was replaced earlier"),
        ] {
            let error = check_configured_keys(&held(letters), &keys)
                .unwrap_err()
                .to_string();
            assert!(error.contains(reason), "{letters}: {error}");
        }
        for (letters, in_use) in [("-ab", ""), ("-ab", "a"), ("ba-", "ab"), ("za-", "a")] {
            check_configured_keys(&held(letters), &row(in_use, None)).unwrap();
        }
    }

    #[test]
    fn each_step_waits_for_every_controller_of_both_sites() {
        use MasterKeyRotationStage::{Accepting, Blocked, Idle, Removable, Switching};
        let check = |keys: &MasterKeyFingerprints,
                     here,
                     there,
                     stage,
                     next: Option<&MasterKeyFingerprints>| {
            let status = status(keys, here, there);
            let update = next_update(&status, &name("east"), keys);
            assert_eq!(status.stage, stage, "{here} {there:?}");
            assert_eq!(
                update.map(|it| (it.in_use, it.target)),
                next.cloned().map(|it| (it.in_use, it.target)),
                "{here} {there:?}"
            );
        };
        let [none, old, both, new] = ["", "a", "ab", "b"].map(|keys| row(keys, None));
        let moving = row("ab", Some("b"));
        let done = |letters| Some((letters, ResealingStage::Done));
        let resealing = MasterKeyRotationStage::Resealing;

        check(&none, "-a-", done("-b-"), Idle, None);
        check(&none, "-a-", done("-a-"), Idle, Some(&old));
        check(&old, "-ab", done("-a-"), Accepting, None);
        check(&old, "-ab", done("-ac"), Accepting, None);
        check(&old, "-ab", None, Blocked, None);
        check(&old, "-ab", done("-ab"), Accepting, Some(&both));
        check(&both, "ab-", done("-ab"), Switching, None);
        check(&both, "ab-", done("ab-"), resealing, Some(&moving));
        check(
            &moving,
            "ab-",
            Some(("ab-", ResealingStage::Checking)),
            resealing,
            None,
        );
        check(&moving, "ab-", None, Blocked, None);
        check(&moving, "ab-", done("-ab"), Switching, Some(&both));
        check(&moving, "ab-", done("ab-"), resealing, Some(&new));
        check(&new, "ab-", done("-b-"), Removable, None);
        // The other site was restored from an older backup.
        check(&new, "ab-", done("-ab"), Accepting, Some(&both));

        let later = MasterKeyFingerprints { round: 1, ..moving };
        check(&later, "ab-", done("ab-"), resealing, None);
    }
}
