//! The records of erasures on disk: their indexes, and what they cover.

use izar_common::blob;
use izar_common::id::{ItemId, ProjectId, TenantId, TurnId};
use izar_common::wire::{self, level};
use izar_tables::sums::{AntiEntropyBucket, CrossSiteRowCategory};
use izar_tables::{EncodedTableKey, SecondaryIndexKind};

use super::{DAY_MS, ERASE_ALL_ITEMS_ID, ErasureRecord};
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::{self, ErasureId, ErasureKeyScope};
use crate::base::rows::ReplicatedRow;

/// What an erasure counts against its tenant's storage limit, which thereby limits the number of erasures.
const CHARGED_BYTES_PER_ERASURE: i64 = 200;
/// For how many days an erasure counts against the storage limit if it is remembered for ever, as that of an item is.
/// The limit then bounds how fast such erasures grow.
const ERASURE_STORAGE_CHARGE_DAYS: u64 = 30;

impl ErasureRecord {
    /// What the erasure adds to the digest that sites compare.
    pub(crate) fn digest_contribution(&self) -> (AntiEntropyBucket, u64) {
        let hash = blob::hash(&wire::to_bytes(self)).short();
        (Self::digest_bucket(&self.erasure_id()), hash)
    }

    pub(crate) fn digest_bucket(erasure_id: &ErasureId) -> AntiEntropyBucket {
        match erasure_id.1 {
            ErasureKeyScope::Turn(turn) => CrossSiteRowCategory::Erasures.bucket(turn.seed()),
            ErasureKeyScope::All(_) => CrossSiteRowCategory::Erasures
                .bucket_by_name(&names::CrossSiteRowId::Erasure(erasure_id.clone())),
        }
    }
}

impl ReplicatedState {
    /// The erasures that a restore must repeat.
    pub fn erasures(&self) -> impl Iterator<Item = ErasureRecord> {
        self.bulk
            .rows(EncodedTableKey::row::<ErasureRecord>().prefix_range())
    }

    pub(crate) fn erasure(&self, (project, scope): &ErasureId) -> Option<ErasureRecord> {
        let prefix = EncodedTableKey::row::<ErasureRecord>().name(project.as_str());
        self.bulk.get(&match scope {
            ErasureKeyScope::All(tenant) => prefix.id(0).bytes(tenant.as_str().as_bytes()),
            ErasureKeyScope::Turn(turn) => prefix.id(turn.0),
        })
    }

    /// Whether an erasure names this turn.
    pub(crate) fn has_erasure(&self, project: &ProjectId, turn: TurnId) -> bool {
        let prefix = EncodedTableKey::row::<ErasureRecord>().name(project.as_str());
        self.bulk.has(&prefix.id(turn.0))
    }

    /// The latest erasure of a whole project.
    pub(crate) fn project_erasure(
        &self,
        tenant: &TenantId,
        project: &ProjectId,
    ) -> Option<ErasureRecord> {
        self.erasure(&(project.clone(), ErasureKeyScope::All(tenant.clone())))
    }

    /// Whether an item was erased, alone or with all of its project.
    pub(crate) fn is_item_erased(
        &self,
        tenant: &TenantId,
        project: &ProjectId,
        id: ItemId,
    ) -> bool {
        self.item_erasure(tenant, project, id).is_some()
    }

    /// The earliest time for the id of a new item. An erasure from before feature level 3 covers items by
    /// that time, and its clock may have been ahead.
    pub fn earliest_item_ms(&self, project: &ProjectId) -> u64 {
        let erasure = self.erasure(&(project.clone(), ErasureKeyScope::Turn(ERASE_ALL_ITEMS_ID)));
        erasure.map_or(0, |erasure| erasure.at_ms + 1)
    }

