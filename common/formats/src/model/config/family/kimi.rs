//! Kimi K2, and the language model of K2.5 and its successors. Both are DeepSeek-V3 under another name, and
//! their GGUF files say so.

use super::deepseek::DEEPSEEK_V3;
use super::{CheckpointLayout, ModelFamily};

pub const KIMI_K2: ModelFamily = ModelFamily {
    name: "kimi_k2",
    ..DEEPSEEK_V3
};

pub const KIMI_K25: ModelFamily = ModelFamily {
    name: "kimi_k25",
    layout: CheckpointLayout {
        has_text_config: true,
        ..DEEPSEEK_V3.layout
    },
    ..DEEPSEEK_V3
};
