//! What the replicated state knows about the answer cache: which requests of a project use it, and
//! when a tenant last erased something or had its cache cleared.

use izar_common::clock::Hlc;
use izar_common::id::TenantId;
use izar_common::wire::WireMessage;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::rejection::CommandRejection;
use crate::base::rows::{self, ReplicatedRow};

/// Which requests of a project use the cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum AnswerCacheMode {
    #[default]
    Off,
    /// Those that would get the same answer anyway: with temperature 0, or with a seed.
    Repeatable,
    /// Also the others, which then get a seed that is derived from the request.
    All,
}

/// The time of a tenant's last erasure. It is part of every cache key, so an erasure makes the tenant's
/// cached answers unreachable on all controllers and in Redis.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TenantAnswerCacheEpoch {
    tenant: TenantId,
    began: Hlc,
}

impl ReplicatedState {
    /// Identifies the time since a tenant's last erasure, at this site and in this life.
    pub fn cache_epoch(&self, tenant: &TenantId) -> String {
        let began = self
            .cache_epochs
            .get(tenant)
            .map_or(0, |epoch| epoch.began.0);
        format!("{} {} {began}", self.head.site, self.head.life_number)
    }

    pub(crate) fn clear_cache(
        &mut self,
        journal: &mut ApplyJournal,
        only_tenant: Option<&TenantId>,
    ) -> Result<(), CommandRejection> {
        let known_tenants = &self.config.tenants;
        let tenants = match only_tenant {
            None => known_tenants.keys().cloned().collect(),
            Some(tenant) if known_tenants.contains_key(tenant) => vec![tenant.clone()],
            Some(tenant) => return Err(CommandRejection::UnknownTenant(tenant.clone())),
        };
        for tenant in &tenants {
            self.begin_cache_epoch(journal, tenant);
        }
        Ok(())
    }

    pub(crate) fn begin_cache_epoch(&mut self, journal: &mut ApplyJournal, tenant: &TenantId) {
        let epoch = TenantAnswerCacheEpoch {
            tenant: tenant.clone(),
            began: journal.change_time,
        };
        journal.save(&epoch);
        self.cache_epochs.insert(tenant.clone(), epoch);
    }
}

impl WireMessage for TenantAnswerCacheEpoch {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 31;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for TenantAnswerCacheEpoch {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        self.tenant.as_str()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.cache_epochs.values().for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.cache_epochs.insert(self.tenant.clone(), self);
        Ok(())
    }
}
