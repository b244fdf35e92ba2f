//! Which keys a controller may start with, and which step comes next. Keys are named by their
//! fingerprints. Pure.

use std::collections::BTreeSet;

use anyhow::{bail, ensure};
use izar_common::id::{NodeId, SiteId};
use izar_state::master_keys::{MasterKeys, Update};
use serde::{Deserialize, Serialize};

/// The master keys in a controller's configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    pub current: String,
    pub next: Option<String>,
    pub previous: Option<String>,
}

/// What a controller says about its master keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyReport {
    pub held: Held,
    /// Counts the steps that its site has taken.
    pub round: u64,
    /// The keys that its data may be sealed with.
    pub in_use: BTreeSet<String>,
    pub resealing: Option<Resealing>,
}

/// How far a controller has moved its data to the new key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resealing {
    pub pass: Pass,
    /// Texts on this controller.
    pub total: u64,
    /// Texts that this pass has read.
    pub checked: u64,
    /// Those of them that no key opens. They are left as they are.
    pub unreadable: u64,
    /// Texts that all passes have sealed again.
    pub resealed: u64,
    /// Why it makes no progress.
    pub problem: Option<String>,
}

/// A controller reseals, waits until all others have, and then checks that nothing is left.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Pass {
    #[default]
    First,
    Waiting,
    Checking,
    Done,
}

/// A controller of either site.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Holder {
    pub site: SiteId,
    pub node: NodeId,
    /// Absent if it did not answer.
    pub report: Option<KeyReport>,
}

/// How far the replacement of the master key is, at both sites.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Replacement {
    /// The key that the answering controller seals with.
    pub current: String,
    pub stage: KeyStage,
    /// What keeps any step from being taken.
    pub obstacle: Option<String>,
    pub controllers: Vec<Holder>,
}

/// The steps of a replacement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyStage {
    /// There is only one key.
    Idle,
    /// There is an obstacle.
    Blocked,
    /// Not all controllers accept the new key yet.
    Accepting,
    /// All accept it, so each may start to use it.
    Switching,
    Resealing,
    /// Nothing needs the previous key.
    Removable,
}

impl Held {
    /// Fails if a controller with these keys could not read its data, or would write what others
    /// cannot read.
    pub fn check(&self, keys: &MasterKeys) -> anyhow::Result<()> {
        let Self {
            current,
            next,
            previous,
        } = self;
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
        if let Some(missing) = keys.in_use.iter().find(|key| !self.has(key)) {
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
                !keys.is_changing(),
                "secrets.next_master_key ({next}) would be a third key; finish the current replacement first"
            );
        }
        Ok(())
    }

    fn has(&self, key: &String) -> bool {
        self.wanted().chain(&self.previous).any(|own| own == key)
    }

    /// The keys that it seals with, now or soon.
    fn wanted(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.current).chain(&self.next)
    }
}

impl KeyReport {
    pub(super) fn is_idle(&self) -> bool {
        self.held.next.is_none() && self.held.previous.is_none() && self.in_use.len() <= 1
    }

    fn needs_only_current(&self) -> bool {
        self.in_use.iter().eq([&self.held.current])
    }
}

impl Replacement {
    pub(super) fn new(own: &KeyReport, controllers: Vec<Holder>, obstacle: Option<String>) -> Self {
        let silent = controllers.iter().find(|it| it.report.is_none());
        let silent = silent.map(|it| format!("controller {} does not answer", it.node));
        let mut status = Self {
            current: own.held.current.clone(),
            stage: KeyStage::Idle,
            obstacle: obstacle.or(silent),
            controllers,
        };
        if !own.is_idle() || !status.reports().all(KeyReport::is_idle) {
            status.stage = status.running_stage();
        }
        status
    }

    /// The next change of a site's row, if one is due.
    pub(super) fn update(&self, site: &SiteId, keys: &MasterKeys) -> Option<Update> {
        let members = self.controllers.iter().filter(|it| it.site == *site);
        let is_fresh = members
            .flat_map(|it| &it.report)
            .all(|it| it.round == keys.round);
        if self.obstacle.is_some() || !is_fresh {
            return None;
        }

        let mut candidates = self.wanted();
        if keys.in_use.is_empty() {
            // A new site receives data under all keys of its partner.
            candidates.extend(self.reports().flat_map(|it| it.in_use.clone()));
        }
        candidates.retain(|key| self.reports().all(|it| it.held.has(key)));
        let mut in_use = &keys.in_use | &candidates;
        if !self.reports().all(|it| in_use.contains(&it.held.current)) {
            return None;
        }

        let mut target = (in_use.len() > 1 && self.have_switched()).then(|| self.current.clone());
        if target.is_some() && target == keys.target && self.have_reached(Pass::Done) {
            in_use = target.take().into_iter().collect();
        }
        (in_use != keys.in_use || target != keys.target).then(|| Update {
            round: keys.round,
            current: self.current.clone(),
            in_use,
            target,
        })
    }

