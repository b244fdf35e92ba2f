//! The ids and small values that rejections, feeds and several subjects share.
//!
//! This file has no rules about them. The subject that gives a type its meaning re-exports it.

use std::fmt;

use izar_common::id::{
    ApiKeyId, ContextId, DeploymentId, Hash, ItemId, LegalHoldId, ProjectId, SiteId, TenantId,
    TurnId,
};
use izar_common::wire::level;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A random id for a site's history from its creation, or from a restore. Positions in feeds and
/// shares of quotas are valid for one life only. The default stands for the time without a partner.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct SiteLife(pub u64);

/// Whether a turn waits until the partner has its record.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum PartnerReplicationMode {
    /// It does not wait.
    #[default]
    Async,
    /// It waits, but continues without the partner.
    Available,
    /// It fails without the partner, unless that is declared lost.
    Strict,
}

/// A planned fault at this site. Times are Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureDrill {
    pub fault: DrillFault,
    pub from_ms: u64,
    pub until_ms: u64,
}

/// What a drill takes away.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DrillFault {
    /// Both sites serve, without a link.
    Link,
    /// The controllers exit abruptly, and serve again when the drill is over.
    Site,
    /// The site writes a row that has no effect, and never sends it. Only the digests can find that.
    Row,
}

/// Identifies a row that both sites share.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CrossSiteRowId {
    Decision(SettingId),
    Erasure(ErasureId),
    Rights(QuotaTransferId),
    Loss(SiteId, u64),
    Tally(CalendarDay, UsageTallyId),
    Nonce(RequestNonce),
    Exchange(ProjectId, ContextId, TurnId),
    Text(ProjectId, ContextId, TurnId),
    Part(ProjectId, ItemId, u16),
    Sheet(MonthlyUsageId),
    DroppedDays,
    Leave(SiteId),
    /// The revoked certificates of a site's nodes.
    Revocations(SiteId),
    ShareFact(QuotaShareFact),
    CachedTokens(MonthlyUsageId),
}

/// Identifies a setting that both sites share. Settings sort after those that they refer to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SettingId {
    Tenant(TenantId),
    Project(ProjectId),
    Key(ApiKeyId),
    Model(Hash),
    Deployment(DeploymentId),
    Alias(DeploymentId),
    Filter(ProjectId),
    Hold(LegalHoldId),
    TextKey(Hash),
    Options(DeploymentId),
    Safeguards,
    Removal(RemovedTenantOrProjectId),
    Carried(RewrappedKeyId),
    Guard(ProjectId),
    /// A project's permission to reach a hosted provider.
    Provider(ProjectId, String),
    Route(DeploymentId),
    #[serde(rename = "display_name")]
    DisplayName(DisplayNameOwner),
    #[serde(rename = "accepted_lack")]
    AcceptedLack(String),
    #[serde(rename = "shared_prefix_cache")]
    SharedPrefixCache(TenantId),
    #[serde(rename = "monthly_budget")]
    MonthlyBudget(QuotaAccountId),
}

/// What can have a display name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DisplayNameOwner {
    Tenant(TenantId),
    /// With its tenant, because its name can pass to another one.
    Project(ProjectId, TenantId),
}

/// Identifies a key that is still needed after its master key was replaced, and is sealed again under the new one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RewrappedKeyId {
    /// The key of a revision. The copy in its manifest cannot change, because the revision is its hash.
    Model(Hash),
    /// The key of the digests in the audit records that were written under that master key.
    Audit {
        fingerprint: String,
        public_key: Hash,
    },
}

/// Two sites changed a field, and neither had seen the other's change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergeConflict {
    pub field: String,
    pub kept: Value,
    pub lost: Value,
}

/// A period in which a site counts as switched off. Times are Unix milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredSiteOutage {
    pub site: SiteId,
    pub from_ms: u64,
    /// `None` until the site is back. The later end wins a merge.
    pub until_ms: Option<u64>,
}

/// What a quota counts, and for how long: a day, unless the name says otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum QuotaUnit {
    Calls,
    Tokens,
    MonthlyTokens,
}

/// Identifies the transfers of one quota in one period, from one site's life to the other's.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct QuotaTransferId {
    /// For a month, [`CalendarMonth::last_day_number`].
    pub day: CalendarDay,
    pub account: QuotaAccountId,
    pub unit: QuotaUnit,
    pub lives: SenderReceiverSiteLives,
}

/// A site's request for more of its partner's share of a quota.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaTransferRequest {
    /// What the site has received so far.
    pub received: CrossSiteQuotaTransfer,
    /// The smallest amount that would help; 0 if the site is back from an outage, and asks for its own share.
    pub missing: u64,
}

/// The lives at the two ends of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SenderReceiverSiteLives {
    pub from: SiteLife,
    pub to: SiteLife,
}

/// The total amount of a quota that one site has transferred to the other in one period.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrossSiteQuotaTransfer {
    pub grant: QuotaTransferId,
    pub amount: u64,
    /// When the period began.
    pub day_began_ms: u64,
}

/// A step in the handing on of a site's share of all quotas. An outage is named by its site and its beginning.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum QuotaShareFact {
    /// A life has taken over its site's share, with all that earlier lives have spent of it.
    Holds {
        life: SiteLife,
        site: SiteId,
        partner: SiteId,
    },
    /// Each site has half of the days that begin during this outage. Without this fact, the survivor has all.
    DaysDivided(SiteId, u64),
    /// The survivor of this outage takes no more from the other's share.
    GivenBack(SiteId, u64),
}

