//! What the replicated state knows about the answer cache: which requests of a project use it, and
//! when a tenant last erased something or had its cache cleared.

use izar_common::clock::Hlc;
use izar_common::id::TenantId;
use izar_common::wire::Wire;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::State;
use crate::base::journal::Step;
use crate::base::rejection::Rejection;
use crate::base::rows::{self, Replicated};

/// Which requests of a project use the cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "state.caching.Caching")]
pub enum Caching {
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
pub(crate) struct Epoch {
    tenant: TenantId,
    began: Hlc,
}

impl State {
    /// Identifies the time since a tenant's last erasure, at this site and in this life.
    pub fn cache_epoch(&self, tenant: &TenantId) -> String {
        let began = self.epochs.get(tenant).map_or(0, |epoch| epoch.began.0);
        format!("{} {} {began}", self.head.site, self.head.incarnation)
    }

    pub(crate) fn clear_cache(
        &mut self,
        step: &mut Step,
        only: Option<&TenantId>,
    ) -> Result<(), Rejection> {
        let known = &self.config.tenants;
        let tenants = match only {
            None => known.keys().cloned().collect(),
            Some(tenant) if known.contains_key(tenant) => vec![tenant.clone()],
            Some(tenant) => return Err(Rejection::UnknownTenant(tenant.clone())),
        };
        for tenant in &tenants {
            self.begin_cache_epoch(step, tenant);
        }
        Ok(())
    }

    pub(crate) fn begin_cache_epoch(&mut self, step: &mut Step, tenant: &TenantId) {
        let epoch = Epoch {
            tenant: tenant.clone(),
            began: step.time,
        };
        step.save(&epoch);
        self.epochs.insert(tenant.clone(), epoch);
    }
}

impl Wire for Epoch {
    const TYPE: u16 = rows::FIRST_TYPE + 31;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for Epoch {
    const IS_CONFIG: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        self.tenant.as_str()
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.epochs.values().for_each(visit);
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.epochs.insert(self.tenant.clone(), self);
        Ok(())
    }
}
