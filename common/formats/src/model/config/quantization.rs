//! Reads `quantization_config`: how the matrices of a safetensors checkpoint may be stored.
//!
//! Tools write many keys that only record how they chose the weights, so unknown keys are ignored here. So is any
//! quantization of activations or of the KV cache that a checkpoint allows: the deployment decides that. Name patterns
//! do not decide which rule applies to a matrix; its tensors have to fit one of the rules.

use serde_json::Value;

use super::MAX_DIM_SIZE;
use super::keys::TrackedConfigObject;
use crate::model::Error;
use crate::model::quantized::{GroupScaleFormat, QuantCodeType, QuantScheme};

const QUANTIZATION_CONFIG_KEY: &str = "quantization_config";

/// The side of a tile that covers a whole axis.
const WHOLE_AXIS_QUANT_TILE_SIDE: usize = usize::MAX;

/// The most different rules. Every matrix is compared with each, and checkpoints have one to three.
const MAX_QUANT_RULES: usize = 64;

/// The quantization of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuantizationConfig {
    pub method: QuantMethod,
    /// At least one.
    pub rules: Vec<DeclaredQuantFormat>,
    /// Names or patterns of the layers that stay floats.
    pub ignored: Vec<String>,
}

/// Decides the names of a matrix's tensors, and how codes are packed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuantMethod {
    /// DeepSeek's FP8 in tiles, perhaps with experts in FP4.
    Fp8,
    Awq,
    /// The first version of GPTQ's format stores each zero point minus one.
    Gptq {
        is_first_version: bool,
    },
    CompressedTensors,
    /// Meituan's INT8 in tiles.
    BlockInt8,
}

/// One way in which matrices are quantized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeclaredQuantFormat {
    pub code: QuantCodeType,
    /// The most rows and columns that share a scale.
    pub tile: [usize; 2],
    /// Whether zero points must be stored.
    pub has_zero_points: bool,
    /// Whether the group of each input must be stored (act-order).
    pub has_act_order: bool,
}

impl QuantizationConfig {
    /// Reads a whole `config.json`. Returns `None` also if `DecoderConfig::from_json` would refuse it.
    pub fn from_json(text: &[u8]) -> Option<Self> {
        let map = super::keys::parse_object("config.json", text).ok()?;
        Self::read(&TrackedConfigObject::new("", String::new(), &map)).ok()?
    }

    /// INT8 with a scale for each output channel. DeepSeek-R1-Channel-INT8 uses this without declaring it.
    pub fn channel_int8() -> Self {
        Self {
            method: QuantMethod::CompressedTensors,
            rules: vec![DeclaredQuantFormat::symmetric(
                QuantCodeType::Integer(8),
                [1, WHOLE_AXIS_QUANT_TILE_SIDE],
            )],
            ignored: Vec::new(),
        }
    }

    /// Reads the setting from a configuration, or else from that of its language model.
    pub(super) fn read(config: &TrackedConfigObject<'_>) -> Result<Option<Self>, Error> {
        if config.get("quantization").is_some() {
            return Err(config.error(
                "quantization",
                "asks for MLX's format, which is not supported",
            ));
        }
        let Some(keys) = config
            .object(QUANTIZATION_CONFIG_KEY)?
            .or(config.object("compression_config")?)
        else {
            let text = config.object("text_config")?;
            return text.map_or(Ok(None), |text| Self::read(&text));
        };
        // NVIDIA's copies of V4 say "fp8", but have their experts in NVFP4.
        refuse_if_set(&keys, "moe_quant_algo")?;
        let tiled = |code| {
            Ok::<_, Error>(vec![DeclaredQuantFormat::symmetric(
                code,
                read_tile(&keys, "weight_block_size")?,
            )])
        };
        let name = keys.string("quant_method")?.unwrap_or("an unnamed method");
        let (method, rules) = match &*name.to_ascii_lowercase() {
            "fp8" if keys.get("weight_block_size").is_some() => {
                (QuantMethod::Fp8, tiled(QuantCodeType::E4m3)?)
            }
            "blockwise_int8" => (QuantMethod::BlockInt8, tiled(QuantCodeType::Integer(8))?),
            "w8a8_int8" => return Ok(Some(Self::channel_int8())),
            "awq" => (QuantMethod::Awq, vec![read_awq(&keys)?]),
            "gptq" => read_gptq(&keys)?,
            "compressed-tensors" => (
                QuantMethod::CompressedTensors,
                read_compressed_tensors(&keys)?,
            ),
            _ => {
                let reason = format!(
                    "asks for {name:?}; supported are awq, gptq, compressed-tensors, blockwise_int8, w8a8_int8, and fp8 with weight_block_size"
                );
                return Err(config.error(QUANTIZATION_CONFIG_KEY, &reason));
            }
        };
        let lists = ["ignore", "ignored_layers", "modules_to_not_convert"]
            .map(|key| keys.get(key)?.as_array());
        let ignored = lists
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(Value::as_str);
        Ok(Some(Self {
            method,
            rules,
            ignored: ignored.map(str::to_owned).collect(),
        }))
    }

