//! Kimi K2, and the language model of K2.5 and its successors. Both are DeepSeek-V3 under another name, and
//! their GGUF files say so.

use super::deepseek::V3;
use super::{Family, Layout};

pub const K2: Family = Family {
    name: "kimi_k2",
    ..V3
};

pub const K25: Family = Family {
    name: "kimi_k25",
    layout: Layout {
        has_text_config: true,
        ..V3.layout
    },
    ..V3
};
