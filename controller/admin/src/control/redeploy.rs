//! Changes existing deployments. Settings that a request does not name stay unchanged, and the response lists each
//! changed setting with its old and new value.

use axum::Json;
use axum::extract::{Path, State};
use izar_admin_types::{DeployResult, SettingChange};
use izar_common::id::DeploymentId;
use izar_inference::sampling;
use izar_state::command::Command;
use izar_state::preconditions::CommandPrecondition;
use izar_state::{Deployment, MAX_DEPLOYMENT_REPLICAS, ReplicatedConfig};
use izar_text::Defaults;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::error::Error;
use super::proposals::{UnreadJsonBody, check_range, read_json, retry_on_conflict};
use super::{ControlApi, ControlApiState, options};
use crate::describe;

/// Fields that are groups of settings. Any other structured field is a single setting.
const NESTED_DEPLOYMENT_SETTING_FIELDS: [&str; 2] = ["engine", "constraints"];

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Scale {
    replicas: u32,
}

/// Changes only the number of replicas.
pub async fn scale(
    State(control): ControlApiState,
    Path(name): Path<String>,
    body: UnreadJsonBody<Scale>,
) -> Result<Json<DeployResult>, Error> {
    let id = DeploymentId::new(&name).map_err(|e| Error::Invalid(format!("name: {e}")))?;
    let request = read_json(body).await?;
    control
        .propose_deployment(|config| Ok((scaled_deployment(&id, &request, config)?, Vec::new())))
        .await
}

impl ControlApi {
    /// Proposes the deployment that `build` makes from the current configuration. If another change comes first,
    /// `build` runs again. It also returns notes for the operator.
    pub(super) async fn propose_deployment(
        &self,
        build: impl Fn(&ReplicatedConfig) -> Result<(Deployment, Vec<String>), Error>,
    ) -> Result<Json<DeployResult>, Error> {
        let (old, deployment, notes) = retry_on_conflict(|| async {
            let config = self.linearizable_config().await?;
            let (deployment, notes) = build(&config)?;
            let old = config.deployment_of_any_site(&deployment.id).cloned();
            let command = match old.clone() {
                Some(old) => Command::Redeploy {
                    was: old,
                    deployment: deployment.clone(),
                },
                None => Command::Deploy(deployment.clone()),
            };
            // The options bound the number of replicas.
            let id = &deployment.id;
            let preconditions = vec![
                CommandPrecondition::Deployment(id.clone(), old.clone().map(Box::new)),
                CommandPrecondition::Options(id.clone(), config.options_of(id)),
            ];
            self.propose_if_unchanged(preconditions, command).await?;
            Ok((old, deployment, notes))
        })
        .await?;
        log::info!(deployment:% = deployment.id, revision:% = deployment.revision, replicas = deployment.replicas; "deployment changed");
        let config = self.deps.raft.config().borrow().clone();
        let view = describe::deployment(&deployment, &config, &self.deps.agents.fleet());
        let changes = old
            .as_ref()
            .map_or_else(Vec::new, |old| changed_settings(old, &deployment, &config));
        Ok(Json(DeployResult {
            created: old.is_none(),
            changes,
            notes,
            warnings: Vec::new(),
            deployment: view,
        }))
    }
}

fn scaled_deployment(
    id: &DeploymentId,
    request: &Scale,
    config: &ReplicatedConfig,
) -> Result<Deployment, Error> {
    // The name may be an alias.
    let id = config.aliases.get(id).unwrap_or(id);
    let old = config.deployment_of_any_site(id);
    let old = old.ok_or_else(|| {
        Error::NotFound(format!("there is no deployment {id}; see izar models list"))
    })?;
    let replicas = check_range("replicas", request.replicas, 0, MAX_DEPLOYMENT_REPLICAS)?;
    options::check_replica_bounds(replicas, &config.options_of(id))?;
    Ok(Deployment {
        replicas,
        ..old.clone()
    })
}

/// Refuses to change the revision by accident. A model's name means its newest revision, so after a
/// rollback, `deploy m2 --replicas 2` would also undo the rollback. A request that changes other
/// settings and the revision must name the revision.
pub(super) fn check_revision_intended(
    model: &str,
    old: &Deployment,
    new: &Deployment,
    config: &ReplicatedConfig,
) -> Result<(), Error> {
    let served_model = config.models.get(&old.revision);
    let is_named_by_model =
        served_model.is_some_and(|served_model| served_model.manifest.name == model);
    let has_same_settings = *new
        == Deployment {
            revision: new.revision,
            ..old.clone()
        };
    if old.revision == new.revision || !is_named_by_model || has_same_settings {
        return Ok(());
    }
    let id = &old.id;
    let [old_revision, new_revision] =
        [old.revision, new.revision].map(|revision| revision.to_string()[..12].to_owned());
    Err(Error::Conflict(format!(
        "{id} serves revision {old_revision}, but the newest revision of {model} is {new_revision}. Name the revision to use (izar models deploy {old_revision} --name {id} …), or change only the number of replicas (izar models scale {id} N)"
    )))
}

