//! What a site remembers in order to carry on alone: the revisions that deployments ran before, and whether the site
//! is still warming up. The other site sees none of these rows.
//!
//! A site *warms up* from its installation or restore until it has once had all that clients need. Only then may a
//! lack keep clients away from it, so a later deployment never makes a healthy site unready.

use std::collections::{BTreeMap, BTreeSet};

use izar_common::id::{DeploymentId, Hash};
use izar_common::wire::{Extensible, WireMessage, level};
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::SiteLife;
use crate::base::rows::{self, ReplicatedRow};

/// How far a life of this site has warmed up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteWarmUp {
    pub life: SiteLife,
    /// The names of the lacks that can still keep clients away. `None` means any, and an empty set ends the warm-up.
    pub awaited: Option<BTreeSet<String>>,
}

#[derive(Debug, Default)]
pub(crate) struct SurvivalState {
    warm_up: Option<SiteWarmUp>,
    previous_revisions: BTreeMap<DeploymentId, Vec<Hash>>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum SurvivalRow {
    WarmUp(Extensible<SiteWarmUp>),
    PreviousRevisions(DeploymentId, Vec<Hash>),
}

impl SiteWarmUp {
    /// Whether the lack with this name can keep clients away.
    pub fn awaits(&self, lack: &str) -> bool {
        let awaited = self.awaited.as_ref();
        awaited.is_none_or(|awaited| awaited.contains(lack))
    }
}

impl ReplicatedState {
    /// The warm-up of this site's current life, unless it has ended.
    pub fn warm_up(&self) -> Option<&SiteWarmUp> {
        let warm_up = self.sites.survival.warm_up.as_ref()?;
        let has_ended = warm_up.awaited.as_ref().is_some_and(BTreeSet::is_empty);
        (!has_ended && self.partner()?.own_life == Some(warm_up.life)).then_some(warm_up)
    }

    /// Whether the warm-up may keep clients away, as long as no operator accepts more.
    pub fn is_warming_up(&self) -> bool {
        self.warm_up().is_some_and(|warm_up| {
            let awaited = warm_up.awaited.as_ref();
            awaited.is_none_or(|awaited| !awaited.iter().all(|lack| self.is_lack_accepted(lack)))
        })
    }

    /// The revisions of the model and the draft model that a deployment had before its current ones.
    pub fn previous_revisions(&self, deployment: &DeploymentId) -> &[Hash] {
        let previous = self.sites.survival.previous_revisions.get(deployment);
        previous.map_or(&[], Vec::as_slice)
    }

    /// Begins the warm-up, once in each life. A new site can catch up before its feature level rises, so it is also
    /// recognized by never having placed a worker.
    pub(super) fn begin_warm_up(&mut self, journal: &mut ApplyJournal, was_catching_up: bool) {
        let Some(life) = self.partner().and_then(|partner| partner.own_life) else {
            return;
        };
        let known = self.sites.survival.warm_up.as_ref();
        if self.level() >= level::FEATURE_LEVEL_5
            && (was_catching_up || self.config.plan.version == 0)
            && known.is_none_or(|known| known.life != life)
        {
            let awaited = None;
            self.store_warm_up(journal, SiteWarmUp { life, awaited });
        }
    }

    /// Narrows what the warm-up waits for. It never widens, so a late or repeated command does no harm.
    pub(super) fn await_lacks(
        &mut self,
        journal: &mut ApplyJournal,
        life: SiteLife,
        lacks: &BTreeSet<String>,
    ) {
        if let Some(warm_up) = self.warm_up().filter(|warm_up| warm_up.life == life) {
            let remaining = lacks.iter().filter(|lack| warm_up.awaits(lack));
            let awaited = Some(remaining.cloned().collect());
            self.store_warm_up(journal, SiteWarmUp { life, awaited });
        }
    }

