//! Prints the constants with which Izar compiles attention for some real models, one line of JSON for each.

#[path = "../../../agent/kernels/src/cuda/tensor_cores/attention/layout.rs"]
mod layout;

/// Those of an A100.
const ASSUMED_SM_COUNT: usize = 108;

/// For one GPU: query heads, KV heads, the dimensions of a key and of a value, and the KV block size.
const MODELS: [(&str, [usize; 5]); 6] = [
    ("R1-Distill-32B", [40, 8, 128, 128, 16]),
    ("Llama-70B x4", [16, 2, 128, 128, 16]),
    ("Qwen3-30B-A3B", [32, 4, 128, 128, 16]),
    ("R1 x8", [16, 1, 576, 512, 16]),
    ("V3.2 x8", [16, 1, 576, 512, 1]),
    ("V4-Flash x4", [16, 1, 512, 512, 1]),
];

fn main() {
    for (model, [heads, kv_heads, key_dim, value_dim, kv_block_size]) in MODELS {
        let shape = layout::FlashAttentionShape {
            heads,
            kv_heads,
            key_dim,
            value_dim,
            kv_block_size,
        };
        let layout = layout::FlashAttentionTiling::new(shape, ASSUMED_SM_COUNT);
        print!(r#"["{model}", {{"THREADS": {}"#, layout.threads());
        for (name, value) in layout.constants() {
            print!(r#", "{name}": {value}"#);
        }
        println!("}}]");
    }
}
