//! The filters of `izar audit search` and `izar audit tail`, and the paging through what they find.

use clap::Args;
use izar_admin_types::audit::rows::{AuditRow, AuditRowKind, AuditRowPage};
use izar_admin_types::audit::{
    AuditEvent, AuditSearchEntry, AuditSearchPage, AuditTrailPosition, MAX_AUDIT_PAGE_RECORDS,
};
use izar_client::admin::percent_encode;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::keys::ApiKeyRef;
use crate::names::require_known;
use crate::{GlobalArgs, period};

/// Records must match all options that are given.
#[derive(Debug, Args)]
pub struct AuditFilterArgs {
    #[command(flatten)]
    scope: AuditScopeArgs,
    /// Only the calls with this key, and the changes to it: its id, access key or secret; `-` reads it from standard input
    #[arg(long)]
    key: Option<String>,
    /// Only the acts of this administrator: a user's name, or a key's id
    #[arg(long, value_name = "NAME")]
    actor: Option<String>,
    /// Only the turns and refusals of this end user, by the name that the application sent; write `--user=-x` if it begins with a dash
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Only requests that named this route as their model
    #[arg(long, value_name = "NAME")]
    route: Option<String>,
    /// Only requests that were meant for this hosted provider
    #[arg(long, value_name = "NAME")]
    provider: Option<String>,
    /// Only requests of projects that had this guard service
    #[arg(long, value_name = "NAME")]
    guard: Option<String>,
    /// Only the requests for this deployment or hosted model, and the changes to it
    #[arg(long, visible_alias = "model", value_name = "NAME")]
    deployment: Option<String>,
    /// Only rows of this kind: request, refused, failed, change, read or event
    #[arg(long)]
    kind: Option<AuditRowKind>,
    /// HTTP status, such as 429 or 5xx
    #[arg(long)]
    status: Option<String>,
    /// Request id, from the X-Request-Id header or an answer
    #[arg(long)]
    request: Option<String>,
    /// Only records of this event, such as turn_opened, turn_closed, called or administered
    #[arg(long)]
    event: Option<String>,
    /// Only records of this site
    #[arg(long)]
    site: Option<String>,
}

/// The filters that an export has too.
#[derive(Debug, Args)]
pub struct AuditScopeArgs {
    /// From this date (UTC) or time, such as 2026-12-24 or 2026-12-24T09:30:00+08:00; 1h and 7d count back from now
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Before this date or time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Only records of this tenant and its projects
    #[arg(long)]
    tenant: Option<String>,
    /// Only records of this project and its keys
    #[arg(long)]
    project: Option<String>,
}

/// A page of records or of rows.
pub trait AuditPage: DeserializeOwned {
    type Item;
    const PATH: &str;

    /// Its items, and where the next page begins.
    fn into_parts(self) -> (Vec<Self::Item>, Option<AuditTrailPosition>);
}

impl AuditFilterArgs {
    /// Checks the period, and replaces a key's secret by its id.
    pub async fn prepare(&mut self, globals: &GlobalArgs) -> anyhow::Result<()> {
        self.scope.check()?;
        if let Some(key) = &mut self.key {
            *key = ApiKeyRef::from_argument(key)?
                .resolve_id(&globals.admin())
                .await?;
        }
        Ok(())
    }

    /// Whether it asks for single records, which rows would join.
    pub fn names_records(&self) -> bool {
        self.request.is_some() || self.event.is_some()
    }

    /// Passes up to `limit` items to `on_page`, newest first and a page at a time. Returns whether there are more.
    pub async fn for_each_page<P: AuditPage>(
        &self,
        limit: usize,
        globals: &GlobalArgs,
        mut on_page: impl FnMut(Vec<P::Item>) -> anyhow::Result<()>,
    ) -> anyhow::Result<bool> {
        let mut found = 0;
        let mut next = Some(AuditTrailPosition::END);
        while let Some(before) = next.filter(|_| found <= limit) {
            let room = limit - found;
            // One more shows whether the list is cut.
            let count = room.min(MAX_AUDIT_PAGE_RECORDS as usize - 1) + 1;
            let paging = format!("before={before}&limit={count}");
            let mut items;
            (items, next) = self.fetch_page::<P>(&paging, globals).await?.into_parts();
            found += items.len();
            if found == 0 && next.is_none() {
                self.check_names(globals).await?;
            }
            items.truncate(room);
            on_page(items)?;
        }
        Ok(found > limit)
    }

    /// Fails for a mistyped name. Records outlast what they name, so call it only if nothing was found. The controller
    /// checks the tenant and the project.
    pub async fn check_names(&self, globals: &GlobalArgs) -> anyhow::Result<()> {
        // Serde's error message lists all valid events.
        if let Some(event) = &self.event
            && let Err(error) = serde_json::from_value::<AuditEvent>(json!({"event": event}))
            && let Some(choices) = error.to_string().strip_prefix("unknown variant ")
        {
            anyhow::bail!("there is no event {choices}");
        }
        for (kind, name) in [
            ("key", &self.key),
            ("model", &self.deployment),
            ("site", &self.site),
        ] {
            require_known(kind, name.as_deref(), globals).await?;
        }
        Ok(())
    }

    pub async fn fetch_page<P: AuditPage>(
        &self,
        paging: &str,
        globals: &GlobalArgs,
    ) -> anyhow::Result<P> {
        let fields = encode_parameters(&[
            ("key", &self.key),
            ("deployment", &self.deployment),
            ("kind", &self.kind.map(|kind| kind.to_string())),
            ("actor", &self.actor),
            ("status", &self.status),
            ("request", &self.request),
            ("event", &self.event),
            ("route", &self.route),
            ("provider", &self.provider),
            ("guard", &self.guard),
            ("site", &self.site),
        ]);
        let scope = self.scope.query_parameters();
        let path = globals.listing_path(&format!("{}?{scope}{fields}{paging}", P::PATH));
        let page: anyhow::Result<P> = match &self.user {
            Some(user) => globals.admin().post(&path, &json!({"user": user})).await,
            None => globals.admin().get(&path).await,
        };
        page.map_err(|error| globals.suggest_stale(error))
    }
}

impl AuditScopeArgs {
    pub fn check(&self) -> anyhow::Result<()> {
        period::check(&self.since, &self.until, false)
    }

    /// Each is followed by `&`.
    pub fn query_parameters(&self) -> String {
        encode_parameters(&[
            ("since", &self.since),
            ("until", &self.until),
            ("tenant", &self.tenant),
            ("project", &self.project),
        ])
    }
}

impl AuditPage for AuditSearchPage {
    type Item = AuditSearchEntry;
    const PATH: &str = "/v1/audit/records";

    fn into_parts(self) -> (Vec<AuditSearchEntry>, Option<AuditTrailPosition>) {
        let next = self.next_position();
        (self.records, next)
    }
}

impl AuditPage for AuditRowPage {
    type Item = AuditRow;
    const PATH: &str = "/v1/audit/rows";

    fn into_parts(self) -> (Vec<AuditRow>, Option<AuditTrailPosition>) {
        (self.rows, self.next)
    }
}

/// Encodes the fields that are set as query parameters, each followed by `&`.
fn encode_parameters(fields: &[(&str, &Option<String>)]) -> String {
    let write = |(name, value): &(&str, &Option<String>)| {
        Some(format!("{name}={}&", percent_encode(value.as_ref()?)))
    };
    fields.iter().filter_map(write).collect()
}
