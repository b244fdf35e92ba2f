//! The draft layers of DeepSeek-V4 and V4.1: one layer that reads all residual streams, or DSpark.

use super::DEEPSEEK_V4;
use crate::model::Error;
use crate::model::config::draft::{
    DSparkConfig, DraftLayerConfig, DraftLayerKind, mtp_layer_count,
};
use crate::model::config::keys::TrackedConfigObject;
use crate::model::config::tensors::TensorSpecList;
use crate::model::config::{
    AttentionSpec, DecoderConfig, FeedForwardSpec, KvCompressionSpec, LayerSpec, MAX_DIM_SIZE,
    MoeSpec, ResidualKind, WindowedAttentionSpec,
};

/// The most layers of DSpark, and the most tokens in its block. Published models have 3 and 5.
const MAX_DSPARK_LAYERS_OR_TOKENS: usize = 32;

pub(super) fn read(
    keys: &TrackedConfigObject<'_>,
    config: &DecoderConfig,
) -> Result<Option<DraftLayerConfig>, Error> {
    let mtp_layers = mtp_layer_count(keys)?;
    // DSpark's checkpoints also declare one MTP layer, which they do not have.
    if keys.size_or_zero("dspark_block_size")? > 0 {
        return read_dspark(keys, config).map(Some);
    }
    if mtp_layers == 0 || *config.family != DEEPSEEK_V4 {
        return Ok(None);
    }
    Ok(Some(DraftLayerConfig {
        kind: DraftLayerKind::MultiStreamMtp,
        layer_prefixes: vec!["mtp.0".into()],
        layer: windowed_layer(keys, config)?,
    }))
}

pub(super) fn list_layers(
    list: &mut TensorSpecList,
    config: &DecoderConfig,
    draft: &DraftLayerConfig,
) {
    let ResidualKind::HyperConnections(shape) = config.residual else {
        unreachable!("V4 has hyper-connections")
    };
    for name in &draft.layer_prefixes {
        list.add_v4_layer(name, config, shape.streams, &draft.layer);
    }
    let last = draft.layer_prefixes.last().expect("a draft has a layer");
    list.add_v4_output(&format!("{last}."), config, shape.streams);
}

fn read_dspark(
    keys: &TrackedConfigObject<'_>,
    config: &DecoderConfig,
) -> Result<DraftLayerConfig, Error> {
    const NOISE_TOKEN_KEY: &str = "dspark_noise_token_id";
    const TARGET_LAYERS_KEY: &str = "dspark_target_layer_ids";
    let is_v4 = *config.family == DEEPSEEK_V4;
    let block_size = keys.size("dspark_block_size")?;
    if block_size > MAX_DSPARK_LAYERS_OR_TOKENS {
        return Err(keys.error(
            "dspark_block_size",
            &format!("is more than {MAX_DSPARK_LAYERS_OR_TOKENS}"),
        ));
    }
    // No key of the published files counts the layers, but each has a ratio.
    let layers = draft_ratios(keys, config)?.len();
    if !(1..=MAX_DSPARK_LAYERS_OR_TOKENS).contains(&layers) {
        let reason = format!(
            "must end with a ratio for each of 1 to {MAX_DSPARK_LAYERS_OR_TOKENS} draft layers"
        );
        return Err(keys.error("compress_ratios", &reason));
    }
    let noise_token = keys.size_or_zero(NOISE_TOKEN_KEY)?;
    if keys.get(NOISE_TOKEN_KEY).is_none() || noise_token >= config.vocab_size {
        return Err(keys.error(NOISE_TOKEN_KEY, "does not name a token of the vocabulary"));
    }
    let layer_ids = keys.list(TARGET_LAYERS_KEY, config.layers.len())?;
    if layer_ids.is_empty() || !layer_ids.is_sorted_by(|a, b| a < b) {
        return Err(keys.error(TARGET_LAYERS_KEY, "does not name layers in ascending order"));
    }

    let markov_parts = if is_v4 {
        ["markov_w1", "markov_w2"]
    } else {
        ["embed", "head"]
    };
    Ok(DraftLayerConfig {
        kind: DraftLayerKind::DSpark(DSparkConfig {
            block_size,
            noise_token,
            // V4 means the output of these layers, and V4.1 their input.
            target_layers: Vec::from_iter(layer_ids.iter().map(|layer| layer + usize::from(is_v4))),
            markov_rank: keys.size("dspark_markov_rank")?,
            markov_names: markov_parts.map(|part| format!("mtp.{}.markov_head.{part}", layers - 1)),
        }),
        layer_prefixes: (0..layers).map(|index| format!("mtp.{index}")).collect(),
        layer: windowed_layer(keys, config)?,
    })
}

/// A draft layer of V4 or V4.1. It sees only a window, and may have fewer experts than the decoder's.
fn windowed_layer(
    keys: &TrackedConfigObject<'_>,
    config: &DecoderConfig,
) -> Result<LayerSpec, Error> {
    if draft_ratios(keys, config)?.iter().any(|ratio| *ratio > 0) {
        let reason = "gives a draft layer compressed entries, which is not supported";
        return Err(keys.error("compress_ratios", reason));
    }
    let first = &config.layers[0];
    let (Some(attention), Some(experts)) = (first.windowed(), first.moe()) else {
        unreachable!("every layer of V4 has a window and experts")
    };
    let at_most = |key, default, limit| match keys.size_or_zero(key)? {
        0 if default <= limit => Ok(default),
        count if (1..=limit).contains(&count) => Ok(count),
        _ => Err(keys.error(key, &format!("is not a number from 1 to {limit}"))),
    };
    let count = at_most("dspark_n_routed_experts", experts.count, experts.count)?;
    let experts = FeedForwardSpec::Moe(MoeSpec {
        count,
        per_token: at_most("dspark_num_experts_per_tok", experts.per_token, count)?,
        is_hashed: false,
        ..*experts
    });
    let attention = AttentionSpec::Windowed(WindowedAttentionSpec {
        compression: KvCompressionSpec::default(),
        candidates: None,
        ..*attention
    });
    Ok(LayerSpec::new(first.heads, attention, experts))
}

/// The compression ratios of the draft layers, which follow those of the decoder's layers.
fn draft_ratios(
    keys: &TrackedConfigObject<'_>,
    config: &DecoderConfig,
) -> Result<Vec<usize>, Error> {
    let all = keys.list("compress_ratios", MAX_DIM_SIZE)?;
    Ok(all.into_iter().skip(config.layers.len()).collect())
}
