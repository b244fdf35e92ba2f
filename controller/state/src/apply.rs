//! Applies an entry of the log: hands each command to its subject.
//!
//! If a command also affects a higher subject, the calls are put in order here.

mod administer;
mod discarded;
mod freed_names;
mod migrated;

use crate::base::journal::{Applied, Reply, Step};
use crate::base::rejection::Rejection;
use crate::command::footprint::Footprint;
use crate::command::{Batch, Command};
use crate::turns::Origin;
use crate::{State, erasures, items};

impl State {
    /// Applies the batch of the entry at `index`.
    ///
    /// Panics if an index does not follow the last one: entries come in order, each once.
    pub fn apply(&mut self, index: u64, batch: &Batch) -> Applied {
        self.pass(index);
        let mut step = Step::new(index, batch.at, self.head.latest);

        if !self
            .cluster
            .admit(&mut step, &batch.origin, batch.seq, batch.floor)
        {
            step.applied.ignored = true;
            self.note_ignored(&mut step, batch);
            return step.applied;
        }

        self.head.latest = step.time;
        step.moves = self.lives().map(|_| Vec::new());
        step.applied.reserve(batch.commands.len());
        for command in &batch.commands {
            let reply = match self.run(&mut step, &batch.origin, command) {
                Ok(()) => Reply::Done,
                Err(rejection) => Reply::Rejected(rejection),
            };
            step.applied.replies.push(reply);
        }
        self.advance_feeds(&mut step);
        if step.config_changed {
            self.head.config_index = index;
        }
        step.save(&self.head);
        for (key, value) in self.bulk.finish(index) {
            step.push(key, value);
        }
        step.applied
    }

    /// Passes over an entry without a batch (each new leader writes one).
    pub fn pass(&mut self, index: u64) {
        assert_eq!(index, self.applied + 1, "entries are applied in order");
        self.applied = index;
    }

    fn run(
        &mut self,
        step: &mut Step,
        proposer: &Origin,
        command: &Command,
    ) -> Result<(), Rejection> {
        let earlier_texts = step.applied.texts.len();
        let result = self.dispatch(step, proposer, command);
        let Footprint { subject, texts } = command.footprint();
        if let Some(texts) = texts {
            self.head.last_text = step.index;
            self.note_discarded(step, texts, earlier_texts, result.as_ref().err());
        }
        result?;
        if let Some(subject) = subject {
            self.decide(step, subject);
        }
        Ok(())
    }

