//! Wipes: erasures of all of a project's conversations, or of all that a tenant has, from feature level 3 on.
//!
//! No clock decides what a wipe covers. A site that applies one erases all that it holds at that entry, and
//! nothing that it stores later. So whatever a site shows is newer than every wipe that it knows. Copies of
//! data travel with those wipes, and a site refuses a copy that lacks one of its own (`copies`).
//!
//! The record of a wipe is an [`Erasure`] with a reserved id, so feeds, digests and the lists next to backups
//! treat it like any other. Each life of a site has its own id. Its `at_ms` serves as a version: it grows with
//! each wipe, and is never compared with the time of any stored data.

use std::collections::BTreeSet;

use izar_common::blob;
use izar_common::id::{ProjectId, TenantId, TurnId};
use izar_common::wire::level;

use super::rounds::Target;
use super::{ALL_ITEMS, Erasure};
use crate::ageing::TOLERANCE_MS;
use crate::bulk::{Index, Key};
use crate::rejection::Rejection;
use crate::turns::Opening;
use crate::{State, Step};

/// What a wipe erases. The value is the upper half of its id, which no clock reaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u64)]
pub(super) enum Extent {
    /// A project's conversations, background requests and audited texts.
    Conversations = 0xffff_ffff_ffff_0001,
    /// These and the items, in all of a tenant's projects. The record has the tenant's name as its project.
    Tenant = 0xffff_ffff_ffff_0002,
}

impl Erasure {
    /// Whether it erases one turn or item, and not a whole project or tenant.
    pub fn names_one_id(&self) -> bool {
        self.turn.is_some_and(|id| id != ALL_ITEMS) && !self.is_wipe()
    }

    /// The feature level that knows its meaning.
    pub fn level(&self) -> u16 {
        match self.is_wipe() {
            true => level::THIRD,
            false => level::FIRST,
        }
    }

    pub(crate) fn is_wipe(&self) -> bool {
        self.extent().is_some()
    }

    pub(super) fn extent(&self) -> Option<Extent> {
        let upper_half = (self.turn?.0 >> 64) as u64;
        [Extent::Conversations, Extent::Tenant]
            .into_iter()
            .find(|extent| *extent as u64 == upper_half)
    }

    /// Whether this erasure of a whole project or tenant is about a project's conversations.
    pub(crate) fn reaches(&self, tenant: &TenantId, project: &ProjectId) -> bool {
        self.tenant == *tenant
            && (self.project == *project || self.extent() == Some(Extent::Tenant))
    }
}

impl State {
    /// The wipes of a project and of its tenant that this site has applied.
    pub fn wipes(&self, tenant: &TenantId, project: &ProjectId) -> Vec<Erasure> {
        let recorded = |name: &str, extent: Extent| {
            let ids = Key::row::<Erasure>().name(name).number(extent as u64);
            self.bulk.rows::<Erasure>(ids.all())
        };
        recorded(tenant.as_str(), Extent::Tenant)
            .chain(recorded(project.as_str(), Extent::Conversations))
            .filter(|wipe| wipe.tenant == *tenant)
            .collect()
    }

    /// How many conversations and unanswered background requests a tenant has.
    pub(crate) fn erasable_of_tenant(&self, tenant: &TenantId) -> usize {
        let projects = self.projects_with_data(tenant);
        let counts = projects.iter().map(|it| self.erasable(tenant, it));
        counts.sum()
    }

    /// Erases all that a tenant has, or nothing if a legal hold protects any of it.
    pub(super) fn erase_tenant(
        &mut self,
        step: &mut Step,
        tenant: &TenantId,
    ) -> Result<(), Rejection> {
        if !self.config.tenants.contains_key(tenant) {
            return Err(Rejection::UnknownTenant(tenant.clone()));
        }
        let keys = self.config.text_keys.values();
        for key in keys.filter(|key| key.tenant == *tenant) {
            self.check_unheld(&key.project)?;
        }
        let name = ProjectId::new(tenant.as_str()).expect("both have the same rules for names");
        self.begin_wipe(step, Extent::Tenant, tenant, &name);
        Ok(())
    }

    /// Makes and applies a wipe that no site has seen.
    pub(super) fn begin_wipe(
        &mut self,
        step: &mut Step,
        extent: Extent,
        tenant: &TenantId,
        project: &ProjectId,
    ) {
        let life = self.partner().and_then(|partner| partner.own_life);
        let life = life.map_or(0, |life| life.0);
        let author = format!("{tenant} {} {} {life}", self.site(), self.incarnation());
        let lower_half = blob::hash(author.as_bytes()).short();
        let mut wipe = Erasure {
            tenant: tenant.clone(),
            project: project.clone(),
            turn: Some(TurnId((extent as u128) << 64 | u128::from(lower_half))),
            at_ms: step.at.ms(),
            expires_ms: u64::MAX,
        };
        if let Some(previous) = self.erasure(&wipe.name()) {
            wipe.at_ms = wipe.at_ms.max(previous.at_ms + 1);
        }
        self.apply_wipe(step, &wipe);
    }

