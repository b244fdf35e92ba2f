//! `izar models plan` without a cluster, and the table that it makes for `docs/gpu-setup.md`. The
//! configurations have the published sizes of DeepSeek's models. `IZAR_BLESS=1` rewrites the table.

use izar_tests::cli;

use super::*;

const MARKS: [&str; 2] = ["<!-- plan -->\n", "<!-- /plan -->"];

/// Each page, and what it says above the table.
const PAGES: [(&str, &str); 2] = [
    (
        "docs/gpu-setup.md",
        "Calculated by `izar models plan MODEL --gpus 8xA100-80GB`: the longest context/how many 4K-token requests fit the cache (`--max-batch` allows 32 to 256 by default). Each column is a `--split`. **Bold** formats round the weights; a dash does not fit.",
    ),
    (
        "docs/zh-CN/gpu-setup.md",
        "下表由 `izar models plan <model> --gpus 8xA100-80GB` 计算得出，每格为“最长上下文/缓存可同时容纳的 4K token 请求数”（`--max-batch` 默认允许 32 至 256 个），每列对应一个 `--split` 值。**粗体**表示权重须量化为该格式，“–”表示显存不足。",
    ),
];

fn with(mut config: Value, more: Value) -> Value {
    config
        .as_object_mut()
        .unwrap()
        .extend(more.as_object().unwrap().clone());
    config
}

fn dense(family: &str, [layers, hidden, inner, heads, kv_heads, vocabulary]: [u32; 6]) -> Value {
    json!({
        "model_type": family, "num_hidden_layers": layers, "hidden_size": hidden, "intermediate_size": inner,
        "num_attention_heads": heads, "num_key_value_heads": kv_heads, "vocab_size": vocabulary,
        "max_position_embeddings": 131_072,
    })
}

fn mixture(family: &str, [layers, hidden, heads, q_rank, experts, inner]: [u32; 6]) -> Value {
    json!({
        "model_type": family, "num_hidden_layers": layers, "hidden_size": hidden, "num_attention_heads": heads,
        "q_lora_rank": q_rank, "n_routed_experts": experts, "moe_intermediate_size": inner, "n_shared_experts": 1,
        "qk_rope_head_dim": 64, "vocab_size": 129_280, "topk_method": "noaux_tc", "norm_topk_prob": true,
        "quantization_config": { "quant_method": "fp8", "weight_block_size": [128, 128] },
    })
}

fn v3() -> Value {
    let more = json!({
        "first_k_dense_replace": 3, "intermediate_size": 18_432, "kv_lora_rank": 512, "qk_nope_head_dim": 128,
        "v_head_dim": 128, "num_experts_per_tok": 8, "n_group": 8, "topk_group": 4, "scoring_func": "sigmoid",
        "max_position_embeddings": 163_840, "routed_scaling_factor": 2.5,
    });
    with(
        mixture("deepseek_v3", [61, 7168, 128, 1536, 256, 2048]),
        more,
    )
}

fn windowed(family: &str, sizes: [u32; 6], ratios: &[&[u32]], more: Value) -> Value {
    let common = json!({
        "head_dim": 512, "num_key_value_heads": 1, "o_groups": 8, "o_lora_rank": 1024, "num_experts_per_tok": 6,
        "hc_mult": 4, "hc_sinkhorn_iters": 20, "sliding_window": 128, "compress_ratios": ratios.concat(),
        "index_n_heads": 64, "index_head_dim": 128, "index_topk": 512, "scoring_func": "sqrtsoftplus",
        "routed_scaling_factor": 1.5, "hc_eps": 1e-6, "swiglu_limit": 10,
        "compress_rope_theta": 160_000, "expert_dtype": "fp4", "max_position_embeddings": 1 << 20,
    });
    with(with(mixture(family, sizes), common), more)
}