    /// The tile of [`QuantMethod::Fp8`].
    pub fn fp8_tile(&self) -> Option<[usize; 2]> {
        (self.method == QuantMethod::Fp8).then_some(self.rules[0].tile)
    }
}

impl DeclaredQuantFormat {
    /// The scheme of a matrix with this many inputs.
    pub fn scheme(self, inputs: usize, scale_format: GroupScaleFormat) -> QuantScheme {
        QuantScheme {
            code: self.code,
            group_size: self.tile[1].min(inputs),
            sub_block_size: None,
            scale_format,
            has_act_order: self.has_act_order,
        }
    }

    fn symmetric(code: QuantCodeType, tile: [usize; 2]) -> Self {
        Self {
            code,
            tile,
            has_zero_points: false,
            has_act_order: false,
        }
    }
}

fn read_awq(keys: &TrackedConfigObject<'_>) -> Result<DeclaredQuantFormat, Error> {
    for key in ["version", "format"] {
        one_of(keys, key, &["gemm"])?;
    }
    if keys.string("backend")? == Some("llm-awq") {
        return Err(keys.error("backend", "is \"llm-awq\", whose packing is not supported"));
    }
    keys.allow_only("bits", 4)?;
    keys.allow_only("zero_point", true)?;
    Ok(DeclaredQuantFormat {
        has_zero_points: true,
        ..DeclaredQuantFormat::symmetric(
            QuantCodeType::Integer(4),
            [1, read_group_size(keys)?.unwrap_or(128)],
        )
    })
}

fn read_gptq(
    keys: &TrackedConfigObject<'_>,
) -> Result<(QuantMethod, Vec<DeclaredQuantFormat>), Error> {
    let format = |key| one_of(keys, key, &["gptq", "gptq_v2"]);
    let is_first_version = format("checkpoint_format")?.or(format("format")?) != Some("gptq_v2");
    keys.allow_only("is_marlin_format", false)?;
    keys.allow_only("pack_dtype", "int32")?;
    refuse_if_set(keys, "adapter")?;

    let has_static_groups = keys.boolean("static_groups")? == Some(true);
    let with_overrides = |keys: &TrackedConfigObject<'_>, rule: DeclaredQuantFormat| {
        let is_scattered = keys.boolean("desc_act")?.unwrap_or(rule.has_act_order);
        Ok(DeclaredQuantFormat {
            code: read_integer_code(keys, "bits")?.unwrap_or(rule.code),
            tile: [1, read_group_size(keys)?.unwrap_or(rule.tile[1])],
            has_zero_points: true,
            has_act_order: is_scattered && !has_static_groups,
        })
    };
    let default_rule = with_overrides(
        keys,
        DeclaredQuantFormat::symmetric(QuantCodeType::Integer(4), [1, 128]),
    )?;
    let mut rules = vec![default_rule];
    add_rules(&mut rules, keys, "dynamic", |overrides| {
        with_overrides(overrides, default_rule).map(Some)
    })?;
    Ok((QuantMethod::Gptq { is_first_version }, rules))
}

fn read_compressed_tensors(
    keys: &TrackedConfigObject<'_>,
) -> Result<Vec<DeclaredQuantFormat>, Error> {
    const COMPRESSED_TENSORS_FORMATS: &[&str] = &[
        "pack-quantized",
        "int-quantized",
        "float-quantized",
        "naive-quantized",
        "mixed-precision",
    ];
    one_of(keys, "format", COMPRESSED_TENSORS_FORMATS)?;
    refuse_if_set(keys, "transform_config")?;
    if let Some(sparsity) = keys.object("sparsity_config")? {
        sparsity.allow_only("format", "dense")?;
    }
    let mut rules = Vec::new();
    add_rules(&mut rules, keys, "config_groups", |group| {
        one_of(group, "format", COMPRESSED_TENSORS_FORMATS)?;
        group
            .object("weights")?
            .as_ref()
            .map(read_weights_rule)
            .transpose()
    })?;
    if rules.is_empty() {
        Err(keys.error("config_groups", "describes no quantized weights"))
    } else {
        Ok(rules)
    }
}