    /// Whether all controllers of both sites use one key, and are at least this far.
    pub(super) fn have_reached(&self, pass: Pass) -> bool {
        let has_reached = |report: &KeyReport| {
            report.needs_only_current()
                || report.resealing.as_ref().is_some_and(|it| it.pass >= pass)
        };
        self.obstacle.is_none() && self.have_switched() && self.reports().all(has_reached)
    }

    fn running_stage(&self) -> KeyStage {
        let wanted = self.wanted();
        if self.obstacle.is_some() {
            KeyStage::Blocked
        } else if !self.reports().all(|it| it.in_use.is_superset(&wanted)) {
            KeyStage::Accepting
        } else if !self.have_switched() {
            KeyStage::Switching
        } else if self.reports().all(KeyReport::needs_only_current) {
            KeyStage::Removable
        } else {
            KeyStage::Resealing
        }
    }

    fn have_switched(&self) -> bool {
        self.wanted().len() == 1
    }

    fn wanted(&self) -> BTreeSet<String> {
        self.reports()
            .flat_map(|it| it.held.wanted())
            .cloned()
            .collect()
    }

    fn reports(&self) -> impl Iterator<Item = &KeyReport> {
        self.controllers.iter().flat_map(|it| &it.report)
    }
}

#[cfg(test)]
mod tests {
    use izar_state::fixture::name;

    use super::*;

    /// The previous, current and next key, one letter each, or `-`.
    fn held(letters: &str) -> Held {
        let key = |at: usize| Some(letters[at..=at].to_owned()).filter(|key| key != "-");
        Held {
            previous: key(0),
            current: key(1).unwrap(),
            next: key(2),
        }
    }

    fn row(in_use: &str, target: Option<&str>) -> MasterKeys {
        MasterKeys {
            in_use: in_use.chars().map(String::from).collect(),
            target: target.map(String::from),
            retired: [("z".to_owned(), 1)].into(),
            ..MasterKeys::default()
        }
    }

    /// One controller at each site. The one at this site is done.
    fn status(keys: &MasterKeys, here: &str, there: Option<(&str, Pass)>) -> Replacement {
        let report = |(letters, pass): (&str, Pass)| KeyReport {
            held: held(letters),
            round: 0,
            in_use: keys.in_use.clone(),
            resealing: Some(Resealing {
                pass,
                ..Resealing::default()
            }),
        };
        let own = report((here, Pass::Done));
        let all = [("east", Some(own.clone())), ("west", there.map(report))];
        let all = all.map(|(site, report)| Holder {
            site: name(site),
            node: name("c1"),
            report,
        });
        Replacement::new(&own, all.into(), None)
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
            let error = held(letters).check(&keys).unwrap_err().to_string();
            assert!(error.contains(reason), "{letters}: {error}");
        }
        for (letters, in_use) in [("-ab", ""), ("-ab", "a"), ("ba-", "ab"), ("za-", "a")] {
            held(letters).check(&row(in_use, None)).unwrap();
        }
    }

    #[test]
    fn each_step_waits_for_every_controller_of_both_sites() {
        use KeyStage::{Accepting, Blocked, Idle, Removable, Switching};
        let check = |keys: &MasterKeys, here, there, stage, next: Option<&MasterKeys>| {
            let status = status(keys, here, there);
            let update = status.update(&name("east"), keys);
            assert_eq!(status.stage, stage, "{here} {there:?}");
            assert_eq!(
                update.map(|it| (it.in_use, it.target)),
                next.cloned().map(|it| (it.in_use, it.target)),
                "{here} {there:?}"
            );
        };
        let [none, old, both, new] = ["", "a", "ab", "b"].map(|keys| row(keys, None));
        let moving = row("ab", Some("b"));
        let done = |letters| Some((letters, Pass::Done));
        let resealing = KeyStage::Resealing;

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
            Some(("ab-", Pass::Checking)),
            resealing,
            None,
        );
        check(&moving, "ab-", None, Blocked, None);
        check(&moving, "ab-", done("-ab"), Switching, Some(&both));
        check(&moving, "ab-", done("ab-"), resealing, Some(&new));
        check(&new, "ab-", done("-b-"), Removable, None);
        // The other site was restored from an older backup.
        check(&new, "ab-", done("-ab"), Accepting, Some(&both));

        let later = MasterKeys { round: 1, ..moving };
        check(&later, "ab-", done("ab-"), resealing, None);
    }
}
