//! Applies a wipe: records it, and begins to remove all that its project or tenant has at this entry.
//!
//! `erasures/wipes` explains what a wipe covers.

use std::collections::BTreeSet;

use izar_common::blob;
use izar_common::id::{ProjectId, TenantId, TurnId};
use izar_tables::SecondaryIndexKind;

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::rejection::CommandRejection;
use crate::erasures::ErasureRecord;
use crate::erasures::sweeps::WipeRoundDataKind;
use crate::erasures::wipes::WipeScope;

impl ReplicatedState {
    /// How many conversations and unanswered background requests a tenant has.
    pub(super) fn count_erasable_of_tenant(&self, tenant: &TenantId) -> usize {
        let projects = self.projects_with_data(tenant);
        let counts = projects
            .iter()
            .map(|project| self.count_erasable(tenant, project));
        counts.sum()
    }

    /// Erases all that a tenant has, or nothing if a legal hold protects any of it.
    pub(super) fn erase_tenant(
        &mut self,
        journal: &mut ApplyJournal,
        tenant: &TenantId,
    ) -> Result<(), CommandRejection> {
        if !self.config.tenants.contains_key(tenant) {
            return Err(CommandRejection::UnknownTenant(tenant.clone()));
        }
        let keys = self.config.text_keys.values();
        for key in keys.filter(|key| key.tenant == *tenant) {
            self.check_no_legal_hold(&key.project)?;
        }
        let name = ProjectId::new(tenant.as_str()).expect("both have the same rules for names");
        self.begin_wipe(journal, WipeScope::Tenant, tenant, &name);
        Ok(())
    }

    /// Like `erase_tenant`, for one project.
    pub(super) fn erase_project(
        &mut self,
        journal: &mut ApplyJournal,
        project: &ProjectId,
    ) -> Result<(), CommandRejection> {
        let Some(found) = self.config.projects.get(project) else {
            return Err(CommandRejection::UnknownProject(project.to_string()));
        };
        let tenant = found.tenant.clone();
        self.check_no_legal_hold(project)?;
        self.begin_wipe(journal, WipeScope::Project, &tenant, project);
        Ok(())
    }

    /// Makes and applies a wipe that no site has seen.
    pub(super) fn begin_wipe(
        &mut self,
        journal: &mut ApplyJournal,
        scope: WipeScope,
        tenant: &TenantId,
        project: &ProjectId,
    ) {
        let life = self.partner().and_then(|partner| partner.own_life);
        let life = life.map_or(0, |life| life.0);
        let author = format!("{tenant} {} {} {life}", self.site(), self.life_number());
        let lower_half = blob::hash(author.as_bytes()).short();
        let mut wipe = ErasureRecord {
            tenant: tenant.clone(),
            project: project.clone(),
            turn: Some(TurnId((scope as u128) << 64 | u128::from(lower_half))),
            at_ms: journal.proposed_at.ms(),
            expires_ms: u64::MAX,
        };
        if let Some(previous) = self.erasure(&wipe.erasure_id()) {
            wipe.at_ms = wipe.at_ms.max(previous.at_ms + 1);
        }
        self.apply_wipe(journal, &wipe);
    }

    /// Applies a wipe from the other site or from a list, unless this site has done so before.
    pub(crate) fn merge_wipe(&mut self, journal: &mut ApplyJournal, wipe: &ErasureRecord) {
        let known = self.erasure(&wipe.erasure_id());
        if known.is_none_or(|known| known.at_ms < wipe.at_ms) {
            self.apply_wipe(journal, wipe);
            journal.unqueue_for_partner(wipe);
        }
    }

    fn apply_wipe(&mut self, journal: &mut ApplyJournal, wipe: &ErasureRecord) {
        let tenant = &wipe.tenant;
        let projects = if wipe.wipe_scope() == Some(WipeScope::Tenant) {
            self.projects_with_data(tenant)
        } else {
            BTreeSet::from([wipe.project.clone()])
        };
        self.record_erasure(journal, wipe);
        self.begin_cache_epoch(journal, tenant);
        self.destroy_text_keys(journal, wipe);
        self.mark_interrupted_turns(journal, wipe);
        let unanswered = self.unanswered_in_wipe(wipe);

        for project in &projects {
            let backgrounds = self.unanswered_backgrounds(tenant, project).collect();
            let requests = self.erase_background_requests(journal, project, &backgrounds);
            self.drop_unclaimed_attachments(journal, tenant, project);
            let turns = self.begin_round(journal, tenant, project, WipeRoundDataKind::Contexts);
            self.audit(
                journal,
                WipeRoundDataKind::Contexts.audit_event(project, requests + turns),
            );
            if wipe.wipes_items() {
                let items = self.begin_round(journal, tenant, project, WipeRoundDataKind::Items);
                self.audit(
                    journal,
                    WipeRoundDataKind::Items.audit_event(project, items),
                );
            }
        }

        // The answers of unanswered turns would be stored after the wipe, here or at the other site.
        let expires_ms = self.new_expiry_ms(journal, tenant);
        for (project, first) in unanswered {
            let erasure = self.merged_erasure(&ErasureRecord {
                project,
                turn: Some(first),
                expires_ms,
                ..wipe.clone()
            });
            self.record_erasure(journal, &erasure);
        }
    }

    /// The background requests, and the first turns of the contexts, that can still get an answer.
    fn unanswered_in_wipe(&self, wipe: &ErasureRecord) -> BTreeSet<(ProjectId, TurnId)> {
        let running = self
            .turns()
            .filter(|turn| !turn.is_finished())
            .map(|turn| &turn.opening)
            .filter(|opening| wipe.applies_to(&opening.tenant, &opening.project))
            .filter_map(|opening| {
                Some((
                    opening.project.clone(),
                    opening.admission_terms.link?.context.0,
                ))
            });
        let backgrounds = self
            .unfinished_background_requests()
            .iter()
            .filter(|(project, turn)| {
                let request = self.background_request(project, *turn);
                request.is_some_and(|request| wipe.applies_to(&request.tenant, project))
            });
        running.chain(backgrounds.cloned()).collect()
    }

    /// A tenant's projects, and all others with data of it: data from the other site can arrive before its
    /// project, and that site can give a project's name to another tenant.
    fn projects_with_data(&self, tenant: &TenantId) -> BTreeSet<ProjectId> {
        let is_used = |project: &&ProjectId| {
            self.tenant_owns_project(tenant, project)
                || self
                    .unanswered_backgrounds(tenant, project)
                    .next()
                    .is_some()
        };
        let known = self.config.projects.keys().filter(is_used).cloned();
        let counted = [
            SecondaryIndexKind::ContextCount,
            SecondaryIndexKind::ItemCount,
        ]
        .into_iter()
        .flat_map(|index| self.bulk.entries(index.key().prefix_range()))
        .filter_map(|counter| {
            let mut fields = counter.fields();
            let project: ProjectId = fields.name();
            (fields.name::<TenantId>() == *tenant).then_some(project)
        });
        known.chain(counted).collect()
    }
}
