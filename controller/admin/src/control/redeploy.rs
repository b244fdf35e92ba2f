//! Changes existing deployments. Settings that a request does not name stay unchanged, and the
//! answer lists each changed setting with its old and new value.

use axum::Json;
use axum::extract::{Path, State as Extract};
use izar_admin_types::{Change, Deployed};
use izar_common::id::DeploymentId;
use izar_inference::sampling;
use izar_state::command::Command;
use izar_state::expected::Expected;
use izar_state::{Config, Deployment, REPLICA_LIMIT};
use izar_text::Defaults;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::error::Error;
use super::orders::{JsonBody, in_range, read, repeating};
use super::{Control, Shared, options};
use crate::describe;

/// Fields that are groups of settings. Any other structured field is a single setting.
const GROUPS: [&str; 2] = ["engine", "constraints"];

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "admin.control.redeploy.Scale")]
pub struct Scale {
    replicas: u32,
}

/// Changes only the number of replicas.
pub async fn scale(
    Extract(control): Shared,
    Path(name): Path<String>,
    body: JsonBody<Scale>,
) -> Result<Json<Deployed>, Error> {
    let id = DeploymentId::new(&name).map_err(|e| Error::Invalid(format!("name: {e}")))?;
    let order = read(body).await?;
    control
        .redeploy(|config| Ok((scaled(&id, &order, config)?, Vec::new())))
        .await
}

impl Control {
    /// Proposes the deployment that `wanted` makes from the current configuration. If another
    /// change comes first, `wanted` runs again. It also returns notes for the operator.
    pub(super) async fn redeploy(
        &self,
        wanted: impl Fn(&Config) -> Result<(Deployment, Vec<String>), Error>,
    ) -> Result<Json<Deployed>, Error> {
        let (was, deployment, notes) = repeating(|| async {
            let config = self.current().await?;
            let (deployment, notes) = wanted(&config)?;
            let was = config.any_deployment(&deployment.id).cloned();
            let command = match was.clone() {
                Some(was) => Command::Redeploy {
                    was,
                    deployment: deployment.clone(),
                },
                None => Command::Deploy(deployment.clone()),
            };
            // The options bound the number of replicas.
            let id = &deployment.id;
            let expected = vec![
                Expected::Deployment(id.clone(), was.clone().map(Box::new)),
                Expected::Options(id.clone(), config.options_of(id)),
            ];
            self.order_if(expected, command).await?;
            Ok((was, deployment, notes))
        })
        .await?;
        log::info!(deployment:% = deployment.id, revision:% = deployment.revision, replicas = deployment.replicas; "deployment changed");
        let config = self.parts.raft.config().borrow().clone();
        let view = describe::deployment(&deployment, &config, &self.parts.agents.fleet());
        let changes = was
            .as_ref()
            .map_or_else(Vec::new, |was| between(was, &deployment, &config));
        Ok(Json(Deployed {
            created: was.is_none(),
            changes,
            notes,
            warnings: Vec::new(),
            deployment: view,
        }))
    }
}

fn scaled(id: &DeploymentId, order: &Scale, config: &Config) -> Result<Deployment, Error> {
    // The name may be an alias.
    let id = config.aliases.get(id).unwrap_or(id);
    let was = config.any_deployment(id);
    let was = was.ok_or_else(|| {
        Error::NotFound(format!("there is no deployment {id}; see izar models list"))
    })?;
    let replicas = in_range("replicas", order.replicas, 0, REPLICA_LIMIT)?;
    options::check_bounds(replicas, &config.options_of(id))?;
    Ok(Deployment {
        replicas,
        ..was.clone()
    })
}

/// Refuses to change the revision by accident. A model's name means its newest revision, so after a
/// rollback, `deploy m2 --replicas 2` would also undo the rollback. A request that changes other
/// settings and the revision must name the revision.
pub(super) fn check_intention(
    model: &str,
    was: &Deployment,
    now: &Deployment,
    config: &Config,
) -> Result<(), Error> {
    let served = config.models.get(&was.revision);
    let by_its_name = served.is_some_and(|served| served.manifest.name == model);
    let settings_stay = *now
        == Deployment {
            revision: now.revision,
            ..was.clone()
        };
    if was.revision == now.revision || !by_its_name || settings_stay {
        return Ok(());
    }
    let (id, [old, new]) = (
        &was.id,
        [was.revision, now.revision].map(|revision| revision.to_string()[..12].to_owned()),
    );
    Err(Error::Conflict(format!(
        "{id} serves revision {old}, but the newest revision of {model} is {new}. Name the revision to use (izar models deploy {old} --name {id} …), or change only the number of replicas (izar models scale {id} N)"
    )))
}

/// The settings that differ.
pub fn between(was: &Deployment, now: &Deployment, config: &Config) -> Vec<Change> {
    let (mut was, now) = (settings(was, config), settings(now, config));
    let changed = now.into_iter().filter_map(|(setting, to)| {
        let from = was.remove(&setting).unwrap_or_default();
        (from != to).then_some(Change { setting, from, to })
    });
    changed.collect()
}

fn settings(deployment: &Deployment, config: &Config) -> Map<String, Value> {
    let Ok(Value::Object(mut all)) = serde_json::to_value(deployment) else {
        return Map::new();
    };
    // In the form that operators use, not the stored one.
    all.insert(
        "sampling".to_owned(),
        json!(sampling::over(&deployment.sampling, &Defaults::default())),
    );
    let mut flat = Map::new();
    for (name, value) in all {
        match value {
            Value::Object(group) if GROUPS.contains(&name.as_str()) => flat.extend(group),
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
    flat.insert("nodes".into(), deployment.engine.nodes().into());
    flat
}

#[cfg(test)]
mod tests {
    use izar_common::id::Hash;
    use izar_common::wire::agent::{EngineOptions, Quant};
    use izar_state::Constraints;

    use super::*;

    fn deployment() -> Deployment {
        let (id, engine, constraints) = (
            "m".parse().unwrap(),
            EngineOptions::default(),
            Constraints::default(),
        );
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
        let mut config = Config::default();
        let order = Scale { replicas: 2 };
        let refused = |id: &str, order: &Scale, config: &Config| {
            scaled(&id.parse().unwrap(), order, config)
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
            scaled(&"gpt".parse().unwrap(), &order, &config)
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
        assert_eq!(between(&was, &was, &Config::default()), []);
        let mut now = Deployment {
            replicas: 2,
            ..was.clone()
        };
        now.engine.quant = Quant::Int8;
        now.constraints.labels.insert("rack".into(), "r7".into());
        let shown = |setting: &str, from: Value, to: Value| Change {
            setting: setting.into(),
            from,
            to,
        };
        let expected = [
            shown("labels", json!({}), json!({ "rack": "r7" })),
            shown("quant", json!("int4"), json!("int8")),
            shown("replicas", json!(1), json!(2)),
        ];
        let mut changes = between(&was, &now, &Config::default());
        changes.sort_by(|a, b| a.setting.cmp(&b.setting));
        assert_eq!(changes, expected);
    }
}
