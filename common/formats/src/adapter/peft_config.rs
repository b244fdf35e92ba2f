//! PEFT's `adapter_config.json`: an adapter's scaling, and whether it is plain LoRA.
//!
//! Which layers are adapted follows from the tensors. `target_modules` only shows whether both files belong together.

use serde_json::{Value, json};

use super::{Error, LORA_SCALE};

/// Options that change what an adapter computes.
const UNSUPPORTED_PEFT_OPTIONS: [&str; 11] = [
    "alora_invocation_tokens",
    "arrow_config",
    "fan_in_fan_out",
    "kasa_config",
    "layer_replication",
    "lora_bias",
    "target_parameters",
    "trainable_token_indices",
    "use_bdlora",
    "use_dora",
    "use_qalora",
];

/// The methods of `init_lora_weights` that leave the base model as it is.
const SUPPORTED_LORA_INITS: [&str; 5] = ["gaussian", "eva", "orthogonal", "mica", "nora"];

/// What an adapter was trained with.
#[derive(Debug, Clone, PartialEq)]
pub struct PeftConfig {
    /// `base_model_name_or_path`.
    pub base_model: Option<String>,
    /// Whether `layers_to_transform` leaves layers out on purpose.
    pub selects_layers: bool,
    /// Set if all layers have this rank.
    rank: Option<f64>,
    /// `target_modules`, if it lists names. Empty for a regular expression.
    target_modules: Vec<String>,
    alpha: f32,
    /// `alpha_pattern`: other values for the layers whose names end like this.
    alpha_pattern: Vec<(String, f32)>,
    /// `use_rslora`: alpha is divided by the root of the rank.
    uses_rslora: bool,
}

impl PeftConfig {
    pub fn parse(text: &str) -> Result<Self, Error> {
        let config: Value = serde_json::from_str(text.trim_start_matches('\u{feff}'))
            .map_err(|error| config_error(format!("not valid JSON: {error}")))?;
        check_plain_lora(&config)?;

        let uses_rslora = match config["use_rslora"] {
            Value::Null => false,
            Value::Bool(is_on) => is_on,
            _ => return Err(config_error("`use_rslora` must be true or false")),
        };
        let base = config["base_model_name_or_path"].as_str();
        let has_one_rank = is_off(&config["rank_pattern"]);
        let targets = config["target_modules"].as_array().into_iter().flatten();
        let targets = targets.filter_map(Value::as_str).map(str::to_owned);
        Ok(Self {
            base_model: base.filter(|name| !name.is_empty()).map(str::to_owned),
            selects_layers: !is_off(&config["layers_to_transform"]),
            rank: config["r"].as_f64().filter(|_| has_one_rank),
            target_modules: targets.collect(),
            alpha: parse_number("lora_alpha", &config["lora_alpha"])?,
            alpha_pattern: parse_alpha_pattern(&config["alpha_pattern"])?,
            uses_rslora,
        })
    }

    /// What a layer's B is multiplied by, so that [`LORA_SCALE`] gives the trainer's result.
    pub(super) fn scale_factor(&self, layer: &str, rank: usize) -> Result<f32, Error> {
        if let Some(stated) = self.rank.filter(|stated| *stated != rank as f64) {
            return Err(config_error(format!(
                "`r` is {stated}, but `{layer:.200}` has the rank {rank}; use the file that was saved with these weights"
            )));
        }
        // PEFT would leave such a layer out.
        if !self.target_modules.is_empty()
            && !self
                .target_modules
                .iter()
                .any(|key| matches_layer(key, layer))
        {
            return Err(config_error(format!(
                "`target_modules` does not list `{layer:.200}`; use the file that was saved with these weights"
            )));
        }
        let mut matches = self
            .alpha_pattern
            .iter()
            .filter(|(key, _)| matches_layer(key, layer));
        let alpha = matches.next().map_or(self.alpha, |(_, alpha)| *alpha);
        // PEFT takes the first, but sorts the keys when it saves them.
        if matches.any(|(_, other)| *other != alpha) {
            return Err(config_error(format!(
                "`alpha_pattern` has several values for `{layer:.200}`; keep the one that it was trained with"
            )));
        }
        let divisor = if self.uses_rslora {
            (rank as f32).sqrt()
        } else {
            rank as f32
        };
        Ok(alpha / divisor / LORA_SCALE)
    }
}

/// Whether a hub's id or a trainer's path names `model`, apart from case and punctuation.
pub fn refers_to_model(name_or_path: &str, model: &str) -> bool {
    let normalize = |name: &str| {
        let folders: Vec<&str> = name.split_terminator(['/', '\\']).collect();
        let last = match folders[..] {
            // Hugging Face's cache has `models--OWNER--NAME/snapshots/COMMIT`.
            [.., cached, "snapshots", _] => cached.rsplit("--").next().unwrap_or(cached),
            [.., last] => last,
            [] => "",
        };
        last.to_lowercase()
            .replace(|c: char| !c.is_alphanumeric(), "")
    };
    normalize(name_or_path) == normalize(model)
}