/// Identifies a context.
pub type QualifiedConversationId = (ProjectId, ContextId);

/// The position of a turn in a context.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnConversationLink {
    pub context: ContextId,
    /// The turn that it follows; `None` if it begins the context.
    pub parent: Option<TurnId>,
    /// Whether any turn of the context may be continued, by several requests at once.
    pub branches: bool,
}

/// What an erasure covers in its project.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ErasureKeyScope {
    /// During a partition, two sites can give the same project name to different tenants.
    All(TenantId),
    Turn(TurnId),
}

/// Identifies an erasure.
pub type ErasureId = (ProjectId, ErasureKeyScope);

/// A date in the tenant's time zone, as the number `YYYYMMDD`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CalendarDay(pub u32);

/// What a quota applies to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum QuotaAccountId {
    Key(ApiKeyId),
    /// With its tenant, because two sites can give one name to different tenants.
    Project(ProjectId, TenantId),
    /// It has no daily quotas.
    Tenant(TenantId),
}

/// Identifies a usage tally among those of its day.
pub type UsageTallyId = (ApiKeyId, DeploymentId, SiteLife);

/// A month in the tenant's time zone, as the number `YYYYMM`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CalendarMonth(pub u32);

/// Identifies the archived usage of one key, model and life in one month.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MonthlyUsageId {
    pub month: CalendarMonth,
    pub project: ProjectId,
    pub tenant: TenantId,
    pub line: UsageTallyId,
}

/// The nonce of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestNonce {
    /// The request's timestamp, in Unix milliseconds.
    pub signed_ms: u64,
    /// 64 bits of the SHA-256 of the key's id and the nonce.
    pub digest: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemovedTenantOrProjectId {
    Tenant(TenantId),
    Project(ProjectId),
}

impl QuotaAccountId {
    /// The accounts of a request that can have daily quotas.
    pub fn key_and_project(key: &ApiKeyId, project: &ProjectId, tenant: &TenantId) -> [Self; 2] {
        [
            Self::Key(key.clone()),
            Self::Project(project.clone(), tenant.clone()),
        ]
    }

    /// The accounts of a request that can have monthly budgets.
    pub fn project_and_tenant(project: &ProjectId, tenant: &TenantId) -> [Self; 2] {
        [
            Self::Project(project.clone(), tenant.clone()),
            Self::Tenant(tenant.clone()),
        ]
    }

    /// All accounts that a request is charged to.
    pub fn all(key: &ApiKeyId, project: &ProjectId, tenant: &TenantId) -> [Self; 3] {
        let [key, project] = Self::key_and_project(key, project, tenant);
        [key, project, Self::Tenant(tenant.clone())]
    }
}

impl QuotaUnit {
    pub const ALL: [Self; 3] = [Self::Calls, Self::Tokens, Self::MonthlyTokens];

    pub fn is_monthly(self) -> bool {
        self == Self::MonthlyTokens
    }

    pub fn counts_tokens(self) -> bool {
        self != Self::Calls
    }

    /// Identifies the period that includes a day.
    pub fn period_of(self, day: CalendarDay) -> CalendarDay {
        if self.is_monthly() {
            day.month().last_day_number()
        } else {
            day
        }
    }

    /// The feature level that a reader needs.
    pub fn level(self) -> u16 {
        match self {
            Self::Calls | Self::Tokens => level::FEATURE_LEVEL_5,
            Self::MonthlyTokens => level::FEATURE_LEVEL_6,
        }
    }
}

impl CalendarMonth {
    /// A number that sorts after all of its days, and before those of the next month.
    pub fn last_day_number(self) -> CalendarDay {
        CalendarDay(self.0 * 100 + 99)
    }
}

impl CalendarDay {
    pub fn month(self) -> CalendarMonth {
        CalendarMonth(self.0 / 100)
    }
}

impl SenderReceiverSiteLives {
    /// The other direction.
    pub fn reversed(self) -> Self {
        Self {
            from: self.to,
            to: self.from,
        }
    }
}

impl SettingId {
    /// The feature level that a reader needs.
    pub fn level(&self) -> u16 {
        match self {
            Self::Tenant(_)
            | Self::Project(_)
            | Self::Key(_)
            | Self::Model(_)
            | Self::Deployment(_)
            | Self::Alias(_)
            | Self::Filter(_)
            | Self::Hold(_)
            | Self::TextKey(_)
            | Self::Options(_)
            | Self::Safeguards
            | Self::Removal(_)
            | Self::Carried(_)
            | Self::Guard(_)
            | Self::Provider(..)
            | Self::Route(_)
            | Self::DisplayName(_)
            | Self::AcceptedLack(_) => level::FEATURE_LEVEL_5,
            Self::SharedPrefixCache(_) | Self::MonthlyBudget(_) => level::FEATURE_LEVEL_6,
        }
    }
}

impl fmt::Display for SiteLife {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for CalendarDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let year = self.0 / 10_000;
        let month = self.0 / 100 % 100;
        let day = self.0 % 100;
        write!(f, "{year:04}-{month:02}-{day:02}")
    }
}

impl fmt::Display for CalendarMonth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04}-{:02}", self.0 / 100, self.0 % 100)
    }
}

impl fmt::Display for QuotaAccountId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(_) => f.write_str("this key"),
            Self::Project(id, _) => write!(f, "project {id}"),
            Self::Tenant(id) => write!(f, "tenant {id}"),
        }
    }
}
