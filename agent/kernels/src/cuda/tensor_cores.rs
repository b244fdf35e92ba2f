//! The kernels for the tensor cores of NVIDIA's GPUs, from the A100 on.
//!
//! They are CUDA C++ with inline PTX, because they depend on which lane holds which number. CubeCL
//! compiles, caches and launches them like its own. It allows such kernels 48 KiB of shared memory.
//!
//! Each adds in an order that follows from the model's shapes and the row alone, never from the batch.
//! Each has a portable counterpart, which replaces it if it fails its check.

mod attention;
mod indexer;
mod product;

use cubecl::ir::attributes::BufferIOAttr;
use cubecl::ir::metadata::Info;
use cubecl::prelude::*;
use cubecl::server::{KernelArguments, MetadataBindingInfo};
use cubecl::{CubeKernel, PrecompiledSource};

use super::gpu::{Gpu, GpuBuffer, element_type};

/// The SMs of an A100. Every GPU divides its work as if it had as many.
const ASSUMED_SM_COUNT: usize = 108;
/// The shared memory of a thread block. The `.cu` files get it as a macro of this name.
const BLOCK_SHARED_MEMORY_BYTES: usize = 48 << 10;

/// One kernel of a `.cu` file, with the macros that it is compiled with.
struct CudaKernelSource {
    text: &'static str,
    /// Also the macro that selects the kernel in its file.
    name: &'static str,
    threads: usize,
    defines: Vec<(&'static str, usize)>,
}

impl CudaKernelSource {
    /// The kernel's parameters are the buffers, then a struct of `sizes`.
    ///
    /// # Safety
    /// The kernel checks no bounds: the buffers must have what its sizes, constants and tables say.
    unsafe fn launch(
        self,
        gpu: &Gpu,
        grid: CubeCount,
        inputs: &[&GpuBuffer],
        outputs: &[&GpuBuffer],
        sizes: &[usize],
    ) {
        let pair = |pair: &[usize]| {
            pair.iter()
                .rfold(0, |both, size| both << 32 | u64::from(*size as u32))
        };
        let info =
            MetadataBindingInfo::new(sizes.chunks(2).map(pair).collect(), sizes.len().div_ceil(2));
        let mut arguments = KernelArguments::new().with_info(info);
        for (buffers, io) in [
            (inputs, BufferIOAttr::ReadOnly),
            (outputs, BufferIOAttr::WriteOnly),
        ] {
            for buffer in buffers {
                arguments = arguments.with_buffer_io(buffer.handle.clone().binding(), io);
            }
        }
        gpu.client.launch(Box::new(self), grid, arguments);
    }

    fn block_dim(&self) -> CubeDim {
        CubeDim::new_1d(self.threads as u32)
    }
}

impl KernelMetadata for CudaKernelSource {
    /// The id need not include the source text, because CubeCL's keys include the program's build.
    fn id(&self) -> KernelId {
        KernelId::new::<Self>()
            .info((self.name, self.defines.clone()))
            .cube_dim(self.block_dim().0)
    }

    fn address_type(&self) -> ElemType {
        element_type(burn::tensor::DType::U32)
    }
}

impl CubeKernel for CudaKernelSource {
    fn define(&self) -> KernelDefinition {
        let settings =
            KernelSettings::new(self.block_dim().0, ExecutionMode::Checked, AddressType::U32);
        KernelDefinition {
            body: Scope::root(settings.clone()),
            settings,
            info: Info::default(),
        }
    }

    fn source(&self) -> Option<PrecompiledSource> {
        let entrypoint_name = self.id().entrypoint_name(self.name);
        let mut source = format!("#define NAME {entrypoint_name}\n#define {}\n", self.name);
        let common = [
            ("THREADS", self.threads),
            ("SHARED_BYTES", BLOCK_SHARED_MEMORY_BYTES),
        ];
        for (name, value) in self.defines.iter().chain(&common) {
            source += &format!("#define {name} {value}u\n");
        }
        source.extend([include_str!("tensor_cores/instructions.cu"), self.text]);
        Some(PrecompiledSource {
            source,
            entrypoint_name,
            lang: "cuda",
        })
    }
}
