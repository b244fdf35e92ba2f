//! Access control: tenants, projects, API keys, their policies and word lists, and the nonces of signed requests.
//!
//! A policy only states quotas; `turns` counts against them.

pub mod authority;
pub mod budgets;
pub mod caching;
mod describe;
pub mod external_services;
pub mod filters;
pub mod keys;
pub mod nonces;
pub mod policy;
pub mod removals;
pub mod safeguards;
pub mod tenants;