fn read_weights_rule(keys: &TrackedConfigObject<'_>) -> Result<DeclaredQuantFormat, Error> {
    let code = if one_of(keys, "type", &["int", "float"])? == Some("float") {
        keys.allow_only("num_bits", 8)?;
        keys.allow_only("symmetric", true)?;
        QuantCodeType::E4m3
    } else {
        read_integer_code(keys, "num_bits")?.unwrap_or(QuantCodeType::Integer(8))
    };
    let strategy = one_of(keys, "strategy", &["tensor", "channel", "group", "block"])?;
    let tile = match (strategy, read_group_size(keys)?) {
        (Some("block"), _) => read_tile(keys, "block_structure")?,
        (Some("channel"), _) => [1, WHOLE_AXIS_QUANT_TILE_SIDE],
        (Some("tensor"), _) | (None, None) => {
            [WHOLE_AXIS_QUANT_TILE_SIDE, WHOLE_AXIS_QUANT_TILE_SIDE]
        }
        (_, Some(group)) => [1, group],
        (_, None) => return Err(keys.error("group_size", "is missing")),
    };
    let act_order = keys.get("actorder");
    Ok(DeclaredQuantFormat {
        code,
        tile,
        has_zero_points: keys.boolean("symmetric")? == Some(false),
        has_act_order: act_order.is_some_and(|act_order| {
            act_order == true || act_order == "group" || act_order == "dynamic"
        }),
    })
}

/// Adds the rule that `read` finds in each object under `key`, unless `rules` already has it.
fn add_rules(
    rules: &mut Vec<DeclaredQuantFormat>,
    keys: &TrackedConfigObject<'_>,
    key: &'static str,
    read: impl Fn(&TrackedConfigObject<'_>) -> Result<Option<DeclaredQuantFormat>, Error>,
) -> Result<(), Error> {
    for object in keys
        .object(key)?
        .iter()
        .flat_map(TrackedConfigObject::objects)
    {
        rules.extend(read(&object)?.filter(|rule| !rules.contains(rule)));
        if rules.len() > MAX_QUANT_RULES {
            return Err(keys.error(
                key,
                &format!("has more than {MAX_QUANT_RULES} different schemes"),
            ));
        }
    }
    Ok(())
}

fn read_integer_code(
    keys: &TrackedConfigObject<'_>,
    key: &'static str,
) -> Result<Option<QuantCodeType>, Error> {
    match keys.optional_size(key)? {
        bits @ (None | Some(4 | 8)) => Ok(bits.map(QuantCodeType::Integer)),
        Some(bits) => Err(keys.error(key, &format!("is {bits}; supported are 4 and 8"))),
    }
}

fn read_group_size(keys: &TrackedConfigObject<'_>) -> Result<Option<usize>, Error> {
    match keys.get("group_size") {
        Some(size) if size == -1 => Ok(Some(WHOLE_AXIS_QUANT_TILE_SIDE)),
        _ => keys.optional_size("group_size"),
    }
}

fn read_tile(keys: &TrackedConfigObject<'_>, key: &'static str) -> Result<[usize; 2], Error> {
    match keys.list(key, MAX_DIM_SIZE)?[..] {
        [rows, columns] if rows > 0 && columns > 0 => Ok([rows, columns]),
        _ => Err(keys.error(key, "is not a list of two positive numbers")),
    }
}

/// Reads one of some `words`, in any case.
fn one_of(
    keys: &TrackedConfigObject<'_>,
    key: &'static str,
    words: &[&'static str],
) -> Result<Option<&'static str>, Error> {
    let Some(text) = keys.string(key)? else {
        return Ok(None);
    };
    match words.iter().find(|word| word.eq_ignore_ascii_case(text)) {
        Some(word) => Ok(Some(word)),
        None => Err(keys.error(
            key,
            &format!("is {text:?}; supported: {}", words.join(", ")),
        )),
    }
}

/// Refuses a key that adds to the computation, unless it is empty.
fn refuse_if_set(keys: &TrackedConfigObject<'_>, key: &'static str) -> Result<(), Error> {
    match keys.get(key) {
        Some(value) if value.as_object().is_none_or(|map| !map.is_empty()) => {
            Err(keys.error(key, "is not supported"))
        }
        _ => Ok(()),
    }
}
