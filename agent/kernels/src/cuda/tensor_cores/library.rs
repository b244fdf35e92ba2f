//! The sources and tile sizes of the CUDA C++ kernels, and the variants of them that a GPU has loaded.
//!
//! The program contains the files in `source`. In a build with the feature `cuda-tests`, those in the folder
//! `IZAR_KERNELS` take their place, so that a kernel can be changed without a Rust build.

use std::borrow::Cow;
use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, ensure};
use izar_common::wire::agent::ComputeDevice;

use super::tiles::{Tiles, TilesFile};
#[cfg(feature = "cuda")]
use super::{CudaKernel, launch::LoadedFunction};

macro_rules! source_files {
    ($($name:literal),+) => { &[$(($name, include_str!(concat!("source/", $name)))),+] };
}

const SOURCE_FILES: &[(&str, &str)] = source_files![
    "activations.cu",
    "attention.cu",
    "attention_plan.cu",
    "attention_splits.cu",
    "dequantize.cu",
    "indexer.cu",
    "instructions.cu",
    "matmul.cu",
    "matmul_epilogue.cu",
    "matmul_loaders.cu",
    "pipeline.cu",
    "tiles.toml",
    "wgmma.cu"
];

/// What the division of work depends on.
#[derive(Debug, Clone, Copy)]
pub struct GpuHardware {
    /// The compute capability: 80 is 8.0.
    pub architecture: usize,
    pub sm_count: usize,
    /// The most shared memory of a thread block.
    pub shared_bytes: usize,
}

pub struct KernelLibrary {
    pub hardware: GpuHardware,
    pub(super) tiles: Tiles,
    files: HashMap<&'static str, Cow<'static, str>>,
    /// At most a few dozen variants of each kernel.
    #[cfg(feature = "cuda")]
    loaded: Mutex<HashMap<CudaKernel, LoadedFunction>>,
}

impl KernelLibrary {
    /// The library that all users of a device share.
    pub fn of_device(device: ComputeDevice, hardware: GpuHardware) -> anyhow::Result<Arc<Self>> {
        static LIBRARIES: Mutex<Vec<(ComputeDevice, Arc<KernelLibrary>)>> = Mutex::new(Vec::new());
        let mut libraries = LIBRARIES.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, library)) = libraries.iter().find(|(known, _)| *known == device) {
            return Ok(library.clone());
        }
        let folder = std::env::var_os("IZAR_KERNELS").filter(|_| cfg!(feature = "cuda-tests"));
        let library = Arc::new(Self::new(hardware, folder.as_deref().map(Path::new))?);
        libraries.push((device, library.clone()));
        Ok(library)
    }

    /// The `.cu` files in `folder` replace the program's own, and so do the keys of its `tiles.toml`.
    pub fn new(hardware: GpuHardware, folder: Option<&Path>) -> anyhow::Result<Self> {
        let built_in = SOURCE_FILES.iter();
        let mut files: HashMap<_, _> = built_in
            .map(|(name, text)| (*name, Cow::from(*text)))
            .collect();
        let built_in_tiles = files["tiles.toml"].clone();
        if let Some(folder) = folder {
            replace_files(&mut files, folder)
                .with_context(|| format!("read the kernels in {}", folder.display()))?;
        }
        let tiles =
            TilesFile::parse(&built_in_tiles, &files["tiles.toml"]).context("read tiles.toml")?;
        Ok(Self {
            hardware,
            tiles: match hardware.architecture {
                90 => tiles.hopper,
                _ => tiles.ampere,
            },
            files,
            #[cfg(feature = "cuda")]
            loaded: Mutex::default(),
        })
    }

    /// Compiles and loads a kernel, unless that was done before. Panics if either fails.
    #[cfg(feature = "cuda")]
    pub(super) fn function(&self, gpu: &crate::cuda::Gpu, kernel: CudaKernel) -> LoadedFunction {
        let loaded = || self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(function) = loaded().get(&kernel) {
            return *function;
        }
        let function = LoadedFunction::new(gpu, &kernel, &self.source(&kernel))
            .unwrap_or_else(|error| panic!("the kernel {} cannot be used: {error:#}", kernel.name));
        loaded().insert(kernel, function);
        function
    }

    #[cfg(feature = "cuda")]
    fn source(&self, kernel: &CudaKernel) -> String {
        let mut source = format!("#define {}\n", kernel.name);
        for (name, value) in kernel.defines.iter().chain(&[("THREADS", kernel.threads)]) {
            source += &format!("#define {name} {value}u\n");
        }
        for file in ["instructions.cu"].iter().chain(kernel.files) {
            source += &format!("#line 1 \"{file}\"\n{}", self.files[file]);
        }
        source
    }
}

fn replace_files(
    files: &mut HashMap<&'static str, Cow<'static, str>>,
    folder: &Path,
) -> anyhow::Result<()> {
    let mut replaced = 0;
    for entry in folder.read_dir()? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let Some(text) = files.get_mut(&*name) else {
            let is_source = name.ends_with(".cu") || name.ends_with(".toml");
            ensure!(!is_source, "no kernel uses a file named {name}");
            continue;
        };
        *text = std::fs::read_to_string(&path)
            .context(name.to_string())?
            .into();
        replaced += 1;
    }
    ensure!(replaced > 0, "it has neither a .cu file nor tiles.toml");
    Ok(())
}
