//! Applies an entry of the Raft log: dispatches each command to the module of its subject.
//!
//! If a command also affects a higher subject, this file makes the calls in the right order.

mod administer;
mod discarded_texts;
mod freed_names;
mod migration;

use crate::base::journal::{ApplyOutput, ApplyStep, CommandReply};
use crate::base::rejection::CommandRejection;
use crate::command::footprint::CommandFootprint;
use crate::command::{Command, CommandBatch};
use crate::turns::ControllerIncarnation;
use crate::{ReplicatedState, erasures, items};

impl ReplicatedState {
    /// Applies the batch of the entry at `index`.
    ///
    /// Panics if an index does not follow the last one: entries come in order, each once.
    pub fn apply(&mut self, index: u64, batch: &CommandBatch) -> ApplyOutput {
        self.skip_entry(index);
        let mut step = ApplyStep::new(index, batch.at, self.head.latest);

        if !self
            .cluster
            .record_batch(&mut step, &batch.origin, batch.seq, batch.floor)
        {
            step.output.is_ignored = true;
            self.record_ignored_batch(&mut step, batch);
            return step.output;
        }

        self.head.latest = step.change_time;
        step.feed_updates = self.lives().map(|_| Vec::new());
        step.output.reserve(batch.commands.len());
        for command in &batch.commands {
            let reply = match self.apply_command(&mut step, &batch.origin, command) {
                Ok(()) => CommandReply::Done,
                Err(rejection) => CommandReply::Rejected(rejection),
            };
            step.output.replies.push(reply);
        }
        self.advance_feeds(&mut step);
        if step.config_changed {
            self.head.config_index = index;
        }
        step.save(&self.head);
        for (key, value) in self.bulk.finish_log_entry(index) {
            step.push_change(key, value);
        }
        step.output
    }

    /// Skips an entry without a batch (each new leader writes one).
    pub fn skip_entry(&mut self, index: u64) {
        assert_eq!(
            index,
            self.applied_index + 1,
            "entries are applied in order"
        );
        self.applied_index = index;
    }

    fn apply_command(
        &mut self,
        step: &mut ApplyStep,
        proposer: &ControllerIncarnation,
        command: &Command,
    ) -> Result<(), CommandRejection> {
        let earlier_texts = step.output.text_changes.len();
        let result = self.dispatch(step, proposer, command);
        let CommandFootprint { setting, texts } = command.footprint();
        if let Some(texts) = texts {
            self.head.last_text = step.index;
            self.record_discarded_texts(step, texts, earlier_texts, result.as_ref().err());
        }
        result?;
        if let Some(setting) = setting {
            self.record_decision(step, setting);
        }
        Ok(())
    }

    fn dispatch(
        &mut self,
        step: &mut ApplyStep,
        proposer: &ControllerIncarnation,
        command: &Command,
    ) -> Result<(), CommandRejection> {
        match command {
            // Commands that wrap another one
            Command::Administer { call, effect } => {
                self.apply_admin_act(step, proposer, call, effect, None)
            }
            Command::Authorized {
                authority,
                now_ms,
                command,
            } => self.apply_authorized(step, proposer, authority, *now_ms, command),
            Command::IfUnchanged {
                expected: precondition,
                command,
            } => {
                if precondition
                    .iter()
                    .all(|secret| self.is_precondition_met(secret))
                {
                    self.apply_command(step, proposer, command)
                } else {
                    Err(CommandRejection::Outdated)
                }
            }

            // Base
            Command::PurgeLog { through } => {
                self.head.advance_purged((*through).min(step.index));
                Ok(())
            }
            Command::CompactLog { through } => {
                self.head.advance_compacted((*through).min(step.index));
                Ok(())
            }

            // Site date
            Command::Ageing(command) => {
                if self.apply_date_command(step, command, self.config.held_since_ms()) {
                    self.correct_share_start(step);
                    self.correct_alert_times(step);
                    self.correct_last_backup_time(step);
                }
                Ok(())
            }

            // Access
            Command::PutTenant(tenant) => self.put_tenant(step, tenant),
            Command::PutProject(project) => {
                self.free_project_name(step, project);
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
                self.meters.forget_key(step, id);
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
                let rules = self.config.external_services_mut(project)?;
                rules.store_guard(step, project.clone(), guard.clone());
                Ok(())
            }
            Command::SetProviderAccess {
                project,
                provider,
                access,
            } => {
                let rules = self.config.external_services_mut(project)?;
                rules.store_provider_access(
                    step,
                    project.clone(),
                    provider.clone(),
                    access.clone(),
                );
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
            Command::CloseTurn { turn, outcome } => {
                self.handle_turn_report(step, proposer, *turn, outcome)
            }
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
                self.record_backup(step, backup);
                Ok(())
            }
            Command::History(command) => {
                self.apply_history_command(step, command);
                Ok(())
            }
            Command::Alerts(command) => self.apply_alert_command(step, command),

            // Audit
            Command::Audit(command) => self.apply_audit_command(step, command),

            // Items
            Command::Items(items::ItemCommand::Put(part, sealed)) => {
                self.put_part(step, part, sealed)
            }
            Command::Items(items::ItemCommand::Import(part, sealed)) => {
                self.import_part(step, &erasures::AppliedWipes::default(), part, sealed)
            }
            Command::Items(items::ItemCommand::Abandon(project, item)) => {
                self.abandon_item(step, project, *item);
                Ok(())
            }
            Command::Items(items::ItemCommand::Tag(all)) => {
                all.iter().for_each(|tags| self.set_tags(step, tags));
                Ok(())
            }
            Command::Objects(command) => self.apply_object_command(step, command),

            // Conversations
            Command::AppendTurn {
                turn,
                outcome,
                sealed,
            } => self.append_turn(step, *turn, outcome, sealed),
            Command::Submit { request, sealed } => {
                self.submit_background_request(step, request, sealed)
            }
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
                self.background_requests
                    .stop(step, (project.clone(), *turn), stop);
                Ok(())
            }

            // Retention
            Command::Erase { project, turn } => self.erase(step, project, *turn),
            Command::Items(items::ItemCommand::Remove { key, project, item }) => {
                self.remove_item(step, key, project, *item)
            }
            Command::Erasures(command) => self.apply_erasure_command(step, command),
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
            Command::Sites(command) => self.apply_site_command(step, command),
            Command::SetDisplayName { of, name } => self.set_display_name(step, of, name.clone()),
            Command::AdoptTurn(opening) => self.adopt_turn(step, opening),
            Command::ResealSecrets(all) => {
                all.iter()
                    .for_each(|secret| self.reseal_secret(step, secret));
                Ok(())
            }
        }
    }
}
