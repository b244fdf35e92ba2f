//! Compares the arithmetic of `izar_sizing` with the memory of models that are really loaded.

use izar_common::wire::agent::{EngineOptions, WeightQuantization};
use izar_formats::model::config::AttentionSpec;
use izar_kernels::{GqaShape, MlaShape};
use izar_sizing::{KvCacheSizing, ModelFootprint, PORTABLE_QUANT_FORMATS};

use super::*;

#[test]
fn the_largest_part_of_a_model_takes_the_calculated_memory() {
    for (folder, _) in checkpoints() {
        let footprint = ModelFootprint::read(&WeightSource::open(&folder).unwrap()).unwrap();
        for (quant, split) in PORTABLE_QUANT_FORMATS
            .into_iter()
            .chain([WeightQuantization::Int4Experts])
            .flat_map(|quant| [(quant, 1), (quant, 2), (quant, 3)])
        {
            let engine = EngineOptions {
                quant,
                split,
                cache_bytes: 1 << 20,
                ..EngineOptions::default()
            };
            let loaded = (0..split as usize).map(|rank| {
                let tp_group = TensorParallelGroup::new(
                    rank,
                    split as usize,
                    tempfile::tempfile().unwrap(),
                    Vec::new(),
                );
                let options = ModelOptions {
                    tp_group,
                    ..ModelOptions::from_engine_options(&engine).unwrap()
                };
                let loaded = load(&folder, &options);
                loaded.model.weight_bytes()
                    + loaded.vision_tower.map_or(0, |tower| tower.weight_bytes())
            });
            let ratio = footprint.weight_bytes(&engine) as f64 / loaded.max().unwrap() as f64;
            // In such small models, norms and the padding of narrow matrices are noticeable.
            let tolerance = if split == 1 && quant == WeightQuantization::F32 {
                0.09
            } else {
                0.2
            };
            assert!(
                (ratio - 1.0).abs() < tolerance,
                "{}, {quant} in {split}: {ratio}",
                folder.display()
            );
        }
    }
}

#[test]
fn a_block_of_the_cache_has_the_size_that_the_kernels_allocate() {
    for (folder, _) in checkpoints() {
        let config = WeightSource::open(&folder).unwrap().config().unwrap();
        let numbers = config.layers.iter().map(|layer| match layer.attention {
            AttentionSpec::Gqa { kv_heads, head_dim } => {
                let (keys, values) = GqaShape {
                    heads: layer.heads,
                    kv_heads,
                    head_dim,
                    scale: 1.0,
                }
                .block_lens();
                keys + values
            }
            AttentionSpec::Mla(latent) if layer.indexer.is_none() && !layer.reuses_top_k => {
                MlaShape {
                    heads: layer.heads,
                    key_dim: layer.kv_entry_dim(),
                    value_dim: latent.kv_lora_rank,
                    scale: 1.0,
                }
                .block_len()
            }
            _ => layer.kv_block_elements(),
        });
        let cache = KvCacheSizing::new(&config, &EngineOptions::default());
        assert_eq!(
            cache.block_bytes,
            2 * numbers.sum::<usize>() as u64,
            "{}",
            folder.display()
        );
        for tokens in [1, 17, 4096, 1_000_000] {
            assert!(
                cache.tokens(cache.bytes_for(tokens)) >= tokens,
                "{}",
                folder.display()
            );
        }
    }
}

#[test]
fn the_configuration_alone_tells_the_size_of_a_quantized_checkpoint() {
    let engine = EngineOptions {
        quant: WeightQuantization::Native,
        ..EngineOptions::default()
    };
    for name in ["deepseek-v3.2-fp8", "deepseek-v4-fp4", "deepseek-v4.1-fp4"] {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../tests/golden")
            .join(name);
        let read = ModelFootprint::read(&WeightSource::open(&folder).unwrap()).unwrap();
        let declared =
            ModelFootprint::from_json(name, &std::fs::read(folder.join("config.json")).unwrap())
                .unwrap();
        let ratio = declared.weight_bytes(&engine) as f64 / read.weight_bytes(&engine) as f64;
        assert!((0.98..1.02).contains(&ratio), "{name}: {ratio}");
    }
}
