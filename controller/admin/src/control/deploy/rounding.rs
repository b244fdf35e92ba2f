//! Chooses how a deployment rounds its weights, and whether its workers may refuse the result.
//!
//! While a deployment rounds the same revision, it keeps its way of doing so, and with that its answers. One that is
//! new, had more bits or gets another revision is calibrated by default.

use izar_common::engines::ModelEngineKind;
use izar_common::wire::agent::WeightRounding;
use izar_scheduler::fleet::FleetView;
use izar_scheduler::planner::{self, PlacementFeasibility};
use izar_state::{Deployment, RegisteredModel, ReplicatedConfig};

use crate::control::error::Error;
use crate::describe;

/// Refuses a rounding that the model does not allow.
pub fn check_request(
    requested: Option<WeightRounding>,
    model: &RegisteredModel,
) -> Result<(), Error> {
    let is_language_model = model.manifest.engine() == ModelEngineKind::Decoder;
    if requested == Some(WeightRounding::Calibrated) && !is_language_model {
        return Err(Error::Invalid(
            "rounding: only language models on Izar's own engine can be calibrated".into(),
        ));
    }
    Ok(())
}

/// Sets `is_calibrated` of a deployment whose other options are final. Returns a note for the operator.
pub fn choose(
    requested: Option<WeightRounding>,
    deployment: &mut Deployment,
    config: &ReplicatedConfig,
    fleet: &FleetView,
) -> Result<Option<String>, Error> {
    let old = config.deployment_of_any_site(&deployment.id);
    let was_calibrated = old.is_some_and(|old| old.engine.is_calibrated);

    if describe::rounding(deployment, config, fleet).is_none() {
        // Clearing an option that has no effect would replace the workers for nothing.
        deployment.engine.is_calibrated = was_calibrated
            && requested != Some(WeightRounding::Plain)
            && describe::has_four_bit_format(deployment, config);
        return Ok((requested == Some(WeightRounding::Calibrated)).then(|| {
            "calibrated rounding has no effect, because no weights are rounded to 4 bits".to_owned()
        }));
    }

    let saved = if was_calibrated {
        Some(WeightRounding::Calibrated)
    } else {
        old.filter(|old| old.revision == deployment.revision)
            .and_then(|old| describe::rounding(old, config, fleet))
    };
    match requested.or(saved) {
        None => calibrate(deployment, config, fleet)?,
        Some(rounding) => deployment.engine.is_calibrated = rounding == WeightRounding::Calibrated,
    }
    Ok(None)
}

/// Makes the workers refuse too large a loss, if the change rounds the weights anew.
pub fn limit_loss(deployment: &mut Deployment, config: &ReplicatedConfig) {
    let weights_of = |one: &Deployment| {
        let engine = &one.engine;
        let is_built_in = engine.external.is_none();
        (
            one.revision,
            engine.quant,
            engine.is_calibrated,
            is_built_in,
        )
    };
    let old = config.deployment_of_any_site(&deployment.id);
    let is_rounded_anew = old.is_none_or(|old| weights_of(old) != weights_of(deployment));
    let model = config.models.get(&deployment.revision);
    let has_weights = model.is_some_and(|model| model.manifest.engine() != ModelEngineKind::Echo);
    if is_rounded_anew {
        deployment.engine.limits_rounding_loss =
            has_weights && deployment.engine.external.is_none();
    }
}

