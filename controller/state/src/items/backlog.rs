//! The documents and jobs that have neither a result nor a failure, by tenant and age.

use izar_common::id::{ItemId, ProjectId, SiteId, TenantId};

use super::index::item_id;
use super::{Class, Item, Kind};
use crate::State;
use crate::bulk::{Entry, Index, Key};

/// How many hidden items a look at a backlog passes over. Work behind more waits until they are dropped.
const HIDDEN_LIMIT: usize = 100;

impl State {
    /// The result of a document or a job, or else its failure.
    pub fn ending(&self, item: &Item) -> Option<Item> {
        [Class::Passages, Class::Adapter, Class::Failure]
            .into_iter()
            .find_map(|class| self.children(&item.project, item.id, class).next())
    }

    /// The tenants that have unfinished documents, or jobs.
    pub fn tenants_with_backlog(&self, class: Class) -> Vec<TenantId> {
        self.distinct(
            &prefix(class),
            |entry| read(entry).0,
            |key, tenant| key.name(tenant.as_str()),
        )
    }

    /// A tenant's oldest documents, or jobs, that this site has to work on.
    pub fn backlog(&self, class: Class, tenant: &TenantId, limit: usize) -> Vec<Item> {
        let of_tenant = prefix(class).name(tenant.as_str());
        let sites = self.distinct(
            &of_tenant,
            |entry| read(entry).1,
            |key, site| key.name(site.as_str()),
        );
        let entry_limit = match self.has_pending_erasures() {
            true => limit.saturating_add(HIDDEN_LIMIT),
            false => usize::MAX,
        };
        let mut oldest = Vec::new();
        for site in sites.iter().filter(|site| self.works_for(site)) {
            let entries = self
                .bulk
                .entries(of_tenant.clone().name(site.as_str()).all());
            let items = entries.take(entry_limit).filter_map(|entry| {
                let (_, _, id, project) = read(&entry);
                self.item(&project, id)
            });
            oldest.extend(items.take(limit));
        }
        oldest.sort_unstable_by_key(|item| item.id);
        oldest.truncate(limit);
        oldest
    }

    /// Whether this site does the work that was ordered at a site.
    pub(super) fn works_for(&self, site: &SiteId) -> bool {
        self.partner().is_none_or(|partner| partner.site != *site) || self.is_partner_lost()
    }

    pub(super) fn is_in_backlog(&self, project: &ProjectId, id: ItemId) -> bool {
        self.whole_item(project, id)
            .is_some_and(|item| self.bulk.has(&key(&item)))
    }

    pub(super) fn index_in_backlog(&mut self, item: &Item) {
        if matches!(item.kind, Kind::Document | Kind::Job) {
            let is_open = self.is_whole(&item.project, item.id) && self.ending(item).is_none();
            self.bulk.mark(key(item), is_open);
        } else if item.kind.is_ending()
            && let Some(parent) = item.owners.last()
            && let Some(parent) = self.whole_item(&item.project, *parent)
            && !parent.kind.is_ending()
        {
            self.index_in_backlog(&parent);
        }
    }
}

fn prefix(class: Class) -> Key {
    Index::Backlog.key().bytes(&[class as u8])
}

fn key(item: &Item) -> Key {
    prefix(item.kind.class())
        .name(item.tenant.as_str())
        .name(item.site.as_str())
        .id(item.id.0.0)
        .name(item.project.as_str())
}

fn read(entry: &Entry) -> (TenantId, SiteId, ItemId, ProjectId) {
    let mut fields = entry.fields();
    let _class = fields.byte();
    (
        fields.name(),
        fields.name(),
        item_id(fields.id()),
        fields.name(),
    )
}
