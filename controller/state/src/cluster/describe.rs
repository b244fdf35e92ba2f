//! What the audit trail shows of the site, before and after an administrator's command. It is a stored
//! format, and has no secrets.

use izar_common::tls::Revocation;
use serde_json::{Value, json};

use super::Cluster;
use super::alerts::{Alerts, Order, Silence};
use crate::Config;

impl Config {
    pub(crate) fn describe_members(&self) -> Value {
        json!(self.members)
    }

    pub(crate) fn describe_revocation(&self, new: &Revocation) -> Value {
        let mut all = self.revoked.iter();
        json!(all.find(|old| (old.role, &old.node) == (new.role, &new.node)))
    }
}

impl Cluster {
    pub(crate) fn describe_backup(&self) -> Value {
        json!(self.last_backup)
    }
}

impl Alerts {
    pub(crate) fn describe(&self, order: &Order) -> Value {
        match order {
            Order::Silence(Silence { name, .. }) | Order::Unsilence(name) => {
                json!(self.silences.get(name))
            }
            Order::Update { .. } | Order::Notified { .. } => Value::Null,
        }
    }
}
