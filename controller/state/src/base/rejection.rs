//! Why a command had no effect. Replies carry these, so their variants are a format.

pub(crate) mod audit_text;

use izar_common::id::{
    ApiKeyId, ContextId, DeploymentId, GpuId, Hash, ItemId, LegalHoldId, ProjectId, SiteId,
    TenantId, TurnId,
};
use serde::{Deserialize, Serialize};

use super::names::{QualifiedConversationId, QuotaAccountId, QuotaTransferRequest};

/// Why the state refused a command. The audit trail has its own texts (`audit_text`), but records the strings in these
/// fields as they are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CommandRejection {
    #[error("there is no key {0}")]
    UnknownKey(ApiKeyId),
    #[error("key {0} already exists")]
    KeyExists(ApiKeyId),
    #[error("key {0} is revoked")]
    KeyRevoked(ApiKeyId),
    #[error("there is no project {0}")]
    UnknownProject(String),
    #[error("there is no model revision {0}")]
    UnknownModel(Hash),
    #[error("there is no deployment {0}; see izar models list")]
    UnknownDeployment(DeploymentId),
    #[error("turn {0} is already recorded")]
    TurnExists(TurnId),
    #[error("there is no open turn {0}")]
    UnknownTurn(TurnId),
    #[error("there is no tenant {0}")]
    UnknownTenant(TenantId),
    #[error("project {project} belongs to tenant {tenant}")]
    OtherTenant {
        project: ProjectId,
        tenant: TenantId,
    },
    #[error("there is no alias {0}")]
    UnknownAlias(DeploymentId),
    #[error("{0} is already the name of a deployment")]
    IsDeployment(DeploymentId),
    #[error("{0} is an alias; remove it first (izar models unalias {0})")]
    IsAlias(DeploymentId),
    #[error("alias {alias} points to {deployment}; point it elsewhere or remove it first")]
    HasAlias {
        alias: DeploymentId,
        deployment: DeploymentId,
    },
    #[error("the plan is based on one that has since been replaced")]
    OutdatedPlan,
    #[error("the limit of {limit} {what} has been reached")]
    Full { what: String, limit: u64 },
    #[error("the same request was already sent, as turn {0}")]
    Repeats(TurnId),
    #[error("another request already used this idempotency key, as turn {0}")]
    OtherRequest(TurnId),
    #[error("GPU {0} is neither cordoned nor quarantined; see: izar gpus")]
    NotHeld(GpuId),
    #[error("GPU {0} is quarantined: only an operator can release it")]
    Quarantined(GpuId),
    #[error("the limit on concurrent agent repairs has been reached")]
    BudgetSpent,
    #[error("the state of GPU {0} has changed since its repair was chosen")]
    HeldOtherwise(GpuId),
    #[error("GPU {0} has reached its daily repair limit")]
    TooOften(GpuId),
    #[error("there is no open repair {0}")]
    UnknownRepair(u64),
    #[error(
        "{0} was changed at the same time by another command; check it (izar models list) and try again"
    )]
    ChangedMeanwhile(DeploymentId),
    #[error(
        "this needs feature level {needed}, and the cluster stays at {level} until every node is upgraded and no controller holds the level; see: izar level"
    )]
    Level { needed: u16, level: u16 },
    #[error("key {0} is active: revoke it first (izar keys revoke {0})")]
    KeyActive(ApiKeyId),
    /// A tenant has used more idempotency keys within minutes than can be remembered.
    #[error("the tenant has reached its limit of {limit} recent idempotency keys")]
    ManyNames { limit: u64, retry_ms: u64 },
    #[error(
        "revision {revision} is used by {deployment}; deploy another revision or draft there, or undeploy it first"
    )]
    ModelInUse {
        revision: Hash,
        deployment: DeploymentId,
    },
    #[error(transparent)]
    Quota(#[from] QuotaExceeded),
    #[error("key {0} is a bearer key; to replace it, create another one and revoke this one")]
    NotPair(ApiKeyId),
    #[error("key {0} already has two secrets; retire the older one first (izar keys retire {0})")]
    TwoSecrets(ApiKeyId),
    #[error("key {0} has only one secret; add another one first (izar keys rotate {0})")]
    LastSecret(ApiKeyId),
    #[error("the nonce has already been used")]
    UsedNonce,
    #[error("the request's timestamp is too old")]
    OldNonce { now_ms: u64 },
    #[error("there is no context {0}")]
    UnknownContext(ContextId),
    #[error("another turn of this context is running")]
    ContextBusy,
    #[error("the conversation is at its limit of 1,000 turns or 16 MiB; start a new one")]
    ContextFull,
    #[error("the tenant's conversations and files are at their limit of {mib} MiB")]
    StorageFull { mib: u32 },
    #[error(
        "the project is at its limit of {limit} background requests without an answer (failed and cancelled ones count until they are deleted)"
    )]
    ManyBackgrounds { limit: u64 },
    #[error(transparent)]
    Sites(#[from] CrossSiteRejection),
    #[error("there is no such silence; see izar alerts list")]
    UnknownSilence,
    #[error("project {0} has no word list")]
    UnknownFilter(ProjectId),
    #[error("there is no legal hold {0}")]
    UnknownHold(LegalHoldId),
    #[error(
        "project {project} has texts in the audit trail, which legal hold {hold} keeps; release it first"
    )]
    Held {
        project: ProjectId,
        hold: LegalHoldId,
    },
    #[error("there is no item {0}")]
    UnknownItem(ItemId),
    #[error("it has already ended")]
    Finished,
    #[error("another command changed the controllers at the same time; see izar controllers list")]
    MembersChanged,
    #[error("key {0} or its project has expired")]
    KeyExpired(ApiKeyId),
    #[error("the scopes of key {0} or its project do not allow this")]
    OutOfScope(ApiKeyId),
    #[error("route {route}: {reason}")]
    Route { route: DeploymentId, reason: String },
    /// A compare-and-set conflict: a precondition of `Command::IfUnchanged` no longer holds. The handler reads again
    /// and retries (`retry_on_conflict`).
    #[error("another request changed the same thing at the same time; check it and try again")]
    Outdated,
}

