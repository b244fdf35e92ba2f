//! Tells creating a tenant or a project from changing one, which `set` and `create` both can do.

use serde_json::Value;

use crate::consent::{ConsentArgs, Loss};
use crate::names::FetchedResourceRows;

/// What the command's name says that its user wants.
#[derive(Debug, Clone, Copy)]
pub enum Intent {
    Create,
    CreateOrChange,
}

impl Intent {
    /// Asks for consent if `create` would change something, or `set` would create something under a mistyped name.
    pub async fn check(
        self,
        name: &str,
        request: &Value,
        existing: &FetchedResourceRows,
        consent: ConsentArgs,
        as_json: bool,
    ) -> anyhow::Result<()> {
        let loss = match (self, existing.find(name)) {
            (Self::Create, Some(row)) if changes_row(request, row) => {
                Some(Loss::new(format!("changes {name}, which exists already")))
            }
            // Without options, there is nothing to change.
            (Self::CreateOrChange, None) if given_options(request).next().is_some() => {
                existing.loss_by_typo(name)
            }
            _ => None,
        };
        if let Some(loss) = loss {
            return consent.require(loss, as_json).await;
        }
        existing.warn_if_similar(name);
        Ok(())
    }
}

fn changes_row(request: &Value, row: &Value) -> bool {
    given_options(request).any(|(field, value)| match value {
        // In a policy, null lifts a restriction.
        Value::Object(policy) => policy.iter().any(|(key, value)| row[field][key] != *value),
        // A listing leaves out a switch that is off.
        Value::Bool(false) => row[field] == true,
        _ => row[field] != *value,
    })
}

fn given_options(request: &Value) -> impl Iterator<Item = (&String, &Value)> {
    let fields = request.as_object().into_iter().flatten();
    fields.filter(|(field, value)| match value {
        Value::Object(policy) => !policy.is_empty(),
        // Null lifts a budget.
        _ => !value.is_null() || *field == "tokens_per_month",
    })
}
