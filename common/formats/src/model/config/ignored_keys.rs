//! Keys of `config.json` that affect the computation of no model. Each reader adds its own.

/// What transformers writes about itself, about training, and about the form of its outputs.
const IGNORED_TRANSFORMERS_CONFIG_KEYS: &[&str] = &[
    "architectures",
    "attn_implementation",
    "auto_map",
    "base_model_name_or_path",
    "bos_token",
    "chunk_size_feed_forward",
    "dtype",
    "eos_token",
    "finetuning_task",
    "gradient_checkpointing",
    "id2label",
    "ignore_index",
    "initializer_range",
    "is_matryoshka",
    "keys_to_ignore_at_inference",
    "label2id",
    "matryoshka_dimensions",
    "model_max_length",
    "model_name",
    "model_type",
    "name_or_path",
    "num_labels",
    "output_attentions",
    "output_hidden_states",
    "output_past",
    "pad_token",
    "padding_idx",
    "prefix",
    "problem_type",
    "return_dict",
    "task_specific_params",
    "torchscript",
    "transformers.js_config",
    "use_bfloat16",
    "use_cache",
];

/// Sampling defaults that transformers 4 writes into `config.json`. `generation_config.json`
/// overrides them, and a deployment's settings override both.
const IGNORED_GENERATION_KEYS: &[&str] = &[
    "bad_words_ids",
    "badwordsids",
    "begin_suppress_tokens",
    "cache_implementation",
    "diversity_penalty",
    "do_sample",
    "early_stopping",
    "length_penalty",
    "max_length",
    "max_new_tokens",
    "min_length",
    "no_repeat_ngram_size",
    "num_beam_groups",
    "num_beams",
    "num_return_sequences",
    "repetition_penalty",
    "suppress_tokens",
    "temperature",
    "top_k",
    "top_p",
    "typical_p",
];

/// Notes of fine-tuning tools, settings of the tokenizer, choices among equivalent kernels, and the sizes
/// of DSpark, which `draft` reads.
const IGNORED_CONFIG_KEY_PREFIXES: &[&str] =
    &["_", "dspark_", "tokenizer_", "unsloth_", "use_flash_att"];
const IGNORED_CONFIG_KEY_SUFFIXES: &[&str] = &[
    "_dropout",
    "_dropout_prob",
    "_dtype",
    "_loss_coef",
    "_token_id",
    "_token_ids",
    "transformers_version",
];

pub(super) fn is_always_ignored(key: &str) -> bool {
    IGNORED_TRANSFORMERS_CONFIG_KEYS.contains(&key)
        || IGNORED_GENERATION_KEYS.contains(&key)
        || IGNORED_CONFIG_KEY_PREFIXES
            .iter()
            .any(|prefix| key.starts_with(prefix))
        || IGNORED_CONFIG_KEY_SUFFIXES
            .iter()
            .any(|suffix| key.ends_with(suffix))
}
