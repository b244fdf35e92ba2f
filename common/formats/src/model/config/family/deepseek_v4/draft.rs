//! The draft layers of DeepSeek-V4 and V4.1: one layer that reads all residual streams, or DSpark.

use super::V4;
use crate::model::Error;
use crate::model::config::draft::{Block, Draft, Kind, next_layers};
use crate::model::config::keys::Keys;
use crate::model::config::tensors::List;
use crate::model::config::{
    Attention, Compression, Config, Experts, FeedForward, LayerSpec, Residual, SIZE_LIMIT, Windowed,
};

/// The most layers of DSpark, and the most tokens in its block. Published models have 3 and 5.
const BLOCK_LIMIT: usize = 32;

pub(super) fn read(keys: &Keys<'_>, config: &Config) -> Result<Option<Draft>, Error> {
    let next_layers = next_layers(keys)?;
    // DSpark's checkpoints also count one layer of the older kind, which they do not have.
    if keys.count("dspark_block_size")? > 0 {
        return dspark(keys, config).map(Some);
    }
    if next_layers == 0 || *config.family != V4 {
        return Ok(None);
    }
    Ok(Some(Draft {
        kind: Kind::Streams,
        names: vec!["mtp.0".into()],
        layer: windowed_layer(keys, config)?,
    }))
}

pub(super) fn list_layers(list: &mut List, config: &Config, draft: &Draft) {
    let Residual::HyperConnections(shape) = config.residual else {
        unreachable!("V4 has hyper-connections")
    };
    for name in &draft.names {
        list.v4_layer(name, config, shape.streams, &draft.layer);
    }
    let last = draft.names.last().expect("a draft has a layer");
    list.v4_output(&format!("{last}."), config, shape.streams);
}

fn dspark(keys: &Keys<'_>, config: &Config) -> Result<Draft, Error> {
    const NOISE: &str = "dspark_noise_token_id";
    const TAPS: &str = "dspark_target_layer_ids";
    let is_v4 = *config.family == V4;
    let tokens = keys.size("dspark_block_size")?;
    if tokens > BLOCK_LIMIT {
        return Err(keys.bad("dspark_block_size", &format!("is more than {BLOCK_LIMIT}")));
    }
    // No key of the published files counts the layers, but each has a ratio.
    let layers = ratios(keys, config)?.len();
    if !(1..=BLOCK_LIMIT).contains(&layers) {
        let reason = format!("must end with a ratio for each of 1 to {BLOCK_LIMIT} draft layers");
        return Err(keys.bad("compress_ratios", &reason));
    }
    let noise_token = keys.count(NOISE)?;
    if keys.get(NOISE).is_none() || noise_token >= config.vocabulary {
        return Err(keys.bad(NOISE, "does not name a token of the vocabulary"));
    }
    let tapped = keys.list(TAPS, config.layers.len())?;
    if tapped.is_empty() || !tapped.is_sorted_by(|a, b| a < b) {
        return Err(keys.bad(TAPS, "does not name layers in ascending order"));
    }

    let markov_parts = match is_v4 {
        true => ["markov_w1", "markov_w2"],
        false => ["embed", "head"],
    };
    Ok(Draft {
        kind: Kind::Block(Block {
            tokens,
            noise_token,
            // V4 means the output of these layers, and V4.1 their input.
            taps: Vec::from_iter(tapped.iter().map(|layer| layer + usize::from(is_v4))),
            markov_rank: keys.size("dspark_markov_rank")?,
            markov_names: markov_parts.map(|part| format!("mtp.{}.markov_head.{part}", layers - 1)),
        }),
        names: (0..layers).map(|index| format!("mtp.{index}")).collect(),
        layer: windowed_layer(keys, config)?,
    })
}

/// A draft layer of V4 or V4.1. It sees only a window, and may have fewer experts than the decoder's.
fn windowed_layer(keys: &Keys<'_>, config: &Config) -> Result<LayerSpec, Error> {
    if ratios(keys, config)?.iter().any(|ratio| *ratio > 0) {
        let reason = "gives a draft layer compressed entries, which is not supported";
        return Err(keys.bad("compress_ratios", reason));
    }
    let first = &config.layers[0];
    let (Some(attention), Some(experts)) = (first.windowed(), first.experts()) else {
        unreachable!("every layer of V4 has a window and experts")
    };
    let at_most = |key, default, limit| match keys.count(key)? {
        0 if default <= limit => Ok(default),
        count if (1..=limit).contains(&count) => Ok(count),
        _ => Err(keys.bad(key, &format!("is not a number from 1 to {limit}"))),
    };
    let count = at_most("dspark_n_routed_experts", experts.count, experts.count)?;
    let experts = FeedForward::Experts(Experts {
        count,
        per_token: at_most("dspark_num_experts_per_tok", experts.per_token, count)?,
        is_hashed: false,
        ..*experts
    });
    let attention = Attention::Windowed(Windowed {
        compression: Compression::default(),
        candidates: None,
        ..*attention
    });
    Ok(LayerSpec::new(first.heads, attention, experts))
}

/// The tokens per entry in the layers after the decoder's.
fn ratios(keys: &Keys<'_>, config: &Config) -> Result<Vec<usize>, Error> {
    let all = keys.list("compress_ratios", SIZE_LIMIT)?;
    Ok(all.into_iter().skip(config.layers.len()).collect())
}
