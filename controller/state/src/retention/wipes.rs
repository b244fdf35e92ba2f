//! Applies a wipe: records it, and begins to remove all that its project or tenant has at this entry.
//!
//! `erasures/wipes` explains what a wipe covers.

use std::collections::BTreeSet;

use izar_common::blob;
use izar_common::id::{ProjectId, TenantId, TurnId};

use crate::State;
use crate::base::journal::Step;
use crate::base::rejection::Rejection;
use crate::bulk::Index;
use crate::erasures::Erasure;
use crate::erasures::sweeps::Target;
use crate::erasures::wipes::Extent;

impl State {
    /// How many conversations and unanswered background requests a tenant has.
    pub(super) fn erasable_of_tenant(&self, tenant: &TenantId) -> usize {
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

    /// The same for one project.
    pub(super) fn erase_project(
        &mut self,
        step: &mut Step,
        project: &ProjectId,
    ) -> Result<(), Rejection> {
        let Some(found) = self.config.projects.get(project) else {
            return Err(Rejection::UnknownProject(project.to_string()));
        };
        let tenant = found.tenant.clone();
        self.check_unheld(project)?;
        self.begin_wipe(step, Extent::Project, &tenant, project);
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
    pub(crate) fn merge_wipe(&mut self, step: &mut Step, wipe: &Erasure) {
        let known = self.erasure(&wipe.name());
        if known.is_none_or(|known| known.at_ms < wipe.at_ms) {
            self.apply_wipe(step, wipe);
            step.unsend(wipe);
        }
    }

    fn apply_wipe(&mut self, step: &mut Step, wipe: &Erasure) {
        let tenant = &wipe.tenant;
        let projects = match wipe.extent() == Some(Extent::Tenant) {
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
            if wipe.wipes_items() {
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
