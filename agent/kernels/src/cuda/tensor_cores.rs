//! The kernels for the tensor cores of NVIDIA's cards, from the A100 on.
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

use super::card::{Buffer, Card, element};

/// Those of an A100. Every card divides its work as if it had as many.
const PROCESSORS: usize = 108;
const SHARED_BYTES: usize = 48 << 10;

/// One kernel of a file, with the constants that it is compiled for.
struct Source {
    file: &'static str,
    /// Also the macro that selects the kernel in its file.
    name: &'static str,
    threads: usize,
    constants: Vec<(&'static str, usize)>,
}

impl Source {
    /// The kernel's parameters are the buffers, then a struct of `sizes`.
    ///
    /// # Safety
    /// The kernel checks no bounds: the buffers must have what its sizes, constants and tables say.
    unsafe fn launch(
        self,
        card: &Card,
        grid: CubeCount,
        read: &[&Buffer],
        written: &[&Buffer],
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
            (read, BufferIOAttr::ReadOnly),
            (written, BufferIOAttr::WriteOnly),
        ] {
            for buffer in buffers {
                arguments = arguments.with_buffer_io(buffer.handle.clone().binding(), io);
            }
        }
        card.client.launch(Box::new(self), grid, arguments);
    }

    fn cube(&self) -> CubeDim {
        CubeDim::new_1d(self.threads as u32)
    }
}

impl KernelMetadata for Source {
    /// The text need not be a part of it, because CubeCL's keys include the program's build.
    fn id(&self) -> KernelId {
        KernelId::new::<Self>()
            .info((self.name, self.constants.clone()))
            .cube_dim(self.cube().0)
    }

    fn address_type(&self) -> ElemType {
        element(burn::tensor::DType::U32)
    }
}

impl CubeKernel for Source {
    fn define(&self) -> KernelDefinition {
        let settings = KernelSettings::new(self.cube().0, ExecutionMode::Checked, AddressType::U32);
        KernelDefinition {
            body: Scope::root(settings.clone()),
            settings,
            info: Info::default(),
        }
    }

    fn source(&self) -> Option<PrecompiledSource> {
        let entrypoint_name = self.id().entrypoint_name(self.name);
        let mut source = format!("#define NAME {entrypoint_name}\n#define {}\n", self.name);
        let common = [("THREADS", self.threads), ("SHARED_BYTES", SHARED_BYTES)];
        for (name, value) in self.constants.iter().chain(&common) {
            source += &format!("#define {name} {value}u\n");
        }
        source.extend([include_str!("tensor_cores/instructions.cu"), self.file]);
        Some(PrecompiledSource {
            source,
            entrypoint_name,
            lang: "cuda",
        })
    }
}
