//! The commands that came with wipes.

use izar_common::id::{ProjectId, TenantId};
use izar_common::wire::peer::raw;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Erasure, Source};
use crate::command::Command;
use crate::contexts::Exchange;
use crate::items::{self, Part};
use crate::rejection::Rejection;
use crate::{State, Step};

/// Upper bounds for the bytes of these in a command, without any text.
const WIPE_BYTES: usize = 200;
const EXCHANGE_BYTES: usize = 840;

/// A command of feature level 3.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Order {
    /// Erases all that a tenant has, at both sites.
    Tenant(TenantId),
    /// Like [`Command::ImportExchanges`], from a backup that was taken after these wipes.
    ImportExchanges(Vec<Erasure>, Vec<(Exchange, Vec<u8>)>),
    /// The same for [`items::Order::Import`].
    ImportPart(Vec<Erasure>, Box<Part>, #[serde(with = "raw")] Vec<u8>),
}

/// The command that restores exchanges from a backup with these wipes.
pub fn import_exchanges(wipes: &[Erasure], all: Vec<(Exchange, Vec<u8>)>) -> Command {
    let owners = all.iter().map(|(it, _)| (&it.tenant, &it.project));
    match reaching(wipes, &owners.collect::<Vec<_>>()) {
        Some(wipes) => Command::Erasures(Order::ImportExchanges(wipes, all)),
        None => Command::ImportExchanges(all),
    }
}

/// The same for a part of an item.
pub fn import_part(wipes: &[Erasure], part: Part, sealed: Vec<u8>) -> Command {
    match reaching(wipes, &[(&part.item.tenant, &part.item.project)]) {
        Some(wipes) => Command::Erasures(Order::ImportPart(wipes, Box::new(part), sealed)),
        None => Command::Items(items::Order::Import(part, sealed)),
    }
}

fn reaching(wipes: &[Erasure], owners: &[(&TenantId, &ProjectId)]) -> Option<Vec<Erasure>> {
    let is_needed = |wipe: &&Erasure| {
        let mut owners = owners.iter();
        owners.any(|(tenant, project)| wipe.reaches(tenant, project))
    };
    let needed: Vec<_> = wipes.iter().filter(is_needed).cloned().collect();
    (!needed.is_empty()).then_some(needed)
}

impl Order {
    /// See [`Command::weight`].
    pub(crate) fn weight(&self) -> usize {
        match self {
            Self::Tenant(_) => 0,
            Self::ImportExchanges(wipes, all) => {
                let exchanges = all.iter().map(|(_, sealed)| EXCHANGE_BYTES + sealed.len());
                wipes.len() * WIPE_BYTES + exchanges.sum::<usize>()
            }
            Self::ImportPart(wipes, _, sealed) => wipes.len() * WIPE_BYTES + sealed.len(),
        }
    }

    pub(crate) fn text_count(&self) -> usize {
        match self {
            Self::Tenant(_) => 0,
            Self::ImportExchanges(_, all) => all.len(),
            Self::ImportPart(..) => 1,
        }
    }
}

impl State {
    pub(crate) fn run_erasure_order(
        &mut self,
        step: &mut Step,
        order: &Order,
    ) -> Result<(), Rejection> {
        match order {
            Order::Tenant(tenant) => self.erase_tenant(step, tenant),
            Order::ImportExchanges(wipes, all) => self.import_exchanges(step, wipes, all),
            Order::ImportPart(wipes, part, sealed) => {
                self.import_part(step, &Source::new(wipes), part, sealed)
            }
        }
    }

    pub(crate) fn import_exchanges(
        &mut self,
        step: &mut Step,
        wipes: &[Erasure],
        all: &[(Exchange, Vec<u8>)],
    ) -> Result<(), Rejection> {
        let source = Source::new(wipes);
        for (exchange, sealed) in all {
            if !self.covers_copy(&exchange.into(), &source) {
                self.import_exchange(step, exchange, sealed)?;
            }
        }
        Ok(())
    }

    /// What the audit trail shows before and after an order.
    pub(crate) fn erasure_subject(&self, order: &Order) -> Value {
        match order {
            Order::Tenant(tenant) => json!({"conversations": self.erasable_of_tenant(tenant)}),
            Order::ImportExchanges(_, all) => all.first().map_or(
                Value::Null,
                |(first, _)| json!({"stored_bytes": self.context_bytes(&first.tenant)}),
            ),
            Order::ImportPart(..) => Value::Null,
        }
    }
}
