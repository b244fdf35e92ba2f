//! How a split divides the routed experts of a layer. Workers load by this rule, and their memory is planned by it.
//!
//! A token uses only a few experts. If ranks hold whole experts, one of them gets more than its share, and the others
//! wait. So on CPUs each rank holds a part of every expert's width. GPUs keep whole experts, which make larger matmuls.

use izar_common::wire::agent::ComputeDevice;
use izar_formats::model::config::{DecoderConfig, MoeSpec};
use izar_formats::model::quantized::{QUANT_BLOCK_SIZE, QuantScheme};

/// The widest part may exceed the mean by this many percent. Beyond that, it would cost more memory than it saves time.
const MAX_EXCESS_WIDTH_PERCENT: usize = 10;

/// The width of a layer's routed experts, as equal blocks between which it can be cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExpertWidth {
    /// 1 if it cannot be cut.
    pub blocks: usize,
}

impl ExpertWidth {
    /// `layer` is the name of the MoE block, and `scheme` says how a matrix is quantized. Only the down projections
    /// matter, because the width runs along their rows.
    pub fn of(
        config: &DecoderConfig,
        layer: &str,
        spec: &MoeSpec,
        scheme: impl Fn(&str, [usize; 2]) -> Option<QuantScheme>,
    ) -> Self {
        let [_, _, down] = config.family.layout.mlp_names;
        let schemes = (0..spec.count).filter_map(|expert| {
            let name = format!("{layer}.experts.{expert}.{down}.weight");
            scheme(&name, [config.hidden_size, spec.intermediate_size])
        });
        Self::new(spec.intermediate_size, schemes)
    }

    /// For experts that are `width` wide, and whose down projections have these `schemes`.
    pub fn new(width: usize, schemes: impl IntoIterator<Item = QuantScheme>) -> Self {
        const UNCUT: ExpertWidth = ExpertWidth { blocks: 1 };
        let mut block_size = QUANT_BLOCK_SIZE;
        for scheme in schemes {
            // Every part can have a copy of a scale that serves a whole row, unless it is that of a super-block.
            if scheme.group_size >= width && scheme.sub_block_size.is_none() {
                continue;
            }
            let larger = block_size.max(scheme.group_size);
            let smaller = block_size.min(scheme.group_size);
            if scheme.has_act_order || !larger.is_multiple_of(smaller) {
                return UNCUT;
            }
            block_size = larger;
        }
        if !width.is_multiple_of(block_size) {
            return UNCUT;
        }
        Self {
            blocks: width / block_size,
        }
    }

    /// Whether each of `split` ranks holds some blocks of every expert, instead of some whole experts.
    pub fn is_divided(self, device: ComputeDevice, split: usize) -> bool {
        let widest = self.blocks.div_ceil(split);
        let is_even = 100 * widest * split <= (100 + MAX_EXCESS_WIDTH_PERCENT) * self.blocks;
        device == ComputeDevice::Cpu && (2..=self.blocks).contains(&split) && is_even
    }
}

#[cfg(test)]
mod tests {
    use izar_formats::gguf::GgmlType;
    use izar_formats::model::gguf::blocks::scheme;
    use izar_formats::model::quantized::{GroupScaleFormat, QuantCodeType};

    use super::*;

    fn gptq(group_size: usize, has_act_order: bool) -> Option<QuantScheme> {
        Some(QuantScheme {
            code: QuantCodeType::Integer(4),
            group_size,
            sub_block_size: None,
            scale_format: GroupScaleFormat::HalfAndZeroPoint,
            has_act_order,
        })
    }

    #[test]
    fn experts_are_cut_only_between_quantized_blocks() {
        for (width, scheme, blocks) in [
            (2048, None, 64),
            (2048, scheme(GgmlType::Q8_0), 64),
            (2048, scheme(GgmlType::Q4_K), 8),
            (256, scheme(GgmlType::Q4_K), 1),
            (2048, gptq(128, false), 16),
            (2048, gptq(16, false), 64),
            (2048, gptq(2048, true), 64),
            (2048, gptq(128, true), 1),
            (960, gptq(48, false), 1),
            (80, None, 1),
        ] {
            assert_eq!(ExpertWidth::new(width, scheme).blocks, blocks, "{scheme:?}");
        }
        let mixed = [GgmlType::Q6_K, GgmlType::Q8_0].map(scheme);
        assert_eq!(
            ExpertWidth::new(2048, mixed.into_iter().flatten()).blocks,
            8
        );
    }

    #[test]
    fn experts_stay_whole_if_their_parts_would_be_uneven_or_empty() {
        let is_divided =
            |blocks, split| ExpertWidth { blocks }.is_divided(ComputeDevice::Cpu, split);
        assert!(is_divided(8, 4) && is_divided(64, 3));
        assert!(!is_divided(3, 2) && !is_divided(15, 16) && !is_divided(64, 1));
    }
}