    fn dispatch(
        &mut self,
        step: &mut Step,
        proposer: &Origin,
        command: &Command,
    ) -> Result<(), Rejection> {
        match command {
            // Commands around another one
            Command::Administer { call, effect } => {
                self.administer(step, proposer, call, effect, None)
            }
            Command::Authorized {
                authority,
                now_ms,
                command,
            } => self.run_authorized(step, proposer, authority, *now_ms, command),
            Command::IfUnchanged { expected, command } => {
                match expected.iter().all(|one| self.is_as_expected(one)) {
                    true => self.run(step, proposer, command),
                    false => Err(Rejection::Outdated),
                }
            }

            // Base
            Command::PurgeLog { through } => {
                self.head.note_purged((*through).min(step.index));
                Ok(())
            }
            Command::CompactLog { through } => {
                self.head.note_compacted((*through).min(step.index));
                Ok(())
            }

            // Ageing
            Command::Ageing(order) => {
                if self.run_ageing_order(step, order, self.config.held_since_ms()) {
                    self.correct_share(step);
                    self.correct_alerts(step);
                    self.correct_last_backup(step);
                }
                Ok(())
            }

            // Access
            Command::PutTenant(tenant) => self.put_tenant(step, tenant),
            Command::PutProject(project) => {
                self.free_name_for(step, project);
                self.put_project(step, project)
            }
            Command::Remove(removal) => {
                self.config.store_removal(step, removal.clone(), true);
                Ok(())
            }
            Command::CreateKey(key) => self.create_key(step, key),
            Command::RevokeKey(id) => self.revoke_key(step, id),
            Command::DeleteKey(id) => {
                self.delete_key(step, id)?;
                self.meters.forget(step, id);
                Ok(())
            }
            Command::RehashKey {
                key,
                secret_hash,
                pepper,
            } => self.config.keys.rehash(step, key, *secret_hash, *pepper),
            Command::SetPolicy { key, policy } => self.set_policy(step, key, policy),
            Command::SetNote { key, note } => self.config.keys.set_note(step, key, note),
            Command::AddSecret { key, sealed } => self.add_secret(step, key, sealed),
            Command::RetireSecret(key) => self.retire_secret(step, key),
            Command::PutFilter(filter) => self.put_filter(step, filter),
            Command::RemoveFilter(project) => self.remove_filter(step, project),
            Command::SetGuard { project, guard } => {
                let controls = self.config.controls_for(project)?;
                controls.store_guard(step, project.clone(), guard.clone());
                Ok(())
            }
            Command::SetProviderAccess {
                project,
                provider,
                access,
            } => {
                let controls = self.config.controls_for(project)?;
                controls.store_access(step, project.clone(), provider.clone(), access.clone());
                Ok(())
            }
            Command::ClearCache(tenant) => self.clear_cache(step, tenant.as_ref()),
            Command::SetSafeguards(new) => {
                self.config.store_safeguards(step, new.clone());
                Ok(())
            }

            // Deployments
            Command::RegisterModel(manifest) => self.register_model(step, manifest),
            Command::RemoveModel(revision) => self.remove_model(step, *revision),
            Command::Deploy(deployment) => {
                let is_new = !self.config.deployments.contains_key(&deployment.id);
                self.deploy(step, deployment)?;
                if is_new {
                    self.reset_removed_options(step, &deployment.id);
                }
                Ok(())
            }
            Command::Redeploy { was, deployment } => self.redeploy(step, was, deployment),
            Command::Undeploy(id) => self.undeploy(step, id),
            Command::SetAlias { alias, deployment } => {
                self.set_alias(step, alias, deployment.as_ref())
            }
            Command::SetRoute { name, route } => self.set_route(step, name, route.as_ref()),
            Command::SetOptions { was, new } => self.config.set_options(step, was, new),
            Command::SetAsleep { deployment, asleep } => {
                self.config.set_asleep(step, deployment, *asleep);
                Ok(())
            }
            Command::SetRollout {
                deployment,
                rollout,
            } => {
                let rollout = rollout.as_ref().map(|tagged| &tagged.0);
                self.config.set_rollout(step, deployment, rollout);
                Ok(())
            }
            Command::Scale(change) => self.scale(step, change),
            Command::SetStanding { agent, standing } => self.set_standing(step, agent, *standing),
            Command::SetPlan { based_on, plan } => self.config.set_plan(step, *based_on, plan),
            Command::HoldGpu {
                agent,
                hold,
                fell_ms,
            } => self.hold_gpu(step, agent, hold, *fell_ms),
            Command::ReleaseGpu {
                gpu,
                reason,
                operator,
            } => self.release_gpu(step, gpu, reason, *operator),
            Command::OrderRepair {
                agent,
                action,
                gpus,
            } => self.order_repair(step, agent, *action, gpus),
            Command::EndRepair {
                id,
                outcome,
                reason,
            } => self.end_repair(step, *id, *outcome, reason),

            // Turns
            Command::CountRequest(request) => self.count_request(step, request),
            Command::OpenTurn(opening) => self.open_turn(step, opening),
            Command::CloseTurn { turn, outcome } => self.end_turn(step, proposer, *turn, outcome),
            Command::ResumeTurn { turn, key, origin } => self.resume_turn(step, *turn, key, origin),
            Command::ReleaseTokens(release) => self.release_tokens(step, release),
            Command::CloseOrphans {
                node,
                before_incarnation,
            } => self.close_orphans(step, node, *before_incarnation),

            // Cluster
            Command::SetMembers(new) => self.set_members(step, new),
            Command::Readmit { node } => {
                self.readmit(step, node);
                Ok(())
            }
            Command::ReportProgram { program, members } => {
                self.report_program(step, &proposer.node, program, members);
                Ok(())
            }
            Command::RevokeCertificates(revocation) => self.revoke_certificates(step, revocation),
            Command::UpdateMasterKeys(update) => {
                self.update_master_keys(step, update);
                Ok(())
            }
            Command::NoteBackup(backup) => {
                self.note_backup(step, backup);
                Ok(())
            }
            Command::History(order) => {
                self.change_history(step, order);
                Ok(())
            }
            Command::Alerts(order) => self.change_alerts(step, order),

            // Audit
            Command::Audit(order) => self.run_audit_order(step, order),

            // Items
            Command::Items(items::Order::Put(part, sealed)) => self.put_part(step, part, sealed),
            Command::Items(items::Order::Import(part, sealed)) => {
                self.import_part(step, &erasures::Source::default(), part, sealed)
            }
            Command::Items(items::Order::Abandon(project, item)) => {
                self.abandon_item(step, project, *item);
                Ok(())
            }
            Command::Items(items::Order::Tag(all)) => {
                all.iter().for_each(|tags| self.set_tags(step, tags));
                Ok(())
            }
            Command::Objects(order) => self.change_objects(step, order),

            // Conversations
            Command::AppendTurn {
                turn,
                outcome,
                sealed,
            } => self.append_turn(step, *turn, outcome, sealed),
            Command::Submit { request, sealed } => self.submit(step, request, sealed),
            Command::SubmitForUser {
                user,
                request,
                sealed,
            } => self.submit_for_user(step, *user, request, sealed),
            Command::StopBackground {
                project,
                turn,
                stop,
            } => {
                self.backgrounds.stop(step, (project.clone(), *turn), stop);
                Ok(())
            }

            // Retention
            Command::Erase { project, turn } => self.erase(step, project, *turn),
            Command::Items(items::Order::Remove { key, project, item }) => {
                self.remove_item(step, key, project, *item)
            }
            Command::Erasures(order) => self.run_erasure_order(step, order),
            Command::RepeatErasures(erasures) => {
                self.repeat_erasures(step, erasures);
                Ok(())
            }
            Command::ImportExchanges(all) => self.import_exchanges(step, &[], all),
            Command::Expire => {
                self.expire(step);
                Ok(())
            }

            // Sites
            Command::Sites(order) => self.run_order(step, order),
            Command::SetDisplayName { of, name } => self.set_display_name(step, of, name.clone()),
            Command::AdoptTurn(opening) => self.adopt_turn(step, opening),
            Command::ResealSecrets(all) => {
                all.iter().for_each(|one| self.reseal_secret(step, one));
                Ok(())
            }
        }
    }
}
