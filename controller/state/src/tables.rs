//! The list of all kinds of rows, through which the whole state is stored, loaded and compared.

use izar_common::blob;
use izar_common::id::{Hash, SiteId, TenantId};
use izar_common::wire::{self, WireMessage};
use izar_tables::{EncodedTableKey, KeyRange};

use crate::access::caching::TenantAnswerCacheEpoch;
use crate::access::filters::ProjectWordList;
use crate::access::keys::ApiKey;
use crate::access::tenants::{Project, Tenant};
use crate::audit::{AuditTextEncryptionKey, LegalHold};
use crate::base::head::StateCountersRow;
use crate::base::names::{self, RemovedTenantOrProjectId, RequestNonce};
use crate::base::rows::{
    self, EncodedRow, Error, FIRST_ROW_WIRE_TYPE, ReplicatedRow, SealedTextRef,
};
use crate::base::text::SealedTextId;
use crate::cluster::alerts::{Alert, AlertSilence};
use crate::cluster::dedupe::ProposerSession;
use crate::cluster::last_backup::LastBackup;
use crate::cluster::level::ProgramVersionRow;
use crate::cluster::revocations::RevokedCertificatesRow;
use crate::conversations::ConversationExchange;
use crate::conversations::background::BackgroundRequest;
use crate::deployments::gpus::GpuHealthRecord;
use crate::deployments::models::RegisteredModel;
use crate::deployments::options::{DeploymentOptions, SleepingDeploymentRow};
use crate::deployments::plan::{AgentCordonRow, PlacementPlan};
use crate::deployments::repairs::OpenGpuRepair;
use crate::deployments::{Deployment, DeploymentAlias};
use crate::erasures::ErasureRecord;
use crate::items::ProjectItemPart;
use crate::turns::quota::RateLimitBucket;
use crate::turns::usage::DailyUsageTally;
use crate::turns::{TurnRow, remote};
use crate::{ReplicatedState, partner, sites};

/// All kinds of rows, in the order in which they are stored and loaded. The order must not change.
static ROW_KINDS: [RowKindVtable; 67] = [
    RowKindVtable::of::<StateCountersRow>(),
    RowKindVtable::of::<Tenant>(),
    RowKindVtable::of::<Project>(),
    RowKindVtable::of::<ApiKey>(),
    RowKindVtable::of::<RegisteredModel>(),
    RowKindVtable::of::<Deployment>(),
    RowKindVtable::of::<PlacementPlan>(),
    RowKindVtable::of::<TurnRow>(),
    RowKindVtable::of::<ProposerSession>(),
    RowKindVtable::of::<DeploymentAlias>(),
    RowKindVtable::of::<AgentCordonRow>(),
    RowKindVtable::of::<GpuHealthRecord>(),
    RowKindVtable::of::<LastBackup>(),
    RowKindVtable::of::<OpenGpuRepair>(),
    RowKindVtable::of::<ProgramVersionRow>(),
    RowKindVtable::of::<RevokedCertificatesRow>(),
    RowKindVtable::of::<DailyUsageTally>(),
    RowKindVtable::of::<RateLimitBucket>(),
    RowKindVtable::of::<RequestNonce>(),
    RowKindVtable::of::<ConversationExchange>(),
    RowKindVtable::of::<ErasureRecord>(),
    RowKindVtable::of::<BackgroundRequest>(),
    RowKindVtable::of::<partner::PartnerSite>(),
    RowKindVtable::of::<sites::decisions::VersionedSetting>(),
    RowKindVtable::of::<sites::outbox::OutboxEntry>(),
    RowKindVtable::of::<names::CrossSiteQuotaTransfer>(),
    RowKindVtable::of::<names::DeclaredSiteOutage>(),
    RowKindVtable::of::<remote::PartnerTurnRow>(),
    RowKindVtable::of::<Alert>(),
    RowKindVtable::of::<AlertSilence>(),
    RowKindVtable::of::<ProjectWordList>(),
    RowKindVtable::of::<TenantAnswerCacheEpoch>(),
    RowKindVtable::of::<LegalHold>(),
    RowKindVtable::of::<AuditTextEncryptionKey>(),
    RowKindVtable::of::<ProjectItemPart>(),
    RowKindVtable::of::<DeploymentOptions>(),
    RowKindVtable::of::<crate::access::safeguards::AdminSafeguardsRow>(),
    RowKindVtable::of::<RemovedTenantOrProjectId>(),
    RowKindVtable::of::<SleepingDeploymentRow>(),
    RowKindVtable::of::<crate::erasures::ErasureSweep>(),
    RowKindVtable::of::<sites::resync::FeedResyncRow>(),
    RowKindVtable::of::<crate::cluster::master_keys::MasterKeysRow>(),
    RowKindVtable::of::<crate::cluster::members::RaftMembershipRow>(),
    RowKindVtable::of::<crate::items::tags::FileMetadataDigestsRow>(),
    RowKindVtable::of::<crate::items::objects::ObjectNamespaceOrModelFileRow>(),
    RowKindVtable::of::<crate::items::objects::ObjectStoreTask>(),
    RowKindVtable::of::<crate::erasures::ErasureBookkeepingEntry>(),
    RowKindVtable::of::<crate::cluster::histories::SiteLineageRow>(),
    RowKindVtable::of::<crate::site_date::SiteClockOrAuditTimelineRow>(),
    RowKindVtable::of::<crate::site_date::UnconfirmedClockExpiryRow>(),
    RowKindVtable::of::<crate::access::external_services::GuardOrProviderRow>(),
    RowKindVtable::of::<crate::deployments::routes::ModelRouteRow>(),
    RowKindVtable::of::<crate::deployments::scaling::AutoscalingRow>(),
    RowKindVtable::of::<crate::turns::usage::archive::MonthlyUsageSheet>(),
    RowKindVtable::of::<crate::turns::usage::gaps::LostUsageRow>(),
    RowKindVtable::of::<crate::turns::last_use::ApiKeyLastUseRow>(),
    RowKindVtable::of::<crate::deployments::rollouts::RolloutStatusRow>(),
    RowKindVtable::of::<sites::conflicts::RecentConflictsRow>(),
    RowKindVtable::of::<partner::standing::SiteStandingRow>(),
    RowKindVtable::of::<partner::leaves::SiteLeaveRow>(),
    RowKindVtable::of::<partner::joining::JoiningMark>(),
    RowKindVtable::of::<sites::certificates::PartnerRevocationsRow>(),
    RowKindVtable::of::<sites::survival::SurvivalRow>(),
    RowKindVtable::of::<names::QuotaShareFact>(),
    RowKindVtable::of::<sites::trail_return::LifeTrailRow>(),
    RowKindVtable::of::<crate::turns::usage::cached::CachedTokenRow>(),
    RowKindVtable::of::<crate::access::budgets::MonthlyBudgetRow>(),
];