/// Turns calibration on. Fails if that alone would leave a replica without a place: it needs host memory.
fn calibrate(
    deployment: &mut Deployment,
    config: &ReplicatedConfig,
    fleet: &FleetView,
) -> Result<(), Error> {
    let mut predict = |is_calibrated| {
        deployment.engine.is_calibrated = is_calibrated;
        planner::predict_placement(config, fleet, deployment)
    };
    let plain = predict(false);
    let calibrated = predict(true);
    let (PlacementFeasibility::Placed, PlacementFeasibility::Blocked(why)) = (plain, calibrated)
    else {
        return Ok(());
    };
    Err(Error::Conflict(format!(
        "free some memory, or add --rounding plain, which loses more quality, because calibrating would leave {why}"
    )))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use izar_common::manifest::ModelFormat;
    use izar_sizing::ModelFootprint;

    use super::super::{Deploy, build_deployment};
    use super::*;
    use crate::control::models::tests::config;
    use crate::control::proposals::parse_json;
    use crate::control::redeploy::changed_settings;

    const CALIBRATED: Option<WeightRounding> = Some(WeightRounding::Calibrated);
    const PLAIN: Option<WeightRounding> = Some(WeightRounding::Plain);

    const SIZES: &str = r#""model_type": "qwen2", "hidden_size": 1024, "intermediate_size": 4096,
        "num_hidden_layers": 2, "num_attention_heads": 8, "num_key_value_heads": 8, "vocab_size": 32000,
        "max_position_embeddings": 2048"#;
    const AWQ: &str = r#", "quantization_config": {"quant_method": "awq", "bits": 4, "group_size": 128,
        "zero_point": true, "version": "gemm"}"#;

    /// A site without agents. It has the language models `m`, `next` and `awq` (in two revisions), and `echo`.
    struct Site {
        config: ReplicatedConfig,
        fleet: FleetView,
        notes: Vec<String>,
    }

    impl Site {
        fn new() -> Self {
            let mut config = config(&[("m", 1), ("next", 2), ("awq", 3), ("echo", 4), ("awq", 5)]);
            let mut fleet = FleetView::default();
            for model in config.models.values_mut() {
                let format = match model.manifest.name.as_str() {
                    "echo" => continue,
                    "awq" => AWQ,
                    _ => "",
                };
                model.manifest.kind = ModelFormat::Safetensors;
                model.manifest.architecture = "qwen2".into();
                let text = format!("{{{SIZES}{format}}}");
                let footprint = ModelFootprint::from_json("config.json", text.as_bytes()).unwrap();
                let footprint = Ok(Arc::new(footprint));
                fleet.footprints.insert(model.revision, footprint);
            }
            Self {
                config,
                fleet,
                notes: Vec::new(),
            }
        }

        /// Deploys a model as `prod`, and returns the rounding that listings show.
        fn try_deploy(&mut self, model: &str, more: &str) -> Result<Option<WeightRounding>, Error> {
            let json = format!(r#"{{"name":"prod","model":"{model}"{more}}}"#);
            let request = parse_json::<Deploy>(json.as_bytes()).unwrap();
            let (deployment, notes) = build_deployment(&request, &self.config, &self.fleet)?;
            let shown = describe::deployment(&deployment, &self.config, &self.fleet).rounding;
            self.notes = notes;
            let id = deployment.id.clone();
            self.config.deployments.insert(id, deployment);
            Ok(shown)
        }

        fn deploy(&mut self, model: &str, more: &str) -> Option<WeightRounding> {
            self.try_deploy(model, more).unwrap()
        }

        fn saved(&self) -> Deployment {
            self.config.deployments["prod"].clone()
        }
    }

    #[test]
    fn a_deployment_that_begins_to_round_is_calibrated() {
        let mut site = Site::new();
        assert_eq!(site.deploy("m", r#","quant":"int4""#), CALIBRATED);
        assert!(site.saved().engine.is_calibrated);
        assert_eq!(site.deploy("next", r#","max_batch":4"#), CALIBRATED);

        let four_bits = site.saved();
        assert_eq!(site.deploy("next", r#","quant":"int8""#), None);
        let changes = changed_settings(&four_bits, &site.saved(), &site.config);
        assert!(changes.iter().all(|change| change.setting != "rounding"));
        assert!(!site.saved().engine.is_calibrated);
        assert_eq!(site.deploy("next", r#","quant":"int4""#), CALIBRATED);

        assert_eq!(site.deploy("echo", ""), None);
        assert!(!site.saved().engine.is_calibrated);
    }

    #[test]
    fn a_plain_deployment_stays_so_until_the_operator_switches_or_names_another_revision() {
        let mut site = Site::new();
        let options = r#","quant":"int4","rounding":"plain""#;
        assert_eq!(site.deploy("m", options), PLAIN);

        let saved = site.saved();
        assert_eq!(site.deploy("m", r#","quant":"int4""#), PLAIN);
        assert_eq!(site.saved(), saved);
        assert_eq!(site.deploy("m", r#","max_batch":4"#), PLAIN);
        assert_eq!(site.deploy("next", ""), CALIBRATED);
        assert_eq!(site.deploy("next", r#","rounding":"plain""#), PLAIN);

        let plain = site.saved();
        let switch = r#","rounding":"calibrated""#;
        assert_eq!(site.deploy("next", switch), CALIBRATED);
        let changes = changed_settings(&plain, &site.saved(), &site.config);
        let [change] = &changes[..] else {
            panic!("{changes:?}");
        };
        assert_eq!(change.setting, "rounding");
        assert_eq!([&change.from, &change.to], ["plain", "calibrated"]);
        assert_eq!(site.deploy("next", r#","rounding":"plain""#), PLAIN);
    }

    #[test]
    fn only_weights_that_are_rounded_anew_get_a_limit_on_their_loss() {
        let mut site = Site::new();
        site.deploy("m", r#","quant":"int8""#);
        let is_limited = |model: &str, more: &str| {
            let json = format!(r#"{{"model":"{model}"{more}}}"#);
            let request = parse_json::<Deploy>(json.as_bytes()).unwrap();
            let (mut deployment, _) =
                build_deployment(&request, &site.config, &site.fleet).unwrap();
            limit_loss(&mut deployment, &site.config);
            deployment.engine.limits_rounding_loss
        };
        assert!(!is_limited("prod", r#","replicas":2,"max_batch":4"#));
        assert!(is_limited("prod", r#","quant":"int4""#));
        assert!(is_limited("next", r#","name":"prod""#));
        assert!(is_limited("m", ""));
        assert!(!is_limited("echo", ""));
    }

    #[test]
    fn repeating_a_rounding_without_effect_deploys_the_newest_revision() {
        let mut site = Site::new();
        let mut models = site.config.models.values();
        let first = models
            .find(|model| model.registered.ms() == 3)
            .unwrap()
            .revision;
        let options = r#","quant":"int4","rounding":"calibrated""#;
        site.deploy(&first.to_string(), options);
        site.deploy("awq", options);
        assert_ne!(site.saved().revision, first);
    }

    #[test]
    fn weights_that_keep_their_bits_have_no_rounding() {
        let mut site = Site::new();
        assert_eq!(site.deploy("awq", r#","rounding":"calibrated""#), None);
        assert!(!site.saved().engine.is_calibrated);
        assert!(site.notes.iter().any(|note| note.contains("no effect")));
        assert_eq!(site.deploy("m", ""), CALIBRATED);
        assert_eq!(site.deploy("awq", ""), None);

        let refused = site.try_deploy("echo", r#","rounding":"calibrated""#);
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("only language models"), "{refused}");
    }
}
