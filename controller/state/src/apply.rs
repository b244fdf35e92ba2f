//! Applies an entry of the Raft log: dispatches each command to the module of its subject.
//!
//! If a command also affects a higher subject, this file makes the calls in the right order.

mod administer;
mod discarded_texts;
mod freed_names;
mod migration;

use crate::base::journal::{ApplyJournal, ApplyOutput, CommandReply};
use crate::base::rejection::CommandRejection;
use crate::command::footprint::CommandSideEffects;
use crate::command::{Command, CommandBatch};
use crate::turns::ControllerIncarnation;
use crate::{ReplicatedState, erasures, items};

impl ReplicatedState {
    /// Applies the batch of the entry at `index`.
    ///
    /// Panics if an index does not follow the last one: entries come in order, each once.
    pub fn apply(&mut self, index: u64, batch: &CommandBatch) -> ApplyOutput {
        self.advance_applied_index(index);
        let mut journal = ApplyJournal::new(index, batch.proposed_at, self.head.latest_change_time);

        if !self.cluster.record_batch(
            &mut journal,
            &batch.origin,
            batch.seq,
            batch.oldest_in_flight_seq,
        ) {
            journal.output.is_ignored = true;
            self.record_ignored_batch(&mut journal, batch);
            return journal.output;
        }

        self.head.latest_change_time = journal.change_time;
        journal.feed_updates = self.lives().map(|_| Vec::new());
        journal.output.reserve(batch.commands.len());
        for command in &batch.commands {
            let reply = match self.apply_command(&mut journal, &batch.origin, command) {
                Ok(()) => CommandReply::Done,
                Err(rejection) => CommandReply::Rejected(rejection),
            };
            journal.output.replies.push(reply);
        }
        self.advance_partner_feeds(&mut journal);
        self.shrink_retired_feeds(&mut journal);
        if journal.config_changed {
            self.head.config_index = index;
        }
        journal.save(&self.head);
        for (key, value) in self.bulk.finish_log_entry(index) {
            journal.push_change(key, value);
        }
        journal.output
    }

    /// Counts the entry at `index` as applied. That is all for an entry without a batch (each new leader writes one).
    pub fn advance_applied_index(&mut self, index: u64) {
        assert_eq!(
            index,
            self.applied_index + 1,
            "entries are applied in order"
        );
        self.applied_index = index;
    }

    fn apply_command(
        &mut self,
        journal: &mut ApplyJournal,
        proposer: &ControllerIncarnation,
        command: &Command,
    ) -> Result<(), CommandRejection> {
        let earlier_texts = journal.output.text_changes.len();
        let result = self.dispatch(journal, proposer, command);
        let CommandSideEffects { setting, texts } = command.footprint();
        if let Some(texts) = texts {
            self.head.last_text_index = journal.index;
            self.record_discarded_texts(journal, texts, earlier_texts, result.as_ref().err());
        }
        result?;
        if let Some(setting) = setting {
            self.record_setting_change(journal, setting);
        }
        Ok(())
    }