/// Each model with its published number of parameters in billions, which checks the configuration.
fn models() -> Vec<(&'static str, f64, Value)> {
    let v32 = json!({ "model_type": "deepseek_v32", "index_n_heads": 64, "index_head_dim": 128, "index_topk": 2048 });
    let flash = json!({ "num_hash_layers": 3 });
    let flash = windowed(
        "deepseek_v4",
        [43, 4096, 64, 1024, 256, 2048],
        &[&[0, 0, 4], &[128, 4].repeat(20)],
        flash,
    );
    let pro = json!({ "num_hash_layers": 3, "o_groups": 16, "index_topk": 1024, "routed_scaling_factor": 2.5 });
    let pro = windowed(
        "deepseek_v4",
        [61, 7168, 128, 1536, 384, 3072],
        &[&[128], &[128, 4].repeat(30)],
        pro,
    );
    let v41 = json!({
        "index_n_heads": 32, "kv_source_layer_ids": [2, 8, 14, 20], "index_source_layer_ids": [2, 8, 14, 20, 24, 28, 32, 36],
        "candidate_source_layer_id": 20, "candidate_topk_blocks": 2048, "candidate_block_size": 8,
        "engram_layer_ids": [1, 14], "engram_num_embeddings": [384_006_168, 384_016_682], "engram_vocab_size": 16_000_000,
        "engram_max_ngram_size": 4, "engram_n_heads": 8, "engram_head_dim": 256, "engram_pad_token_id": 2,
        "engram_compressed_vocab_size": 99_092, "quantization_config": { "quant_method": "fp8", "weight_block_size": [32, 32] },
    });
    let v41 = windowed(
        "deepseek_v41",
        [40, 5120, 64, 1280, 384, 2304],
        &[&[0; 2], &[2; 18], &[1; 20]],
        v41,
    );
    let qwen = |sizes| dense("qwen2", sizes);
    let llama = |sizes| dense("llama", sizes);
    vec![
        (
            "R1-Distill-Qwen-1.5B",
            1.78,
            qwen([28, 1536, 8960, 12, 2, 151_936]),
        ),
        (
            "R1-Distill-Qwen-7B",
            7.62,
            qwen([28, 3584, 18_944, 28, 4, 152_064]),
        ),
        (
            "R1-Distill-Llama-8B",
            8.03,
            llama([32, 4096, 14_336, 32, 8, 128_256]),
        ),
        (
            "R1-Distill-Qwen-14B",
            14.8,
            qwen([48, 5120, 13_824, 40, 8, 152_064]),
        ),
        (
            "R1-Distill-Qwen-32B",
            32.8,
            qwen([64, 5120, 27_648, 40, 8, 152_064]),
        ),
        (
            "R1-Distill-Llama-70B",
            70.6,
            llama([80, 8192, 28_672, 64, 8, 128_256]),
        ),
        ("V4-Flash", 284.0, flash),
        ("V4.1-Flash", 552.0, v41),
        ("R1, V3, V3.1", 671.0, v3()),
        ("V3.2", 671.0, with(v3(), v32)),
        ("V4-Pro", 1600.0, pro),
    ]
}

/// Plans a folder that has only this configuration.
fn plan(config: &Value, options: &str) -> Output {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
    let line = format!(
        "models plan {0} --socket {0}/none {options}",
        folder.path().display()
    );
    cli::run("izar", &line.split_whitespace().collect::<Vec<_>>())
}

/// The plan for a server with this many A100s.
fn server(config: &Value, gpus: u64, options: &str) -> Value {
    let output = plan(config, &format!("--json --gpus {gpus}xA100-80GB {options}"));
    assert!(output.success, "{}", output.stderr);
    let mut report: Value = serde_json::from_str(&output.stdout).unwrap();
    report["servers"][0].take()
}

fn layouts(config: &Value, options: &str) -> Vec<Value> {
    let server = server(config, 8, options);
    server["layouts"].as_array().unwrap().clone()
}

fn published(name: &str) -> Value {
    let mut models = models().into_iter();
    models.find(|model| model.0 == name).unwrap().2
}

fn number_after(text: &str, words: &str) -> u64 {
    let (_, rest) = text.split_once(words).expect(text);
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    digits.parse().expect(text)
}

fn row(name: &str, layouts: &[Value]) -> String {
    let cells = [1, 2, 4, 8].map(|cards| {
        let best = layouts
            .iter()
            .find(|layout| layout["split"] == cards && layout["fits"] == true);
        best.map_or("–".to_owned(), |layout| {
            let figures = format!(
                "{}K/{}",
                layout["context"].as_u64().unwrap() / 1024,
                layout["requests"]
            );
            match layout["quant"].as_str().unwrap() {
                "native" => figures,
                rounded => format!("{figures} **{rounded}**"),
            }
        })
    });
    format!("| {name} | {} |\n", cells.join(" | "))
}