    /// Follows a change of a deployment at either site. A deployment that does not exist has no revisions.
    pub(super) fn note_revision_change(
        &mut self,
        journal: &mut ApplyJournal,
        deployment: &DeploymentId,
        mut before: Vec<Hash>,
        after: &[Hash],
    ) {
        if self.level() < level::FEATURE_LEVEL_5 {
            return;
        }
        before.retain(|revision| !after.contains(revision));
        let known = &mut self.sites.survival.previous_revisions;
        if after.is_empty() {
            if let Some(old) = known.remove(deployment) {
                journal.delete(&SurvivalRow::PreviousRevisions(deployment.clone(), old));
            }
        } else if !before.is_empty() {
            known.insert(deployment.clone(), before.clone());
            journal.save(&SurvivalRow::PreviousRevisions(deployment.clone(), before));
        }
    }

    fn store_warm_up(&mut self, journal: &mut ApplyJournal, warm_up: SiteWarmUp) {
        journal.save(&SurvivalRow::WarmUp(Extensible(warm_up.clone())));
        self.sites.survival.warm_up = Some(warm_up);
    }
}

impl WireMessage for SurvivalRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 62;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for SurvivalRow {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        match self {
            Self::WarmUp(_) => "",
            Self::PreviousRevisions(deployment, _) => deployment.as_str(),
        }
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        let survival = &state.sites.survival;
        if let Some(warm_up) = &survival.warm_up {
            visit(&Self::WarmUp(Extensible(warm_up.clone())));
        }
        for (deployment, revisions) in survival.previous_revisions.clone() {
            visit(&Self::PreviousRevisions(deployment, revisions));
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        let survival = &mut state.sites.survival;
        match self {
            Self::WarmUp(Extensible(warm_up)) => survival.warm_up = Some(warm_up),
            Self::PreviousRevisions(deployment, revisions) => {
                survival.previous_revisions.insert(deployment, revisions);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::level::ProgramVersion;
    use crate::command::Command;
    use crate::fixture::{self, apply, name};
    use crate::sites::PartnerSiteCommand;

    fn new_site() -> ReplicatedState {
        let mut state = ReplicatedState::new(name("a"));
        let report = Command::ReportProgram {
            program: ProgramVersion::current(),
            members: vec![name("c1")],
        };
        apply(&mut state, vec![report]);
        pair(&mut state, 1);
        state
    }

    fn pair(state: &mut ReplicatedState, life: u64) {
        let (partner, life) = (name("b"), SiteLife(life));
        order(state, PartnerSiteCommand::Pair { partner, life });
    }

    fn order(state: &mut ReplicatedState, command: PartnerSiteCommand) {
        apply(state, vec![Command::Sites(command)]);
    }

    fn await_lacks(state: &mut ReplicatedState, life: u64, lacks: &[&str]) {
        let life = SiteLife(life);
        let lacks = lacks.iter().map(|lack| (*lack).to_owned()).collect();
        order(state, PartnerSiteCommand::AwaitLacks { life, lacks });
    }

    #[test]
    fn a_warm_up_follows_acceptances_never_widens_and_begins_once_in_a_life() {
        let mut state = new_site();
        await_lacks(&mut state, 9, &[]);
        await_lacks(&mut state, 1, &["a/kms/x"]);
        for accepted in [true, false] {
            let lack = "a/kms/x".to_owned();
            order(
                &mut state,
                PartnerSiteCommand::AcceptLack { lack, accepted },
            );
            assert_eq!(state.is_warming_up(), !accepted);
        }
        await_lacks(&mut state, 1, &["a/capacity/new"]);
        pair(&mut state, 1);
        assert_eq!(state.warm_up(), None);

        state.end_life();
        pair(&mut state, 2);
        assert!(state.is_warming_up());
    }

    #[test]
    fn a_deployment_remembers_its_previous_revision_until_it_is_removed() {
        let mut state = new_site();
        let mut other = fixture::manifest();
        other.name = "other".into();
        let first = fixture::deployment(1);
        let mut second = first.clone();
        second.revision = other.revision();
        let mut scaled = second.clone();
        scaled.replicas = 2;
        let models = [fixture::manifest(), other].map(Command::RegisterModel);
        let changes = [first.clone(), second, scaled].map(Command::Deploy);
        apply(&mut state, models.into_iter().chain(changes).collect());
        assert_eq!(state.previous_revisions(&first.id), [first.revision]);

        apply(&mut state, vec![Command::Undeploy(first.id.clone())]);
        assert!(state.previous_revisions(&first.id).is_empty());
    }
}