/// What the value of a row says about it.
#[derive(Debug)]
pub struct StoredRowMetadata {
    pub key: Vec<u8>,
    /// Whether a running controller keeps it only on disk.
    pub is_bulk: bool,
    /// The text that it names, with its tenant and its size.
    pub text: Option<SealedTextRef>,
}

/// What can be done with the rows of one kind without knowing their type.
struct RowKindVtable {
    wire_type: u16,
    is_bulk: bool,
    resident_rows: fn(&ReplicatedState) -> Vec<EncodedRow>,
    texts: fn(&ReplicatedState) -> SealedTextRefIter<'_>,
    load: fn(&mut ReplicatedState, &[u8]) -> Result<(), Error>,
    describe: fn(&[u8]) -> Result<StoredRowMetadata, Error>,
}

type SealedTextRefIter<'a> = Box<dyn Iterator<Item = SealedTextRef> + 'a>;

/// A fingerprint of the state at an index of the log. It is the same on all members that have
/// applied the log up to there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateDigest {
    pub applied: u64,
    pub hash: Hash,
}

/// Checks and describes the value of a row.
pub fn describe_row(frame: &[u8]) -> Result<StoredRowMetadata, Error> {
    (RowKindVtable::find(frame)?.describe)(frame)
}

pub fn is_bulk_row(frame: &[u8]) -> Result<bool, Error> {
    Ok(RowKindVtable::find(frame)?.is_bulk)
}

/// The keys of all rows that are loaded into memory. Unknown kinds are among them, to be refused.
pub fn resident_key_ranges() -> impl Iterator<Item = KeyRange> {
    let unknown = KeyRange::rows().from(EncodedTableKey::new(ROW_KINDS.len() as u8));
    let resident = ROW_KINDS.iter().filter(|kind| !kind.is_bulk);
    resident.map(RowKindVtable::key_range).chain([unknown])
}

/// Like [`resident_key_ranges`], without the kinds that grow with the traffic.
pub fn outline_key_ranges() -> impl Iterator<Item = KeyRange> {
    let large = [
        TurnRow::MESSAGE_TYPE,
        remote::PartnerTurnRow::MESSAGE_TYPE,
        DailyUsageTally::MESSAGE_TYPE,
        RequestNonce::MESSAGE_TYPE,
    ];
    let small = ROW_KINDS
        .iter()
        .filter(move |kind| !kind.is_bulk && !large.contains(&kind.wire_type));
    small.map(RowKindVtable::key_range)
}