#[test]
fn the_plan_has_the_host_memory_of_tables_and_of_calibrating() {
    let text = |name| plan(&published(name), "--gpus 8xA100-80GB").stdout;
    let v41 = text("V4.1-Flash");
    let line = "the n-gram tables take 188.8 GiB of host memory in each replica; on a server with too little, they \
                stay on disk, and the disk sets the speed";
    assert!(v41.contains(line), "{v41}");

    let r1 = text("R1, V3, V3.1");
    assert!(r1.contains("of host memory, before the weights"), "{r1}");
    assert!(!r1.contains("n-gram"), "{r1}");
}

#[test]
fn the_manual_has_the_current_table_of_what_fits_on_a100s() {
    let mut table =
        "| DeepSeek | 1×A100 | 2×A100 | 4×A100 | 8×A100 |\n| --- | --- | --- | --- | --- |\n"
            .to_owned();
    for (name, billions, config) in models() {
        let counted = layouts(&config, "--quant f32")[0]["weight_bytes"]
            .as_f64()
            .unwrap()
            / 4e9;
        assert!(
            (counted / billions - 1.0).abs() < 0.02,
            "{name} has {counted} billion parameters"
        );
        table += &row(name, &layouts(&config, ""));
    }
    for (page, legend) in PAGES {
        let table = format!("{legend}\n\n{table}");
        let path = repository().join(page);
        let mut text = std::fs::read_to_string(&path).unwrap();
        let [start, end] = MARKS.map(|mark| text.find(mark).expect(mark));
        let between = start + MARKS[0].len()..end;
        if std::env::var("IZAR_BLESS").is_ok_and(|value| value == "1") {
            text.replace_range(between, &format!("\n{table}\n"));
            std::fs::write(path, text).unwrap();
        } else {
            assert_eq!(
                text[between].trim(),
                table.trim(),
                "{page} is outdated; run this test with IZAR_BLESS=1"
            );
        }
    }
}

#[test]
fn r1_on_eight_gpus_has_only_its_routed_experts_in_4_bits() {
    let all = layouts(&v3(), "");
    let mut fitting = all.iter().filter(|layout| layout["fits"] == true);
    assert!(all.iter().any(|layout| layout["default"] == true));
    assert!(fitting.all(|layout| layout["quant"] == "int4-experts"));

    // The published 671 billion weights have 654 in routed experts, and 2 in tables, which int4 spares too.
    let bytes = |quant| {
        let layouts = layouts(&v3(), &format!("--quant {quant}"));
        layouts[0]["weight_bytes"].as_f64().unwrap()
    };
    let spared = (bytes("int4-experts") - bytes("int4")) * 8.0 / 3.5;
    assert!((14.5e9..15.5e9).contains(&spared), "{spared}");
}

#[test]
fn the_default_split_is_even_unless_the_server_has_too_few_gpus() {
    for (name, gpus, split) in [
        ("V4-Flash", 8, 4),
        ("V4-Flash", 3, 3),
        ("V4.1-Flash", 8, 8),
        ("R1, V3, V3.1", 8, 8),
        ("R1, V3, V3.1", 6, 6),
        ("V3.2", 8, 8),
    ] {
        let server = server(&published(name), gpus, "");
        let mut layouts = server["layouts"].as_array().unwrap().iter();
        let default = layouts.find(|layout| layout["default"] == true).unwrap();
        assert_eq!(default["split"], split, "{name} on {gpus} GPUs");
    }
}

#[test]
fn a_plan_has_the_batch_that_the_cache_holds() {
    for (name, options, batch) in [
        ("R1-Distill-Qwen-7B", "", 256),
        ("R1-Distill-Qwen-7B", "--max-batch 32", 32),
        ("R1-Distill-Llama-8B", "", 96),
        ("R1-Distill-Qwen-32B", "", 32),
        ("R1, V3, V3.1", "", 64),
    ] {
        let said = plan(&published(name), &format!("--gpus 8xA100-80GB {options}")).stdout;
        assert_eq!(
            number_after(&said, "a replica runs up to "),
            batch,
            "{said}"
        );
    }
}