/// The settings that differ.
pub fn changed_settings(
    old: &Deployment,
    new: &Deployment,
    config: &ReplicatedConfig,
) -> Vec<SettingChange> {
    let both_round =
        describe::has_four_bit_format(old, config) && describe::has_four_bit_format(new, config);
    let mut old = flatten_settings(old, config);
    let mut new = flatten_settings(new, config);
    if !both_round {
        new.remove("rounding");
    }
    let changed = new.into_iter().filter_map(|(setting, to)| {
        let from = old.remove(&setting).unwrap_or_default();
        (from != to).then_some(SettingChange { setting, from, to })
    });
    changed.collect()
}

fn flatten_settings(deployment: &Deployment, config: &ReplicatedConfig) -> Map<String, Value> {
    let Ok(Value::Object(mut all)) = serde_json::to_value(deployment) else {
        return Map::new();
    };
    // In the form that operators use, not the stored one.
    all.insert(
        "sampling".to_owned(),
        json!(sampling::merge_defaults(
            &deployment.sampling,
            &Defaults::default()
        )),
    );
    let mut flat = Map::new();
    for (name, value) in all {
        match value {
            Value::Object(group) if NESTED_DEPLOYMENT_SETTING_FIELDS.contains(&name.as_str()) => {
                flat.extend(group)
            }
            value => drop(flat.insert(name, value)),
        }
    }
    let external = deployment.engine.external.as_deref();
    flat["kernels"] = json!(deployment.engine.kernels);
    flat.insert(
        "engine".into(),
        external.map_or("izar", |external| &external.name).into(),
    );
    flat.insert(
        "engine_options".into(),
        external.map_or(json!({}), |external| json!(external.options)),
    );
    flat.insert(
        "draft".into(),
        describe::draft_name(&deployment.engine, config)
            .unwrap_or("none".into())
            .into(),
    );
    flat.insert("rounding".into(), json!(deployment.engine.rounding()));
    flat.insert("nodes".into(), deployment.engine.nodes().into());
    flat
}

#[cfg(test)]
mod tests {
    use izar_common::id::Hash;
    use izar_common::wire::agent::{EngineOptions, WeightQuantization};
    use izar_state::PlacementConstraints;

    use super::*;

    fn deployment() -> Deployment {
        let id = "m".parse().unwrap();
        let engine = EngineOptions::default();
        let constraints = PlacementConstraints::default();
        Deployment {
            id,
            revision: Hash([1; 32]),
            replicas: 1,
            engine,
            constraints,
            sampling: Default::default(),
        }
    }

    #[test]
    fn only_existing_deployments_can_be_scaled() {
        let mut config = ReplicatedConfig::default();
        let order = Scale { replicas: 2 };
        let refused = |id: &str, order: &Scale, config: &ReplicatedConfig| {
            scaled_deployment(&id.parse().unwrap(), order, config)
                .unwrap_err()
                .to_string()
        };
        assert!(refused("m", &order, &config).contains("there is no deployment m"));
        let deployment = deployment();
        config
            .aliases
            .insert("gpt".parse().unwrap(), deployment.id.clone());
        config.deployments.insert(deployment.id.clone(), deployment);
        assert_eq!(
            scaled_deployment(&"gpt".parse().unwrap(), &order, &config)
                .unwrap()
                .replicas,
            2,
            "the name can be an alias"
        );
        assert!(refused("m", &Scale { replicas: 1001 }, &config).contains("replicas: 1001"));
    }

    #[test]
    fn changed_settings_are_listed_with_old_and_new_values() {
        let was = deployment();
        assert_eq!(
            changed_settings(&was, &was, &ReplicatedConfig::default()),
            []
        );
        let mut new = Deployment {
            replicas: 2,
            ..was.clone()
        };
        new.engine.quant = WeightQuantization::Int8;
        new.constraints.labels.insert("rack".into(), "r7".into());
        let shown = |setting: &str, from: Value, to: Value| SettingChange {
            setting: setting.into(),
            from,
            to,
        };
        let expected = [
            shown("labels", json!({}), json!({ "rack": "r7" })),
            shown("quant", json!("int4"), json!("int8")),
            shown("replicas", json!(1), json!(2)),
        ];
        let mut changes = changed_settings(&was, &new, &ReplicatedConfig::default());
        changes.sort_by(|a, b| a.setting.cmp(&b.setting));
        assert_eq!(changes, expected);
    }
}
