//! Attention together with the operations before it. A GPU fuses those into fewer kernels; other backends run them in turn.
//!
//! Each result is for a layer whose [`Linear::input_dtype`] is `output_dtype`. It has that type or f32.

use burn::tensor::{DType, Tensor};

use crate::{
    AttentionMetadata, DeviceOps, GqaShape, KvCache, Linear, LinearInput, MlaProjectedInputs,
    MlaShape, QkNorms,
};

/// The parts of a GQA layer that come before its output projection.
#[derive(Clone, Copy)]
pub struct GqaProjection<'a> {
    pub shape: GqaShape,
    pub qkv: &'a Linear,
    pub norms: Option<&'a QkNorms>,
}

#[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
impl DeviceOps {
    /// Projects `x`, then does [`DeviceOps::attend_gqa`].
    pub fn project_and_attend_gqa(
        &self,
        GqaProjection { shape, qkv, norms }: GqaProjection<'_>,
        x: LinearInput,
        kv_cache: &mut KvCache,
        metadata: &AttentionMetadata,
        output_dtype: DType,
    ) -> Tensor<2> {
        #[cfg(feature = "gpu")]
        if let KvCache::Gpu(kv_cache) = kv_cache {
            return kv_cache.project_and_attend(
                shape,
                qkv,
                norms,
                x,
                metadata.on_gpu(),
                output_dtype,
            );
        }
        self.attend_gqa(shape, norms, qkv.forward(x), kv_cache, metadata)
    }

    /// Does [`DeviceOps::prepare_mla`], then [`DeviceOps::attend_mla`].
    pub fn prepare_and_attend_mla(
        &self,
        shape: MlaShape,
        projections: MlaProjectedInputs<'_>,
        kv_cache: &mut KvCache,
        metadata: &AttentionMetadata,
        output_dtype: DType,
    ) -> Tensor<3> {
        #[cfg(feature = "gpu")]
        if let KvCache::Gpu(kv_cache) = kv_cache {
            return kv_cache.prepare_and_attend_mla(
                shape,
                projections,
                metadata.on_gpu(),
                output_dtype,
            );
        }
        let (queries, new_kv) = self.prepare_mla(shape, projections, metadata);
        self.attend_mla(shape, queries, new_kv, kv_cache, metadata)
    }
}