#[test]
fn a_plan_prints_the_whole_command_with_the_options_that_it_assumed() {
    let options = "--max-context 8192 --max-batch 8";
    let said = plan(&v3(), &format!("--gpus 8xA100-80GB {options}")).stdout;
    let command =
        "izar models deploy NAME --device cuda --quant int4-experts --split 8 --cache-mib 0";
    assert!(said.contains(&format!("{command} {options}\n")), "{said}");
}

#[test]
fn a_plan_names_an_even_split_that_holds_the_full_context_if_there_is_one() {
    let config = published("R1-Distill-Llama-70B");
    let said = plan(&config, "--gpus 8xA100-80GB").stdout;
    assert!(said.contains("--quant native --split 2\n"), "{said}");
    let hint = "the full context needs --split ";
    assert_eq!(number_after(&said, hint), 4);
    let said = plan(&config, "--gpus 3xA100-80GB").stdout;
    assert_eq!(number_after(&said, hint), 3);
    let context = |gpus| {
        let server = server(&config, gpus, "--quant native");
        server["layouts"].as_array().unwrap().last().unwrap()["context"].clone()
    };
    assert_eq!(context(4), 131_072);
    assert_eq!(context(3), 131_072);
    assert_ne!(context(2), 131_072);

    let said = plan(&published("R1-Distill-Qwen-7B"), "--gpus 8xA100-80GB").stdout;
    assert!(!said.contains("context needs"), "{said}");
}

#[test]
fn a_plan_says_how_much_memory_is_missing_and_what_would_fit() {
    let fits = |config: &Value, gpus, options: &str| {
        let server = server(config, gpus, options);
        let mut layouts = server["layouts"].as_array().unwrap().iter();
        let fits = layouts.any(|layout| layout["fits"] == true);
        assert_eq!(server["shortfall"].is_null(), fits, "{server}");
        fits
    };
    let pro = published("V4-Pro");
    let said = plan(&pro, "--gpus 8xA100-80GB").stdout;
    let needed = number_after(&said, "does not fit: in native it needs ");
    let missing = number_after(&said, "on each of 8 GPUs, and ");
    assert!((78 << 10..80 << 10).contains(&(needed - missing)), "{said}");
    let gpus = number_after(&said, "on a server with ");
    assert!(fits(&pro, gpus, "") && !fits(&pro, gpus - 1, ""), "{said}");

    let qwen = published("R1-Distill-Qwen-32B");
    let options = |tokens: u64| format!("--quant native --max-context {tokens}");
    let said = plan(&qwen, &format!("--gpus 1xA100-80GB {}", options(131_072))).stdout;
    assert!(said.contains("with --quant int"), "{said}");
    let tokens = number_after(&said, "with --max-context ");
    assert!(fits(&qwen, 1, &options(tokens)), "{said}");
    assert!(!fits(&qwen, 1, &options(tokens + 256)), "{said}");

    let said = plan(&v3(), "--gpus 6xA100-80GB --max-context 163840").stdout;
    let tokens = number_after(&said, "with --max-context ");
    let split = server(&v3(), 6, &format!("--max-context {tokens}"));
    let on_all_cards = split["layouts"].as_array().unwrap().last().unwrap();
    assert_eq!(on_all_cards["context"], tokens, "{said}");

    let flash = published("V4-Flash");
    let said = plan(&flash, "--gpus 4xA100-80GB --max-batch 4096").stdout;
    let batch = number_after(&said, "with --max-batch ");
    assert!(fits(&flash, 4, &format!("--max-batch {batch}")), "{said}");
}

#[test]
fn what_cannot_be_planned_is_refused_with_its_cause() {
    let small = || dense("llama", [2, 64, 64, 4, 2, 512]);
    for (config, options, cause) in [
        (small(), "", "without a cluster, name the GPUs"),
        (small(), "--gpus 8xA100", "as in 8xA100-80GB"),
        (
            small(),
            "--gpus T4 --max-context 131073",
            "not in 1..=131072",
        ),
        (
            with(small(), json!({ "model_type": "mamba" })),
            "--gpus T4",
            "model_type",
        ),
    ] {
        assert_refused(plan(&config, options), cause);
    }
}