fn check_plain_lora(config: &Value) -> Result<(), Error> {
    const MERGE_ADAPTER_ADVICE: &str =
        "merge the adapter into its base model, and import that as a model";
    match config["peft_type"].as_str() {
        Some("LORA") => {}
        Some(other) => {
            return Err(config_error(format!(
                "`peft_type` is {other:.40}, and only LoRA is supported; {MERGE_ADAPTER_ADVICE}"
            )));
        }
        None => return Err(config_error("`peft_type` is missing")),
    }
    if let Some(option) = UNSUPPORTED_PEFT_OPTIONS
        .iter()
        .find(|name| !is_off(&config[**name]))
    {
        return Err(config_error(format!(
            "the option `{option}` is not supported; train without it, or {MERGE_ADAPTER_ADVICE}"
        )));
    }
    match config["init_lora_weights"].as_str() {
        Some(init_method) if !SUPPORTED_LORA_INITS.contains(&&*init_method.to_lowercase()) => {
            Err(config_error(format!(
                "`init_lora_weights` is {init_method:.40}, which may change the base model too; convert it to plain LoRA with PEFT (`pissa_convert` in LLaMA-Factory), or {MERGE_ADAPTER_ADVICE}"
            )))
        }
        _ => Ok(()),
    }
}

fn parse_alpha_pattern(pattern: &Value) -> Result<Vec<(String, f32)>, Error> {
    if !pattern.is_object() && !is_off(pattern) {
        return Err(config_error("`alpha_pattern` must be an object"));
    }
    let mut alphas = Vec::new();
    for (key, alpha) in pattern.as_object().into_iter().flatten() {
        let name = key.replace("\\.", ".");
        let is_word = |word: &str| {
            !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        };
        if !name
            .strip_prefix('^')
            .unwrap_or(&name)
            .split('.')
            .all(is_word)
        {
            return Err(config_error(format!(
                "`alpha_pattern` has the regular expression `{key:.200}`; list its layers by name"
            )));
        }
        alphas.push((name, parse_number("alpha_pattern", alpha)?));
    }
    Ok(alphas)
}

/// Whether a key of `alpha_pattern` or `target_modules` applies to a layer.
fn matches_layer(key: &str, layer: &str) -> bool {
    match key.strip_prefix('^') {
        Some(full_name) => full_name == layer,
        None => layer
            .strip_suffix(key)
            .is_some_and(|rest| rest.is_empty() || rest.ends_with('.')),
    }
}

fn parse_number(option: &str, value: &Value) -> Result<f32, Error> {
    let number = value.as_f64().map(|number| number as f32);
    number
        .filter(|number| number.is_finite())
        .ok_or_else(|| config_error(format!("`{option}` is missing or not a number")))
}

fn is_off(option: &Value) -> bool {
    [Value::Null, false.into(), json!({}), json!([])].contains(option)
}

fn config_error(reason: impl Into<String>) -> Error {
    Error::PeftConfig(reason.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn factor(options: &str) -> Result<f32, Error> {
        let text = format!("\u{feff}{{\"peft_type\": \"LORA\", \"lora_alpha\": 8, {options}}}");
        PeftConfig::parse(&text)?.scale_factor("model.layers.11.mlp.up_proj", 4)
    }

    #[test]
    fn a_layer_counts_as_strongly_as_in_peft() {
        for (options, expected) in [
            (r#""r": 4"#, 1.0),
            (r#""use_rslora": true"#, 2.0),
            (r#""target_modules": ["q_proj", "up_proj"]"#, 1.0),
            (r#""target_modules": ["model.layers.11.mlp.up_proj"]"#, 1.0),
            (r#""target_modules": ".*_proj""#, 1.0),
            (r#""r": 8, "rank_pattern": {"up_proj": 4}"#, 1.0),
            (r#""alpha_pattern": {"mlp.up_proj": 2}"#, 0.25),
            (
                r#""alpha_pattern": {"1.mlp.up_proj": 2, "^up_proj": 2}"#,
                1.0,
            ),
        ] {
            assert_eq!(factor(options).unwrap(), expected, "{options}");
        }
    }

    #[test]
    fn what_could_be_misread_is_refused_by_name() {
        for option in [
            r#""r": 8"#,
            r#""target_modules": ["q_proj", "1.mlp.up_proj"]"#,
            r#""use_dora": true"#,
            r#""use_rslora": "true""#,
            r#""init_lora_weights": "pissa_niter_16""#,
            r#""alpha_pattern": {".*_proj": 2}"#,
            r#""alpha_pattern": {"up_proj": 2, "mlp.up_proj": 4}"#,
        ] {
            let name = option.split('"').nth(1).unwrap();
            let error = factor(option).unwrap_err().to_string();
            assert!(error.contains(&format!("`{name}`")), "{error}");
        }
    }

    #[test]
    fn a_model_is_recognized_in_the_paths_of_hubs() {
        for path in [
            "Qwen/Qwen2.5-7B",
            r"D:\模型\Qwen2.5-7B",
            "/data/modelscope/Qwen/Qwen2___5-7B/",
            "/data/hub/models--Qwen--Qwen2.5-7B/snapshots/d149729",
        ] {
            assert!(refers_to_model(path, "qwen2.5-7b"), "{path}");
            assert!(!refers_to_model(path, "qwen2.5-7b-instruct"), "{path}");
        }
    }
}