    /// The erasure that names an item, or that covers it by its time.
    pub fn item_erasure(
        &self,
        tenant: &TenantId,
        project: &ProjectId,
        id: ItemId,
    ) -> Option<ErasureRecord> {
        let erasure_of = |turn| self.erasure(&(project.clone(), ErasureKeyScope::Turn(turn)));
        let covers =
            |erasure: &ErasureRecord| erasure.tenant == *tenant && id.0.ms() <= erasure.at_ms;
        erasure_of(id.0).or_else(|| erasure_of(ERASE_ALL_ITEMS_ID).filter(covers))
    }

    /// The erasures that expire at `ms` or earlier, oldest first.
    pub(crate) fn erasures_expiring_by(&self, ms: u64) -> impl Iterator<Item = ErasureRecord> {
        let index = SecondaryIndexKind::ErasureExpiry;
        let span = index.key().prefix_range().through(index.key().number(ms));
        self.bulk.entries(span).filter_map(|entry| {
            let mut fields = entry.fields();
            fields.number();
            self.bulk
                .get(&EncodedTableKey::row::<ErasureRecord>().bytes(fields.rest()))
        })
    }

    /// The bytes of a tenant's erasures that no longer count against its limit.
    pub(crate) fn refunded_erasure_bytes(&self, tenant: &TenantId) -> u64 {
        let permanent = self.bulk.count(
            &SecondaryIndexKind::PermanentErasures
                .key()
                .name(tenant.as_str()),
        );
        if permanent == 0 || self.level() < level::FEATURE_LEVEL_2 {
            return 0;
        }
        let first_charged_day = (self.clamp_future_time(self.head.latest_change_time).ms()
            / DAY_MS)
            .saturating_sub(ERASURE_STORAGE_CHARGE_DAYS);
        let days = SecondaryIndexKind::PermanentErasuresByDay
            .key()
            .name(tenant.as_str());
        let recent = days
            .clone()
            .prefix_range()
            .from(days.number(first_charged_day));
        let charged: u64 = self.bulk.entries(recent).map(|day| day.count()).sum();
        (permanent - charged) * CHARGED_BYTES_PER_ERASURE.unsigned_abs()
    }

    /// Stores an erasure, replacing any other with its id, and sends it to the other site.
    pub(crate) fn record_erasure(&mut self, journal: &mut ApplyJournal, erasure: &ErasureRecord) {
        self.forget_erasure(journal, erasure.erasure_id());
        self.bulk.save(journal, erasure);
        journal.queue_for_partner(erasure);
        self.index_erasure(erasure, 1);
        self.head.last_erasure_index = journal.index;
    }

    pub(crate) fn forget_erasure(&mut self, journal: &mut ApplyJournal, erasure_id: ErasureId) {
        if let Some(erasure) = self.erasure(&erasure_id) {
            self.bulk.delete(journal, &erasure);
            journal.unqueue_for_partner(&erasure);
            self.index_erasure(&erasure, -1);
        }
    }

    /// `sign` is 1 to add the entries of an erasure, and -1 to remove them.
    pub(super) fn index_erasure(&mut self, erasure: &ErasureRecord, sign: i64) {
        self.bulk
            .charge(&erasure.tenant, sign * CHARGED_BYTES_PER_ERASURE);
        self.bulk.toggle_digest_hash(erasure.digest_contribution());
        if erasure.expires_ms == u64::MAX {
            let tenant = erasure.tenant.as_str();
            let days = SecondaryIndexKind::PermanentErasuresByDay
                .key()
                .name(tenant);
            self.bulk
                .add_to_counter(days.number(erasure.at_ms / DAY_MS), sign);
            self.bulk.add_to_counter(
                SecondaryIndexKind::PermanentErasures.key().name(tenant),
                sign,
            );
        } else {
            let time = SecondaryIndexKind::ErasureExpiry
                .key()
                .number(erasure.expires_ms);
            self.bulk
                .set_presence(time.bytes(erasure.id().as_ref()), sign > 0);
        }
    }
}
