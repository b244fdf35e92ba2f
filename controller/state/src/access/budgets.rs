//! The monthly budgets of tenants and projects. They are rows of their own, because a policy can gain no field.

use izar_common::id::{ProjectId, TenantId};
use izar_common::wire::{Extensible, WireMessage};
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::names::QuotaAccountId;
use crate::base::rejection::CommandRejection;
use crate::base::rows::{self, ReplicatedRow};
use crate::{ReplicatedConfig, ReplicatedState};

#[derive(Serialize, Deserialize)]
pub(crate) struct MonthlyBudgetRow(Extensible<MonthlyBudget>);

#[derive(Serialize, Deserialize)]
struct MonthlyBudget {
    account: QuotaAccountId,
    tokens: u64,
}

impl ReplicatedConfig {
    /// The budgets that a project's requests count against: its own and its tenant's.
    pub fn budgets_of(
        &self,
        project: &ProjectId,
        tenant: &TenantId,
    ) -> impl Iterator<Item = (QuotaAccountId, u64)> + use<'_> {
        let accounts = QuotaAccountId::project_and_tenant(project, tenant);
        accounts.into_iter().filter_map(|account| {
            let tokens = *self.monthly_budgets.get(&account)?;
            Some((account, tokens))
        })
    }

    pub(crate) fn store_budget(
        &mut self,
        journal: &mut ApplyJournal,
        account: QuotaAccountId,
        tokens: Option<u64>,
    ) {
        if let Some(tokens) = tokens {
            journal.save(&MonthlyBudgetRow::new(account.clone(), tokens));
            self.monthly_budgets.insert(account, tokens);
        } else if let Some(old) = self.monthly_budgets.remove(&account) {
            journal.delete(&MonthlyBudgetRow::new(account, old));
        }
    }
}

impl ReplicatedState {
    pub(crate) fn set_monthly_budget(
        &mut self,
        journal: &mut ApplyJournal,
        account: &QuotaAccountId,
        tokens: Option<u64>,
    ) -> Result<(), CommandRejection> {
        match account {
            QuotaAccountId::Key(id) => Err(CommandRejection::UnknownKey(id.clone())),
            QuotaAccountId::Project(id, tenant) if !self.tenant_owns_project(tenant, id) => {
                Err(CommandRejection::UnknownProject(id.to_string()))
            }
            QuotaAccountId::Tenant(id) if !self.config.tenants.contains_key(id) => {
                Err(CommandRejection::UnknownTenant(id.clone()))
            }
            QuotaAccountId::Project(..) | QuotaAccountId::Tenant(_) => {
                self.config.store_budget(journal, account.clone(), tokens);
                Ok(())
            }
        }
    }
}

impl MonthlyBudgetRow {
    fn new(account: QuotaAccountId, tokens: u64) -> Self {
        Self(Extensible(MonthlyBudget { account, tokens }))
    }
}

impl WireMessage for MonthlyBudgetRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 66;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for MonthlyBudgetRow {
    fn id(&self) -> impl AsRef<[u8]> {
        rows::json_id(&self.0.account)
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        let budgets = state.config.monthly_budgets.iter();
        let all: Vec<_> = budgets
            .map(|(account, tokens)| Self::new(account.clone(), *tokens))
            .collect();
        rows::sorted_by_id(all.iter()).for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        let MonthlyBudget { account, tokens } = self.0.0;
        state.config.monthly_budgets.insert(account, tokens);
        Ok(())
    }
}
