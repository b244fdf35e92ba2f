//! Decides whether a record matches a search or belongs into an export.
//!
//! Most records name their project. A change of a key names only the key, and few records name their tenant, so the
//! configuration supplies those. For a key that was deleted, the trail does, which blocks on the disk.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::ControlFlow;

use izar_admin_types::audit::ChangeTargetKind;
use izar_consensus::store::StoreReader;
use izar_state::ApiKey;
use izar_state::audit::{AuditEvent, AuditRecordFrame, AuditRecordLeadingFields};
use memchr::memmem::Finder;

use super::index::AuditIndexStore;
use super::search::{self, AuditScanStart, AuditSearchQuery};
use super::search_fields::AuditSearchFields;
use super::users::EndUserAuditRecordMatcher;

/// Compares records with one query.
pub(super) struct AuditRecordMatcher<'a> {
    disk: &'a StoreReader,
    indexes: &'a AuditIndexStore,
    query: &'a AuditSearchQuery,
    project_name: Option<Finder<'a>>,
    /// The project of each key that the configuration lacks. It is read when it is first needed.
    former_keys: Option<HashMap<String, String>>,
}

impl<'a> AuditRecordMatcher<'a> {
    pub fn new(
        disk: &'a StoreReader,
        indexes: &'a AuditIndexStore,
        query: &'a AuditSearchQuery,
    ) -> Self {
        Self {
            disk,
            indexes,
            query,
            project_name: query.project.as_ref().map(Finder::new),
            former_keys: None,
        }
    }

