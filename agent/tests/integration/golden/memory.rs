//! Compares the arithmetic of `izar_sizing` with the memory of models that are really loaded.

use izar_common::wire::agent::{EngineOptions, Quant};
use izar_formats::model::config::Attention;
use izar_kernels::{Grouped, Latent};
use izar_sizing::{Cache, FORMATS, Footprint};

use super::*;

#[test]
fn the_largest_part_of_a_model_takes_the_calculated_memory() {
    for (folder, _) in checkpoints() {
        let footprint = Footprint::read(&Source::open(&folder).unwrap()).unwrap();
        for (quant, split) in FORMATS
            .into_iter()
            .chain([Quant::Int4Experts])
            .flat_map(|quant| [(quant, 1), (quant, 2), (quant, 3)])
        {
            let engine = EngineOptions {
                quant,
                split,
                cache_bytes: 1 << 20,
                ..EngineOptions::default()
            };
            let loaded = (0..split as usize).map(|rank| {
                let group = Group::new(
                    rank,
                    split as usize,
                    tempfile::tempfile().unwrap(),
                    Vec::new(),
                );
                let options = Options {
                    group,
                    ..Options::of(&engine).unwrap()
                };
                let loaded = load(&folder, &options);
                loaded.model.weight_bytes() + loaded.tower.map_or(0, |tower| tower.weight_bytes())
            });
            let ratio = footprint.weight_bytes(&engine) as f64 / loaded.max().unwrap() as f64;
            // In such small models, norms and the padding of narrow matrices are noticeable.
            let tolerance = if split == 1 && quant == Quant::F32 {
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
        let config = Source::open(&folder).unwrap().config().unwrap();
        let numbers = config.layers.iter().map(|layer| match layer.attention {
            Attention::Grouped { kv_heads, head_dim } => {
                let (keys, values) = Grouped {
                    heads: layer.heads,
                    kv_heads,
                    dim: head_dim,
                    scale: 1.0,
                }
                .block();
                keys + values
            }
            Attention::Latent(latent) if layer.indexer.is_none() && !layer.reuses_choice => {
                Latent {
                    heads: layer.heads,
                    width: layer.entry_width(),
                    rank: latent.kv_rank,
                    scale: 1.0,
                }
                .block()
            }
            _ => layer.block_values(),
        });
        let cache = Cache::new(&config, &EngineOptions::default());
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
        quant: Quant::Native,
        ..EngineOptions::default()
    };
    for name in ["deepseek-v3.2-fp8", "deepseek-v4-fp4", "deepseek-v4.1-fp4"] {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../tests/golden")
            .join(name);
        let read = Footprint::read(&Source::open(&folder).unwrap()).unwrap();
        let declared =
            Footprint::from_json(name, &std::fs::read(folder.join("config.json")).unwrap())
                .unwrap();
        let ratio = declared.weight_bytes(&engine) as f64 / read.weight_bytes(&engine) as f64;
        assert!((0.98..1.02).contains(&ratio), "{name}: {ratio}");
    }
}
