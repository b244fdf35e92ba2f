//! The records of erasures on disk: their indexes, and what they cover.

use izar_common::blob;
use izar_common::id::{ItemId, ProjectId, TenantId, TurnId};
use izar_common::wire::{self, level};

use super::{ALL_ITEMS, DAY_MS, Erasure};
use crate::State;
use crate::base::journal::Step;
use crate::base::names::{self, ErasureName as Name, Scope};
use crate::base::rows::Replicated;
use crate::bulk::sums::{Bucket, Class};
use crate::bulk::{Index, Key};

/// What an erasure counts against its tenant's limit, which thereby limits their number.
const BYTES: i64 = 200;
/// For how many days an erasure counts if it is remembered for ever, as that of an item is. The limit then
/// bounds how fast they grow.
const CHARGED_DAYS: u64 = 30;

impl Erasure {
    /// What it adds to the digest that sites compare.
    pub(crate) fn summand(&self) -> (Bucket, u64) {
        let hash = blob::hash(&wire::to_bytes(self)).short();
        (Self::bucket(&self.name()), hash)
    }

    pub(crate) fn bucket(name: &Name) -> Bucket {
        match name.1 {
            Scope::Turn(turn) => Class::Erasures.bucket(turn.seed()),
            Scope::All(_) => Class::Erasures.bucket_by_name(&names::Name::Erasure(name.clone())),
        }
    }
}

impl State {
    /// The erasures that a restore must repeat.
    pub fn erasures(&self) -> impl Iterator<Item = Erasure> {
        self.bulk.rows(Key::row::<Erasure>().all())
    }

    pub(crate) fn erasure(&self, (project, scope): &Name) -> Option<Erasure> {
        let all = Key::row::<Erasure>().name(project.as_str());
        self.bulk.get(&match scope {
            Scope::All(tenant) => all.id(0).bytes(tenant.as_str().as_bytes()),
            Scope::Turn(turn) => all.id(turn.0),
        })
    }

    /// Whether an erasure names this turn.
    pub(crate) fn has_erasure(&self, project: &ProjectId, turn: TurnId) -> bool {
        let all = Key::row::<Erasure>().name(project.as_str());
        self.bulk.has(&all.id(turn.0))
    }

    /// The latest erasure of a whole project.
    pub(crate) fn project_erasure(
        &self,
        tenant: &TenantId,
        project: &ProjectId,
    ) -> Option<Erasure> {
        self.erasure(&(project.clone(), Scope::All(tenant.clone())))
    }

    /// Whether an item was erased, alone or with all of its project.
    pub(crate) fn covers_item(&self, tenant: &TenantId, project: &ProjectId, id: ItemId) -> bool {
        self.item_erasure(tenant, project, id).is_some()
    }

    /// The earliest time for the id of a new item. An erasure from before feature level 3 covers items by
    /// that time, and its clock may have been ahead.
    pub fn earliest_item_ms(&self, project: &ProjectId) -> u64 {
        let all = self.erasure(&(project.clone(), Scope::Turn(ALL_ITEMS)));
        all.map_or(0, |all| all.at_ms + 1)
    }

    pub(crate) fn item_erasure(
        &self,
        tenant: &TenantId,
        project: &ProjectId,
        id: ItemId,
    ) -> Option<Erasure> {
        let named = |turn| self.erasure(&(project.clone(), Scope::Turn(turn)));
        let covers = |all: &Erasure| all.tenant == *tenant && id.0.ms() <= all.at_ms;
        named(id.0).or_else(|| named(ALL_ITEMS).filter(covers))
    }

    /// The erasures that expire at `ms` or earlier, oldest first.
    pub(crate) fn erasures_ending_by(&self, ms: u64) -> impl Iterator<Item = Erasure> {
        let index = Index::ErasureExpiry;
        let span = index.key().all().through(index.key().number(ms));
        self.bulk.entries(span).filter_map(|entry| {
            let mut fields = entry.fields();
            fields.number();
            self.bulk.get(&Key::row::<Erasure>().bytes(fields.rest()))
        })
    }

    /// The bytes of a tenant's erasures that no longer count against its limit.
    pub(crate) fn refunded_bytes(&self, tenant: &TenantId) -> u64 {
        let all = self
            .bulk
            .count(&Index::Permanent.key().name(tenant.as_str()));
        if all == 0 || self.level() < level::SECOND {
            return 0;
        }
        let first_charged =
            (self.not_ahead(self.head.latest).ms() / DAY_MS).saturating_sub(CHARGED_DAYS);
        let days = Index::PermanentByDay.key().name(tenant.as_str());
        let recent = days.clone().all().from(days.number(first_charged));
        let charged: u64 = self.bulk.entries(recent).map(|day| day.count()).sum();
        (all - charged) * BYTES.unsigned_abs()
    }

    /// Stores an erasure in place of any other with its name, and sends it to the other site.
    pub(crate) fn record_erasure(&mut self, step: &mut Step, erasure: &Erasure) {
        self.forget_erasure(step, erasure.name());
        self.bulk.save(step, erasure);
        step.send(erasure);
        self.index_erasure(erasure, 1);
        self.head.last_erasure = step.index;
    }

    pub(crate) fn forget_erasure(&mut self, step: &mut Step, name: Name) {
        if let Some(erasure) = self.erasure(&name) {
            self.bulk.delete(step, &erasure);
            step.unsend(&erasure);
            self.index_erasure(&erasure, -1);
        }
    }

    /// `sign` is 1 to add the entries of an erasure, and -1 to remove them.
    pub(super) fn index_erasure(&mut self, erasure: &Erasure, sign: i64) {
        self.bulk.charge(&erasure.tenant, sign * BYTES);
        self.bulk.toggle(erasure.summand());
        if erasure.expires_ms == u64::MAX {
            let tenant = erasure.tenant.as_str();
            let days = Index::PermanentByDay.key().name(tenant);
            self.bulk.add(days.number(erasure.at_ms / DAY_MS), sign);
            self.bulk.add(Index::Permanent.key().name(tenant), sign);
        } else {
            let time = Index::ErasureExpiry.key().number(erasure.expires_ms);
            self.bulk.mark(time.bytes(erasure.id().as_ref()), sign > 0);
        }
    }
}
