//! What the audit trail shows of the site, before and after an administrator's command. It is a stored
//! format, and has no secrets.

use izar_common::tls::Revocation;
use serde_json::{Value, json};

use super::LocalSiteOperationalState;
use super::alerts::{AlertCommand, AlertSilence, AlertTable};
use crate::ReplicatedConfig;

impl ReplicatedConfig {
    pub(crate) fn describe_members(&self) -> Value {
        json!(self.members)
    }

    pub(crate) fn describe_revocation(&self, new: &Revocation) -> Value {
        let mut revocations = self.revoked.iter();
        json!(revocations.find(|old| (old.role, &old.node) == (new.role, &new.node)))
    }
}

impl LocalSiteOperationalState {
    pub(crate) fn describe_backup(&self) -> Value {
        json!(self.last_backup)
    }
}

impl AlertTable {
    pub(crate) fn describe(&self, command: &AlertCommand) -> Value {
        match command {
            AlertCommand::Silence(AlertSilence { name, .. }) | AlertCommand::Unsilence(name) => {
                json!(self.silences.get(name))
            }
            AlertCommand::Update { .. } | AlertCommand::Notified { .. } => Value::Null,
        }
    }
}
