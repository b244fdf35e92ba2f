//! Lists the existing resources of one kind, so that a command can tell whether it creates or changes something.

use izar_client::admin::AdminClient;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::similar;
use crate::consent::Loss;

/// A kind of resource that has names and a listing in the admin API.
#[derive(Debug, Clone, Copy)]
pub struct ResourceKind {
    /// What stands before its name in a sentence.
    noun: &'static str,
    path: &'static str,
    /// A JSON pointer to the listing's rows.
    rows_pointer: &'static str,
    /// The fields of a row that hold a name, or a list of names.
    name_fields: &'static [&'static str],
}

/// The rows of a listing; `None` if it could not be read.
pub struct FetchedResourceRows {
    kind: ResourceKind,
    rows: Option<Vec<Value>>,
}

#[rustfmt::skip]
impl ResourceKind {
    pub const AGENT: Self = Self::new("agent", "agents", "/agents", &["agent"]);
    pub const ALIAS: Self = Self::new("alias", "deployments", "/deployments", &["aliases"]);
    pub const CONTROLLER: Self = Self::new("controller", "controllers", "/controllers", &["node"]);
    pub const DEPLOYMENT: Self = Self::new("deployment", "deployments", "/deployments", &["name"]);
    pub const GUARD: Self = Self::new("the guard of", "guards", "/guards", &["project"]);
    pub const LEGAL_HOLD: Self = Self::new("legal hold", "audit/holds", "/holds", &["name"]);
    pub const HOSTED_MODEL: Self = Self::new("hosted model", "providers", "", &["models"]);
    pub const API_KEY: Self = Self::new("key", "keys", "/keys", &["id", "access_key"]);
    pub const MODEL: Self = Self::new("model", "models", "/models", &["name"]);
    pub const PROJECT: Self = Self::new("project", "projects", "/projects", &["id"]);
    pub const PROVIDER: Self = Self::new("provider", "providers", "", &["name"]);
    pub const ROUTE: Self = Self::new("route", "routes", "", &["name"]);
    pub const ALERT_RULE: Self = Self::new("rule", "alerts/rules", "", &["name"]);
    pub const TENANT: Self = Self::new("tenant", "tenants", "/tenants", &["id"]);
    pub const WORD_LIST: Self = Self::new("the word list of", "filters", "/filters", &["project"]);
}

impl ResourceKind {
    /// The rows for a message. This waits for no quorum, and a failure stops no command.
    pub async fn list(self, admin: &AdminClient) -> FetchedResourceRows {
        let listing = admin.get(&format!("/v1/{}?stale=true", self.path)).await;
        self.rows_of(listing.ok())
    }

    /// The current rows, for deciding whether a change needs consent.
    pub async fn read(self, admin: &AdminClient) -> anyhow::Result<FetchedResourceRows> {
        let listing = admin.get(&format!("/v1/{}", self.path)).await?;
        Ok(self.rows_of(Some(listing)))
    }

    fn rows_of(self, listing: Option<Value>) -> FetchedResourceRows {
        let rows = |mut listing: Value| {
            listing
                .pointer_mut(self.rows_pointer)?
                .as_array_mut()
                .map(std::mem::take)
        };
        FetchedResourceRows {
            kind: self,
            rows: listing.and_then(rows),
        }
    }

    const fn new(
        noun: &'static str,
        path: &'static str,
        rows_pointer: &'static str,
        name_fields: &'static [&'static str],
    ) -> Self {
        Self {
            noun,
            path,
            rows_pointer,
            name_fields,
        }
    }

    fn names(self, row: &Value) -> impl Iterator<Item = &str> {
        let values = self
            .name_fields
            .iter()
            .flat_map(move |field| match &row[*field] {
                Value::Array(several) => several.as_slice(),
                one => std::slice::from_ref(one),
            });
        values.filter_map(Value::as_str)
    }
}

impl FetchedResourceRows {
    pub fn was_read(&self) -> bool {
        self.rows.is_some()
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.rows().flat_map(|row| self.kind.names(row))
    }

    pub fn rows(&self) -> impl Iterator<Item = &Value> {
        self.rows.iter().flatten()
    }

    pub fn find(&self, name: &str) -> Option<&Value> {
        self.rows()
            .find(|row| self.kind.names(row).any(|row_name| row_name == name))
    }

    pub fn parse<T: DeserializeOwned>(&self, name: &str) -> serde_json::Result<Option<T>> {
        self.find(name).map(T::deserialize).transpose()
    }

    /// The line that says what a command has done since this listing. `new_row` is the row after the command.
    pub fn describe_outcome(&self, name: &str, new_row: &impl Serialize) -> String {
        let noun = self.kind.noun;
        match self.find(name) {
            None if self.rows.is_none() => format!("saved {noun} {name}\n"),
            None => format!("created {noun} {name}\n"),
            Some(old_row)
                if serde_json::to_value(new_row).is_ok_and(|new_row| new_row == *old_row) =>
            {
                format!("{noun} {name} is unchanged\n")
            }
            Some(_) => format!("changed {noun} {name}\n"),
        }
    }

    /// Warns if a name is new, and close to a listed one.
    pub fn warn_if_similar(&self, name: &str) {
        if self.find(name).is_none() {
            super::warn_if_similar(self.kind.noun, name, self.names());
        }
    }

    /// What is at stake if a command that also changes things is given a new name that is close to a listed one.
    pub fn loss_by_typo(&self, name: &str) -> Option<Loss> {
        let meant = similar::meant_for_new(name, self.names());
        let meant = meant.filter(|_| self.find(name).is_none())?;
        let noun = self.kind.noun;
        Some(Loss::new(format!(
            "creates {noun} {name}, and does not change {noun} {meant}"
        )))
    }
}