impl RowKindVtable {
    const fn of<T: ReplicatedRow + 'static>() -> Self {
        Self {
            wire_type: T::MESSAGE_TYPE,
            is_bulk: T::IS_BULK_ROW,
            resident_rows: |state| {
                let mut rows = Vec::new();
                T::for_each_row(state, &mut |item| rows.push(EncodedRow::encode(item)));
                rows
            },
            texts: named_texts::<T>,
            load: |state, frame| decode::<T>(frame)?.load(state),
            describe: |frame| {
                let item = decode::<T>(frame)?;
                Ok(StoredRowMetadata {
                    key: rows::key(&item),
                    is_bulk: T::IS_BULK_ROW,
                    text: T::TEXT_REF_OF_ROW.map(|text| text(&item)),
                })
            },
        }
    }

    fn find(frame: &[u8]) -> Result<&'static Self, Error> {
        let wire_type = wire::type_of(frame)?;
        let index = usize::from(wire_type.wrapping_sub(FIRST_ROW_WIRE_TYPE));
        ROW_KINDS.get(index).ok_or(Error::UnknownKind(wire_type))
    }

    fn key_range(&self) -> KeyRange {
        EncodedTableKey::new((self.wire_type - FIRST_ROW_WIRE_TYPE) as u8).prefix_range()
    }
}

fn named_texts<T: ReplicatedRow + 'static>(state: &ReplicatedState) -> SealedTextRefIter<'_> {
    let Some(text) = T::TEXT_REF_OF_ROW else {
        return Box::new(std::iter::empty());
    };
    if T::IS_BULK_ROW {
        let rows = state
            .bulk
            .rows::<T>(EncodedTableKey::row::<T>().prefix_range());
        return Box::new(rows.map(move |row| text(&row)));
    }
    let mut texts = Vec::new();
    T::for_each_row(state, &mut |row| texts.push(text(row)));
    Box::new(texts.into_iter())
}

fn decode<T: ReplicatedRow>(frame: &[u8]) -> Result<T, Error> {
    let (item, length) = wire::decode::<T>(frame)?;
    if length != frame.len() {
        return Err(Error::TrailingBytes(frame.len() - length));
    }
    Ok(item)
}

impl ReplicatedState {
    /// Returns every row, in the order of their keys.
    pub fn rows(&self) -> impl Iterator<Item = EncodedRow> {
        ROW_KINDS.iter().flat_map(move |kind| {
            let stored = kind.is_bulk.then(|| self.bulk.entries(kind.key_range()));
            let stored = stored.into_iter().flatten().map(EncodedRow::from);
            stored.chain((kind.resident_rows)(self))
        })
    }

    /// Returns the fingerprint of all rows.
    pub fn digest(&self) -> StateDigest {
        let mut hasher = blob::Sha256Hasher::default();
        self.rows().for_each(|row| row.hash_into(&mut hasher));
        StateDigest {
            applied: self.applied_index,
            hash: hasher.finish(),
        }
    }

    /// Rebuilds the state of `site` as it was at `applied` from the values of its rows, in the order
    /// of their keys. Without any rows, the result is a new state. It keeps even bulk rows in memory.
    pub fn from_rows(
        site: SiteId,
        applied: u64,
        values: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Self, Error> {
        let mut state = ReplicatedState::new(site);
        state.applied_index = applied;
        for (index, value) in values.into_iter().enumerate() {
            let frame = value.as_ref();
            if index == 0 && wire::type_of(frame)? != StateCountersRow::MESSAGE_TYPE {
                return Err(Error::NoHead);
            }
            if is_bulk_row(frame)? {
                state
                    .bulk
                    .set(EncodedTableKey(describe_row(frame)?.key), frame);
            } else {
                state.load_row(frame)?;
            }
        }
        for entry in state.bulk.entries(KeyRange::rows()).collect::<Vec<_>>() {
            state.load_row(&entry.value)?;
        }
        Ok(state)
    }

    /// Loads a stored row into memory, or indexes it if it is a bulk row.
    pub fn load_row(&mut self, frame: &[u8]) -> Result<(), Error> {
        (RowKindVtable::find(frame)?.load)(self, frame)
    }

    /// Every text that exists, with its tenant.
    pub fn texts(&self) -> impl Iterator<Item = (TenantId, SealedTextId)> {
        let all = ROW_KINDS.iter().flat_map(move |kind| (kind.texts)(self));
        all.map(|(tenant, id, _)| (tenant, id))
    }

    /// The ids of all texts, sorted.
    #[cfg(test)]
    pub fn text_ids(&self) -> Vec<SealedTextId> {
        let mut ids: Vec<_> = self.texts().map(|(_, id)| id).collect();
        ids.sort_unstable();
        ids
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_type_of_a_row_is_its_place_among_the_kinds() {
        let types: Vec<u16> = ROW_KINDS.iter().map(|kind| kind.wire_type).collect();
        let places = FIRST_ROW_WIRE_TYPE..FIRST_ROW_WIRE_TYPE + ROW_KINDS.len() as u16;
        assert_eq!(types, places.collect::<Vec<_>>());
    }
}