    fn dispatch(
        &mut self,
        journal: &mut ApplyJournal,
        proposer: &ControllerIncarnation,
        command: &Command,
    ) -> Result<(), CommandRejection> {
        match command {
            // Commands that wrap another one
            Command::Administer { call, effect } => {
                self.apply_admin_act(journal, proposer, call, effect, None)
            }
            Command::Authorized {
                authority,
                now_ms,
                command,
            } => self.apply_authorized(journal, proposer, authority, *now_ms, command),
            Command::IfUnchanged {
                expected: preconditions,
                command,
            } => {
                if preconditions
                    .iter()
                    .all(|precondition| self.is_precondition_met(precondition))
                {
                    self.apply_command(journal, proposer, command)
                } else {
                    Err(CommandRejection::Outdated)
                }
            }

            // Base
            Command::PurgeLog { through } => {
                self.head.advance_purged((*through).min(journal.index));
                Ok(())
            }
            Command::CompactLog { through } => {
                self.head.advance_compacted((*through).min(journal.index));
                Ok(())
            }

            // Site date
            Command::Ageing(command) => {
                if self.apply_date_command(journal, command, self.config.held_since_ms()) {
                    self.correct_share_start(journal);
                    self.correct_alert_times(journal);
                    self.correct_last_backup_time(journal);
                }
                Ok(())
            }

            // Access
            Command::PutTenant(tenant) => self.put_tenant(journal, tenant),
            Command::PutProject(project) => {
                self.free_project_name(journal, project);
                self.put_project(journal, project)
            }
            Command::Remove(removal) => {
                self.config.store_removal(journal, removal.clone(), true);
                Ok(())
            }
            Command::CreateKey(key) => self.create_key(journal, key),
            Command::RevokeKey(id) => self.revoke_key(journal, id),
            Command::DeleteKey(id) => {
                self.delete_key(journal, id)?;
                self.meters.forget_key(journal, id);
                Ok(())
            }
            Command::RehashKey {
                key,
                secret_hash,
                pepper,
            } => self.config.keys.rehash(journal, key, *secret_hash, *pepper),
            Command::SetMonthlyBudget { account, tokens } => {
                self.set_monthly_budget(journal, account, *tokens)
            }
            Command::SetPolicy { key, policy } => self.set_policy(journal, key, policy),
            Command::SetNote { key, note } => self.config.keys.set_note(journal, key, note),
            Command::AddSecret { key, sealed } => self.add_secret(journal, key, sealed),
            Command::RetireSecret(key) => self.retire_secret(journal, key),
            Command::PutFilter(filter) => self.put_filter(journal, filter),
            Command::RemoveFilter(project) => self.remove_filter(journal, project),
            Command::SetGuard { project, guard } => {
                let rules = self.config.external_services_mut(project)?;
                rules.store_guard(journal, project.clone(), guard.clone());
                Ok(())
            }
            Command::SetProviderAccess {
                project,
                provider,
                access,
            } => {
                let rules = self.config.external_services_mut(project)?;
                rules.store_provider_access(
                    journal,
                    project.clone(),
                    provider.clone(),
                    access.clone(),
                );
                Ok(())
            }
            Command::ClearCache(tenant) => self.clear_cache(journal, tenant.as_ref()),
            Command::SetSafeguards(new) => {
                self.config.store_safeguards(journal, new.clone());
                Ok(())
            }

            // Deployments
            Command::RegisterModel(manifest) => self.register_model(journal, manifest),
            Command::RemoveModel(revision) => self.remove_model(journal, *revision),
            Command::Deploy(deployment) => {
                let is_new = !self.config.deployments.contains_key(&deployment.id);
                self.deploy(journal, deployment)?;
                if is_new {
                    self.reset_removed_options(journal, &deployment.id);
                }
                Ok(())
            }
            Command::Redeploy { was, deployment } => self.redeploy(journal, was, deployment),
            Command::Undeploy(id) => self.undeploy(journal, id),
            Command::SetAlias { alias, deployment } => {
                self.set_alias(journal, alias, deployment.as_ref())
            }
            Command::SetRoute { name, route } => self.set_route(journal, name, route.as_ref()),
            Command::SetOptions { was, new } => self.config.set_options(journal, was, new),
            Command::SetAsleep { deployment, asleep } => {
                self.config.set_asleep(journal, deployment, *asleep);
                Ok(())
            }
            Command::SetRollout {
                deployment,
                rollout,
            } => {
                let rollout = rollout.as_ref().map(|extensible| &extensible.0);
                self.config.set_rollout(journal, deployment, rollout);
                Ok(())
            }
            Command::Scale(change) => self.scale(journal, change),
            Command::SetStanding {
                agent,
                standing: cordon_state,
            } => self.set_cordon_state(journal, agent, *cordon_state),
            Command::SetPlan { based_on, plan } => self.config.set_plan(journal, *based_on, plan),
            Command::HoldGpu {
                agent,
                hold,
                fell_ms,
            } => self.hold_gpu(journal, agent, hold, *fell_ms),
            Command::ReleaseGpu {
                gpu,
                reason,
                operator,
            } => self.release_gpu(journal, gpu, reason, *operator),
            Command::OrderRepair {
                agent,
                action,
                gpus,
            } => self.order_repair(journal, agent, *action, gpus),
            Command::EndRepair {
                id,
                outcome,
                reason,
            } => self.end_repair(journal, *id, *outcome, reason),

            // Turns
            Command::CountRequest(request) => self.count_request(journal, request),
            Command::OpenTurn(opening) => self.open_turn(journal, opening),
            Command::CloseTurn { turn, outcome } => {
                self.handle_turn_report(journal, proposer, *turn, outcome)
            }
            Command::ResumeTurn { turn, key, origin } => {
                self.resume_turn(journal, *turn, key, origin)
            }
            Command::ReleaseTokens(release) => self.release_tokens(journal, release),
            Command::CloseOrphans {
                node,
                before_incarnation,
            } => self.close_orphans(journal, node, *before_incarnation),

            // Cluster
            Command::SetMembers(new) => self.set_members(journal, new),
            Command::Readmit { node } => {
                self.readmit(journal, node);
                Ok(())
            }
            Command::ReportProgram { program, members } => {
                self.report_program(journal, &proposer.node, program, members);
                Ok(())
            }
            Command::RevokeCertificates(revocation) => {
                self.revoke_certificates(journal, revocation)
            }
            Command::UpdateMasterKeys(update) => {
                self.update_master_keys(journal, update);
                Ok(())
            }
            Command::NoteBackup(backup) => {
                self.record_backup(journal, backup);
                Ok(())
            }
            Command::History(command) => {
                self.apply_history_command(journal, command);
                Ok(())
            }
            Command::Alerts(command) => self.apply_alert_command(journal, command),

            // Audit
            Command::Audit(command) => self.apply_audit_command(journal, command),

            // Items
            Command::Items(items::ItemCommand::Put(part, sealed)) => {
                self.put_part(journal, part, sealed)
            }
            Command::Items(items::ItemCommand::Import(part, sealed)) => self.import_part(
                journal,
                &erasures::WipesAppliedByCopySource::default(),
                part,
                sealed,
            ),
            Command::Items(items::ItemCommand::Abandon(project, item)) => {
                self.abandon_item(journal, project, *item);
                Ok(())
            }
            Command::Items(items::ItemCommand::Tag(all)) => {
                all.iter().for_each(|tags| self.set_tags(journal, tags));
                Ok(())
            }
            Command::Objects(command) => self.apply_object_command(journal, command),

            // Conversations
            Command::AppendTurn {
                turn,
                outcome,
                sealed,
            } => self.append_turn(journal, *turn, outcome, sealed),
            Command::Submit { request, sealed } => {
                self.submit_background_request(journal, request, sealed)
            }
            Command::SubmitForUser {
                user,
                request,
                sealed,
            } => self.submit_for_user(journal, *user, request, sealed),
            Command::StopBackground {
                project,
                turn,
                stop,
            } => {
                self.background_requests
                    .stop(journal, (project.clone(), *turn), stop);
                Ok(())
            }

            // Retention
            Command::Erase { project, turn } => self.erase(journal, project, *turn),
            Command::Items(items::ItemCommand::Remove { key, project, item }) => {
                self.remove_item(journal, key, project, *item)
            }
            Command::Erasures(command) => self.apply_erasure_command(journal, command),
            Command::RepeatErasures(erasures) => {
                self.repeat_erasures(journal, erasures);
                Ok(())
            }
            Command::ImportExchanges(exchanges) => self.import_exchanges(journal, &[], exchanges),
            Command::Expire => {
                self.expire(journal);
                Ok(())
            }

            // Sites
            Command::Sites(command) => self.apply_site_command(journal, command),
            Command::SetDisplayName { of, name } => {
                self.set_display_name(journal, of, name.clone())
            }
            Command::SharePrefixCache { tenant, is_shared } => {
                self.share_prefix_cache(journal, tenant, *is_shared)
            }
            Command::RepeatProhibitions(batch) => {
                self.repeat_prohibitions(journal, &proposer.node, batch);
                Ok(())
            }
            Command::AdoptTurn(opening) => self.adopt_turn(journal, opening),
            Command::ResealSecrets(secrets) => {
                secrets
                    .iter()
                    .for_each(|secret| self.reseal_secret(journal, secret));
                Ok(())
            }
        }
    }
}