/// Why a command about the two sites, or a request that depends on the partner, was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CrossSiteRejection {
    #[error("this site has no partner; see docs/sites.md")]
    NoPartner,
    #[error("this site's partner is {0}")]
    OtherPartner(SiteId),
    #[error("the message belongs to another life of one of the sites")]
    OtherLife,
    /// One site was rolled back to older data. Unrelated to the conflict [`CommandRejection::Outdated`].
    #[error(
        "one site runs on outdated data, such as an old disk snapshot; stop it and rebuild it with izar recover or izar restore"
    )]
    Outdated,
    #[error("earlier turns of {} conversations have not arrived", .0.len())]
    MissingTurns(Vec<QualifiedConversationId>),
    #[error("the audit records are damaged, or come from a newer version; upgrade the older site")]
    Unreadable,
    #[error("this site has too little of the quota left")]
    NoRights,
    #[error(
        "this site was restored or has just joined, and is waiting for the other site's data; use the other site"
    )]
    CatchingUp,
    #[error("strict replication is required, and the other site is not acknowledging records")]
    Unacknowledged,
    #[error("this site cannot leave now, because one of the sites is leaving, returning or absent")]
    CannotLeave,
    #[error(
        "site {0} is retired and cannot return; destroy its disks. A new site needs another name"
    )]
    Retired(SiteId),
}

/// The quota that a request would exceed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum QuotaExceeded {
    #[error("{account} has used its {limit} calls for today")]
    Calls { account: QuotaAccountId, limit: u64 },
    #[error("{account} has {left} tokens left today, and the prompt and max_tokens need {needed}")]
    Tokens {
        account: QuotaAccountId,
        left: u64,
        needed: u64,
    },
    #[error("running requests have reserved the tokens that {account} has left")]
    Reserved { account: QuotaAccountId },
    #[error("{account} is at its limit of {limit} requests per second")]
    Rate { account: QuotaAccountId, limit: u64 },
    #[error("{account} is at its limit of {limit} concurrent requests")]
    Concurrent { account: QuotaAccountId, limit: u64 },
    /// This site has used its share of a quota, which the two sites divide between them.
    #[error("{} has no share of its quota left at this site, and the other site has handed over no more; try the other site. If that is off, an operator can free its share with izar sites declare-lost", .0.received.grant.account)]
    Share(Box<QuotaTransferRequest>),
    #[error(
        "{account} has {left} tokens left this month, and the prompt and max_tokens need {needed}"
    )]
    MonthlyTokens {
        account: QuotaAccountId,
        left: u64,
        needed: u64,
    },
}

/// Refuses to add one more of `what` if `count` has reached `limit`.
pub(crate) fn check_capacity(
    count: usize,
    limit: usize,
    what: &str,
) -> Result<(), CommandRejection> {
    if count < limit {
        Ok(())
    } else {
        Err(CommandRejection::Full {
            what: what.into(),
            limit: limit as u64,
        })
    }
}
