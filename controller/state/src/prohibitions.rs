//! What a restore must not undo, besides erasures: revoked keys and certificates, retired secrets, legal holds, denied
//! providers and withdrawn documents.
//!
//! They are listed next to every backup, and a restored site repeats them before it serves. Each is merged with its
//! original version, like a row from the other site. So neither the order of lists nor a repetition matters, and a
//! controller that proposes its list late does not undo what an operator has allowed since.

use std::collections::BTreeMap;

use izar_common::id::NodeId;
use izar_common::tls::Revocation;
use izar_common::wire::peer::raw_bytes;
use izar_common::wire::{self, WireMessage};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::audit::acts::{AdminCallActorAndRequest, AdminCallAuditRecord};
use crate::base::journal::ApplyJournal;
use crate::base::names::SettingId;
use crate::base::text::SealedTextId;
use crate::items::{ItemKind, ItemKindDiscriminant, ProjectItem, ProjectItemPart};
use crate::sites::decisions::VersionedSetting;
use crate::{AuditEvent, ReplicatedState};

/// The most prohibitions in a batch. The largest, a key with a long policy, has about 8 KiB.
pub const MAX_PROHIBITIONS_PER_BATCH: usize = 200;

/// Something that an operator or a client has forbidden.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Prohibition {
    /// A key that was revoked or lost a secret, a legal hold, or a denied provider.
    Setting(Box<VersionedSetting>),
    Certificates(Revocation),
    /// The marker of a withdrawn document. Its sealed label is empty if the listing controller could not read it.
    Withdrawal(Box<ProjectItemPart>, #[serde(with = "raw_bytes")] Vec<u8>),
}

/// One record of the list next to a backup, and one command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProhibitionBatch(pub Vec<Prohibition>);

impl WireMessage for ProhibitionBatch {
    const MESSAGE_TYPE: u16 = 93;
    const MAX_PAYLOAD_BYTES: usize = 8 << 20;
}

impl ProhibitionBatch {
    /// See `Command::estimated_bytes`.
    pub(crate) fn estimated_bytes(&self) -> usize {
        wire::to_bytes(self).len()
    }

    pub(crate) fn text_count(&self) -> usize {
        let has_text = |one: &&Prohibition| matches!(one, Prohibition::Withdrawal(..));
        self.0.iter().filter(has_text).count()
    }
}

impl ReplicatedState {
    /// A [`ReplicatedState::detached_copy`] that also knows all prohibitions.
    pub fn detached_copy_with_prohibitions(&self) -> Self {
        let mut copy = self.detached_copy();
        copy.config.revoked = self.config.revoked.clone();
        self.copy_prohibiting_decisions(&mut copy);
        copy
    }

