//! Chooses how a deployment rounds its weights to four bits.
//!
//! A deployment that rounds keeps its way of doing so through every other change, also of its model. One that begins to
//! round, because it is new or had more bits, is calibrated by default.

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
) -> Option<String> {
    let old = config.deployment_of_any_site(&deployment.id);
    let was_calibrated = old.is_some_and(|old| old.engine.is_calibrated);

    if describe::rounding(deployment, config, fleet).is_none() {
        // Clearing an option that has no effect would replace the workers for nothing.
        deployment.engine.is_calibrated = was_calibrated
            && requested != Some(WeightRounding::Plain)
            && describe::has_four_bit_format(deployment, config);
        return (requested == Some(WeightRounding::Calibrated)).then(|| {
            "calibrated rounding has no effect, because no weights are rounded to 4 bits".to_owned()
        });
    }

    let saved = if was_calibrated {
        Some(WeightRounding::Calibrated)
    } else {
        old.and_then(|old| describe::rounding(old, config, fleet))
    };
    match requested.or(saved) {
        None => calibrate_if_placed(deployment, config, fleet),
        Some(rounding) => {
            deployment.engine.is_calibrated = rounding == WeightRounding::Calibrated;
            None
        }
    }
}

/// Turns calibration on, unless that alone would leave a replica without a place: it needs host memory.
fn calibrate_if_placed(
    deployment: &mut Deployment,
    config: &ReplicatedConfig,
    fleet: &FleetView,
) -> Option<String> {
    let mut predict = |is_calibrated| {
        deployment.engine.is_calibrated = is_calibrated;
        planner::predict_placement(config, fleet, deployment)
    };
    let plain = predict(false);
    let calibrated = predict(true);
    let (PlacementFeasibility::Placed, PlacementFeasibility::Blocked(why)) = (plain, calibrated)
    else {
        return None;
    };
    deployment.engine.is_calibrated = false;
    Some(format!(
        "the rounding is plain, which loses more quality, because calibrating would leave {why}"
    ))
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
    fn a_plain_deployment_stays_so_until_the_operator_switches() {
        let mut site = Site::new();
        let options = r#","quant":"int4","rounding":"plain""#;
        assert_eq!(site.deploy("m", options), PLAIN);

        let saved = site.saved();
        assert_eq!(site.deploy("m", r#","quant":"int4""#), PLAIN);
        assert_eq!(site.saved(), saved);
        assert_eq!(site.deploy("next", r#","max_batch":4"#), PLAIN);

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
