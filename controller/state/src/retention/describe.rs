//! What the audit trail shows of stored data, before and after an administrator's command. It is a
//! stored format, and has no secrets.

use izar_common::id::{ProjectId, TurnId};
use serde_json::{Value, json};

use super::ErasureCommand;
use crate::ReplicatedState;
use crate::conversations::ConversationExchange;

impl ReplicatedState {
    /// What the audit trail shows before and after an erasure command.
    pub(crate) fn describe_erasure_command(&self, command: &ErasureCommand) -> Value {
        match command {
            ErasureCommand::Tenant(tenant) => {
                json!({"conversations": self.count_erasable_of_tenant(tenant)})
            }
            ErasureCommand::Project(project) => self.describe_erasable(project, None),
            ErasureCommand::ImportExchanges(_, exchanges) => self.describe_import(exchanges),
            ErasureCommand::User(_, digests) => {
                let digests: Vec<_> = digests.iter().map(ToString::to_string).collect();
                json!({"user": digests})
            }
            ErasureCommand::ImportPart(..) => Value::Null,
        }
    }

    pub(crate) fn describe_erasable(&self, project: &ProjectId, turn: Option<TurnId>) -> Value {
        if let Some(turn) = turn {
            let chain = self.visible_chain_containing(project, turn);
            return json!({"turns": chain.map_or(0, |chain| chain.len())});
        }
        let owner = self.config.projects.get(project);
        json!({"conversations": owner.map_or(0, |owner| self.count_erasable(&owner.tenant, project))})
    }

    pub(crate) fn describe_import(&self, exchanges: &[(ConversationExchange, Vec<u8>)]) -> Value {
        exchanges.first().map_or(
            Value::Null,
            |(first, _)| json!({"stored_bytes": self.context_bytes(&first.tenant)}),
        )
    }
}