    /// The prohibitions that are in force. It reads from disk, so call it on a
    /// [`ReplicatedState::detached_copy_with_prohibitions`].
    pub fn prohibitions<'a>(
        &'a self,
        read_text: impl Fn(SealedTextId) -> Option<Vec<u8>> + 'a,
    ) -> impl Iterator<Item = Prohibition> + 'a {
        let certificates = self.config.revoked.iter().map(Prohibition::Certificates);
        let settings = self.prohibiting_decisions().cloned();
        let projects = self.config.projects.keys();
        let withdrawals = projects
            .flat_map(|project| self.items(project, ItemKindDiscriminant::Store, ..))
            .flat_map(|knowledge_base| self.withdrawal_markers(&knowledge_base))
            .map(move |part| {
                let label = read_text(part.text_id()).unwrap_or_default();
                Prohibition::Withdrawal(part.into(), label)
            });
        certificates
            .chain(settings.map(|decision| Prohibition::Setting(decision.into())))
            .chain(withdrawals)
    }

    pub(crate) fn repeat_prohibitions(
        &mut self,
        journal: &mut ApplyJournal,
        proposer: &NodeId,
        batch: &ProhibitionBatch,
    ) {
        for prohibition in &batch.0 {
            match prohibition {
                Prohibition::Setting(decision) => self.repeat_setting(journal, proposer, decision),
                // Its time was limited to the clock when it was first stored.
                Prohibition::Certificates(revocation) => {
                    self.add_revocations(journal, std::slice::from_ref(revocation), i64::MAX)
                }
                Prohibition::Withdrawal(part, label) => {
                    if self.part(&part.item.project, part.item.id, 0).is_none() {
                        // It is refused if the document is erased, or newer than the backup.
                        let _ = self.put_part(journal, part, label);
                    }
                }
            }
        }
    }

    /// The newest marker of each file of a knowledge base, if it withdraws the file.
    fn withdrawal_markers(&self, knowledge_base: &ProjectItem) -> Vec<ProjectItemPart> {
        let newest_by_file: BTreeMap<_, _> = self
            .owned_items(knowledge_base, ItemKindDiscriminant::Withdrawal)
            .map(|marker| (marker.owners.get(1).copied(), marker))
            .collect();
        newest_by_file
            .into_values()
            .filter(|marker| marker.kind == ItemKind::Withdrawal { is_withdrawn: true })
            .filter_map(|marker| self.part(&marker.project, marker.id, 0))
            .collect()
    }

    /// Merges a decision, and records what that has changed, because its first record was lost with the restore.
    fn repeat_setting(
        &mut self,
        journal: &mut ApplyJournal,
        proposer: &NodeId,
        decision: &VersionedSetting,
    ) {
        let setting_id = decision.subject();
        let before = self.describe_prohibited(&setting_id);
        self.merge_prohibiting_decision(journal, decision);
        let after = self.describe_prohibited(&setting_id);
        if before == after {
            return;
        }

        let act = AdminCallAuditRecord {
            call: AdminCallActorAndRequest {
                actor: "restore".into(),
                request: format!("izar restore: repeat {}", json!(setting_id)),
            },
            node: proposer.clone(),
            before,
            after,
            refused: None,
            address: None,
        };
        self.audit(journal, AuditEvent::Administered { act: act.into() });
    }

    fn describe_prohibited(&self, setting_id: &SettingId) -> Value {
        match setting_id {
            SettingId::Key(id) => self.config.describe_key(id),
            SettingId::Hold(name) => json!(self.config.legal_holds.get(name)),
            SettingId::Provider(project, provider) => {
                self.config.describe_provider_access(project, provider)
            }
            _ => Value::Null,
        }
    }
}

#[cfg(test)]
mod tests {
    use izar_common::id::ApiKeyId;
    use izar_common::wire::Extensible;

    use super::*;
    use crate::access::external_services::ProviderAccess;
    use crate::access::keys::ApiKeyStatus;
    use crate::audit::{AuditCommand, LegalHold};
    use crate::command::Command;
    use crate::fixture::{apply, create_key};

    fn provider(is_allowed: bool) -> Command {
        let access = ProviderAccess {
            documents: true,
            real_numbers: None,
        };
        Command::SetProviderAccess {
            project: "default".parse().unwrap(),
            provider: "cloud".into(),
            access: is_allowed.then_some(Extensible(access)),
        }
    }

    fn backed_up() -> ReplicatedState {
        let mut state = ReplicatedState::new("east".parse().unwrap());
        apply(&mut state, vec![create_key("old"), provider(true)]);
        state
    }

    /// The command that repeats what was forbidden after the backup.
    fn repetition() -> Command {
        let hold = LegalHold {
            name: "case".parse().unwrap(),
            reason: "subpoena".into(),
            since_ms: 0,
        };
        let mut state = backed_up();
        let later = vec![
            provider(false),
            Command::Audit(AuditCommand::Hold(hold)),
            create_key("new"),
            Command::RevokeKey("new".parse().unwrap()),
        ];
        apply(&mut state, later);
        let copy = state.detached_copy_with_prohibitions();
        Command::RepeatProhibitions(ProhibitionBatch(copy.prohibitions(|_| None).collect()))
    }

    #[test]
    fn a_late_repetition_does_not_undo_what_was_allowed_since() {
        let mut state = backed_up();
        let counts = |state: &ReplicatedState| {
            let providers = &state.config.external_services.providers;
            (providers.len(), state.config.legal_holds.len())
        };
        apply(&mut state, vec![repetition()]);
        assert_eq!(counts(&state), (0, 1));

        let release = Command::Audit(AuditCommand::Release("case".parse().unwrap()));
        apply(&mut state, vec![provider(true), release, repetition()]);
        assert_eq!(counts(&state), (1, 0));
    }

    #[test]
    fn a_newer_key_returns_revoked_only_where_the_other_site_could_bring_it_back() {
        let id: ApiKeyId = "new".parse().unwrap();
        let mut alone = backed_up();
        apply(&mut alone, vec![repetition()]);
        assert!(!alone.config.keys.contains_key(&id));

        let mut paired = backed_up();
        paired.expect_partner(&"west".parse().unwrap());
        apply(&mut paired, vec![repetition()]);
        assert_eq!(paired.config.keys[&id].status, ApiKeyStatus::Revoked);
    }
}