    /// Applies a wipe from the other site or from a list, unless this site has done so before.
    pub(super) fn merge_wipe(&mut self, step: &mut Step, wipe: &Erasure) {
        let known = self.erasure(&wipe.name());
        if known.is_none_or(|known| known.at_ms < wipe.at_ms) {
            self.apply_wipe(step, wipe);
            step.unsend(wipe);
        }
    }

    /// Whether the partner may have begun a turn before it applied one of this site's wipes.
    pub(crate) fn may_precede_wipe(&self, opening: &Opening, now_ms: u64) -> bool {
        // Without its record, only its id says when it began. A wrong guess costs a stream, not data.
        // The time of a wipe in the future says nothing.
        let is_unrecorded = self.turn(&opening.turn).is_none();
        let since_it_began = opening.turn.ms() + 1..now_ms + TOLERANCE_MS;
        let wipes = self.wipes(&opening.tenant, &opening.project);
        self.is_interrupted(&opening.project, opening.turn)
            || wipes.iter().any(|wipe| {
                self.is_unacknowledged(&wipe.into())
                    || (is_unrecorded && since_it_began.contains(&wipe.at_ms))
            })
    }

    fn apply_wipe(&mut self, step: &mut Step, wipe: &Erasure) {
        let tenant = &wipe.tenant;
        let has_items = wipe.extent() == Some(Extent::Tenant);
        let projects = match has_items {
            true => self.projects_with_data(tenant),
            false => BTreeSet::from([wipe.project.clone()]),
        };
        self.record_erasure(step, wipe);
        self.begin_cache_epoch(step, tenant);
        self.destroy_text_keys(step, wipe);
        self.interrupt_turns(step, wipe);
        let unanswered = self.unanswered(wipe);

        for project in &projects {
            let waiting = self.waiting(tenant, project).collect();
            let requests = self.erase_backgrounds(step, project, &waiting);
            self.drop_unclaimed_attachments(step, tenant, project);
            let turns = self.begin_round(step, tenant, project, Target::Contexts);
            self.audit(step, Target::Contexts.event(project, requests + turns));
            if has_items {
                let items = self.begin_round(step, tenant, project, Target::Items);
                self.audit(step, Target::Items.event(project, items));
            }
        }

        // Their answers would be stored after the wipe, here or at the other site.
        let expires_ms = self.expiry_ms(step, tenant);
        for (project, first) in unanswered {
            let erasure = self.merged_erasure(&Erasure {
                project,
                turn: Some(first),
                expires_ms,
                ..wipe.clone()
            });
            self.record_erasure(step, &erasure);
        }
    }

    /// The background requests, and the first turns of the contexts, that can still get an answer.
    fn unanswered(&self, wipe: &Erasure) -> BTreeSet<(ProjectId, TurnId)> {
        let running = self
            .turns()
            .filter(|turn| !turn.is_finished())
            .map(|turn| &turn.opening)
            .filter(|opening| wipe.reaches(&opening.tenant, &opening.project))
            .filter_map(|opening| Some((opening.project.clone(), opening.terms.link?.context.0)));
        let waiting = self
            .unfinished_backgrounds()
            .iter()
            .filter(|(project, turn)| {
                let request = self.background(project, *turn);
                request.is_some_and(|request| wipe.reaches(&request.tenant, project))
            });
        running.chain(waiting.cloned()).collect()
    }

    /// A tenant's projects, and all others with data of it: data from the other site can arrive before its
    /// project, and that site can give a project's name to another tenant.
    fn projects_with_data(&self, tenant: &TenantId) -> BTreeSet<ProjectId> {
        let is_used = |project: &&ProjectId| {
            self.owns(tenant, project) || self.waiting(tenant, project).next().is_some()
        };
        let known = self.config.projects.keys().filter(is_used).cloned();
        let counted = [Index::Contexts, Index::Items]
            .into_iter()
            .flat_map(|index| self.bulk.entries(index.key().all()))
            .filter_map(|counter| {
                let mut fields = counter.fields();
                let project: ProjectId = fields.name();
                (fields.name::<TenantId>() == *tenant).then_some(project)
            });
        known.chain(counted).collect()
    }
}