    /// Returns the record's fields if it matches.
    pub fn select<'f>(
        &mut self,
        frame: &AuditRecordFrame<'f>,
    ) -> anyhow::Result<Option<AuditSearchFields<'f>>> {
        let query = self.query;
        // These fields cost almost nothing to read.
        if let Some(leading) = AuditRecordLeadingFields::parse(frame.payload())
            && !(query.overlaps_period(leading.ms, leading.ms)
                && is(&query.event, Some(leading.event))
                && self.may_be_of_project(leading.event, frame.payload()))
        {
            return Ok(None);
        }
        let fields = self.fields(frame)?;
        let is_match = self.matches_fields(&fields) && self.matches_facts(frame, &fields)?;
        Ok(is_match.then_some(fields))
    }

    /// A record's fields, with the project of the key that it has changed.
    pub fn fields<'f>(
        &mut self,
        frame: &AuditRecordFrame<'f>,
    ) -> anyhow::Result<AuditSearchFields<'f>> {
        let mut fields = AuditSearchFields::parse(frame)?;
        if fields.project.is_none()
            && let Some(key) = fields.changed(ChangeTargetKind::Key)
        {
            fields.project = self.project_of_key(key)?.map(Cow::Owned);
        }
        Ok(fields)
    }

    /// Most records are openings and ends of turns. Those name their project, and a name has no escapes.
    fn may_be_of_project(&self, event: &str, json: &[u8]) -> bool {
        !matches!(event, "turn_opened" | "turn_closed")
            || (self.project_name.as_ref()).is_none_or(|name| name.find(json).is_some())
    }

    fn matches_fields(&self, fields: &AuditSearchFields<'_>) -> bool {
        use ChangeTargetKind as Kind;
        let query = self.query;
        let is_target = |name, kind| is(name, fields.changed(kind));
        let is_model = is(&query.deployment, fields.model)
            || [Kind::Deployment, Kind::Model, Kind::Route]
                .into_iter()
                .any(|kind| is_target(&query.deployment, kind));
        is(&query.site, Some(fields.site))
            && is(&query.event, Some(fields.event))
            && is(&query.project, fields.project.as_deref())
            && (query.tenant.is_none() || query.tenant.as_deref() == self.tenant_of(fields))
            && (is(&query.key, fields.key) || is_target(&query.key, Kind::Key))
            && is_model
            && self.matches_actor(fields.actor.as_deref())
            && query.matches_status(fields.status)
            && query.kind.is_none_or(|kind| kind == fields.kind)
            && query.overlaps_period(fields.ms, fields.ms)
            && match fields.request {
                Some(id) => query.may_want_requests(id, id) && query.overlaps_arrivals(id, id),
                None => query.requests.is_empty() && query.arrived_ms.is_none(),
            }
    }

    fn matches_facts(
        &self,
        frame: &AuditRecordFrame<'_>,
        fields: &AuditSearchFields<'_>,
    ) -> anyhow::Result<bool> {
        let query = self.query;
        if !query.has_routing_filter() {
            return Ok(true);
        }
        if query.event.is_none() && !matches!(fields.event, "turn_opened" | "called") {
            return Ok(false);
        }
        let event = frame.record()?.what;
        let facts = search::routing_facts(&event);
        let project = fields.project.as_deref().unwrap_or_default();
        let is_user = |matcher: &EndUserAuditRecordMatcher| {
            let tenant = match &event {
                AuditEvent::TurnOpened { opening } => Some(&opening.tenant),
                _ => matcher.tenant_of(project),
            };
            let named = tenant.zip(facts.user);
            named.is_some_and(|(tenant, user)| matcher.digests(tenant, project).contains(&user))
        };
        Ok(is(&query.route, facts.route.as_deref())
            && is(&query.provider, facts.provider.as_deref())
            && is(&query.guard, facts.guard.as_deref())
            && query.user.as_ref().is_none_or(is_user))
    }

    fn matches_actor(&self, actor: Option<&str>) -> bool {
        let (Some(expected), Some(actor)) = (&self.query.actor, actor) else {
            return self.query.actor.is_none();
        };
        let short = actor.rsplit_once(" (").map_or(actor, |(name, _)| name);
        let bare = short.split_once(':').map_or(short, |(_, name)| name);
        [actor, short, bare].contains(&expected.as_str())
    }

    /// The key decides before the project, because two sites that were apart can give one project different tenants.
    fn tenant_of<'s>(&'s self, fields: &'s AuditSearchFields<'_>) -> Option<&'s str> {
        let key = match fields.actor {
            Some(_) => fields.changed(ChangeTargetKind::Key),
            None => fields.key,
        };
        let of_key = || Some(self.known_key(key?)?.tenant.as_str());
        let of_project = || {
            let projects = &self.query.config.as_ref()?.projects;
            Some(projects.get(fields.project.as_deref()?)?.tenant.as_str())
        };
        fields
            .tenant
            .or(fields.changed(ChangeTargetKind::Tenant))
            .or_else(of_key)
            .or_else(of_project)
    }

    fn known_key(&self, id: &str) -> Option<&'a ApiKey> {
        self.query.config.as_ref()?.keys.get(id)
    }

    fn project_of_key(&mut self, id: &str) -> anyhow::Result<Option<String>> {
        if let Some(key) = self.known_key(id) {
            return Ok(Some(key.project.to_string()));
        }
        if self.query.config.is_some() && self.former_keys.is_none() {
            self.former_keys = Some(self.read_former_keys()?);
        }
        Ok(self
            .former_keys
            .as_ref()
            .and_then(|keys| keys.get(id).cloned()))
    }

    /// A key's creation may have expired, but the act that deleted it is newer than all its other changes.
    fn read_former_keys(&self) -> anyhow::Result<HashMap<String, String>> {
        let acts = AuditSearchQuery {
            event: Some("administered".to_owned()),
            ..AuditSearchQuery::default()
        };
        let mut keys = HashMap::new();
        let start = AuditScanStart::FROM_NEWEST;
        search::scan(self.disk, self.indexes, &acts, start, |_, frame| {
            let fields = AuditSearchFields::parse(frame)?;
            if let Some(key) = fields.changed(ChangeTargetKind::Key)
                && let Some(project) = &fields.project
                && self.known_key(key).is_none()
            {
                keys.insert(key.to_owned(), project.to_string());
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(keys)
    }
}

fn is(expected: &Option<String>, name: Option<&str>) -> bool {
    expected.is_none() || expected.as_deref() == name
}
