//! Modules, launches and streams. A launch that may start early starts in order, like any other.

use std::ffi::{CStr, c_char};
use std::sync::LazyLock;

use super::devices::shared_bytes;
use super::{
    CURRENT, INVALID, INVALID_PTX, Locked, NO_BINARY, Out, Status, create, note, require, submit,
    take, wait,
};
use crate::instructions::TensorMap;
use crate::kernel::Kernel;
use crate::launch::Launch;
use crate::server::{Server, Stream, Work};
use crate::settings::SETTINGS;

/// A `CUlaunchConfig`.
#[repr(C)]
struct LaunchConfig {
    grid: [u32; 3],
    block: [u32; 3],
    shared_bytes: u32,
    stream: usize,
    attributes: *const LaunchAttribute,
    attribute_count: u32,
}

/// A `CUlaunchAttribute`.
#[repr(C)]
struct LaunchAttribute {
    id: u32,
    padding: u32,
    value: [u32; 16],
}

const CLUSTER_SIZE: u32 = 4;
/// The attribute of a programmatic dependent launch.
const STARTS_EARLY: u32 = 6;

static PROCESS: LazyLock<u32> = LazyLock::new(std::process::id);

export! {
    fn cuModuleLoadData(mut server, out: Out<usize>, text: *const c_char) {
        server.block("cuModuleLoadData");
        // SAFETY: PTX ends with a zero, and a cubin has one in its header.
        let text = unsafe { CStr::from_ptr(text) }.to_string_lossy();
        require(!text.starts_with("\x7fELF"), NO_BINARY)?;
        let kernel = Kernel::compile(&text).map_err(|error| {
            eprintln!("simulated card: {error}");
            INVALID_PTX
        })?;
        // Machine code is about as long as its PTX.
        take(&mut server, text.len())?;
        server.totals.modules += u64::from(CURRENT.get() == 0);
        let module = *out.write(create(&mut server.kernels, kernel.into()));
        SETTINGS.record(&format!("{}-{module}.ptx", *PROCESS), format_args!("{text}"))
    }
    fn cuModuleGetFunction(_, out: Out<usize>, module: usize) { out.write(module) }
    fn cuModuleUnload(_) {}

    // Only the static shared memory is ever asked for.
    fn cuFuncGetAttribute(server, out: Out<u32>, _which: u32, module: usize) {
        out.write(server.kernels[module].static_shared_bytes as u32)
    }

    fn cuLaunchKernel(
        server, module: usize, x: u32, y: u32, z: u32, a: u32, b: u32, c: u32, shared_bytes: u32, stream: usize,
        arguments: *const *const u8
    ) {
        let attributes = std::ptr::null();
        let config = LaunchConfig { grid: [x, y, z], block: [a, b, c], shared_bytes, stream, attributes, attribute_count: 0 };
        launch(server, &config, 1, module, arguments)?
    }
    fn cuLaunchKernelEx(server, config: &LaunchConfig, module: usize, arguments: *const *const u8) {
        let mut cluster = 1;
        for index in 0..config.attribute_count as usize {
            // SAFETY: the caller passes so many.
            let attribute = unsafe { &*config.attributes.add(index) };
            let is_valid = match (attribute.id, attribute.value) {
                (STARTS_EARLY, _) => server.kernels[module].waits_for_grid,
                (CLUSTER_SIZE, [blocks @ 1..=8, 1, 1, ..]) => {
                    cluster = blocks as usize;
                    config.grid[0].is_multiple_of(blocks)
                }
                _ => false,
            };
            require(is_valid && SETTINGS.cards[CURRENT.get()].architecture >= 90, INVALID)?;
        }
        launch(server, config, cluster, module, arguments)?
    }
    // Only for bytes in three dimensions, with boxes as wide as their swizzle.
    fn cuTensorMapEncodeTiled(
        _, out: Out<TensorMap>, kind: u32, rank: u32, address: u64, sizes: &[u64; 3], strides: &[u64; 2], box_sizes: &[u32; 3],
        steps: &[u32; 3], interleave: u32, swizzle: u32
    ) {
        require((kind, rank, interleave, *steps) == (0, 3, 0, [1; 3]), INVALID)?;
        require(matches!((swizzle, box_sizes), (2, [64, 1, 1..=256]) | (3, [128, 1, 1..=256])), INVALID)?;
        require([address, strides[0], strides[1]].iter().all(|bytes| bytes.is_multiple_of(16)) && !sizes.contains(&0), INVALID)?;
        let [box_bytes, _, box_rows] = box_sizes.map(u64::from);
        out.write(TensorMap { address, sizes: *sizes, strides: *strides, box_bytes, box_rows })
    }

    fn cuStreamCreate(mut server, out: Out<usize>) { out.write(new_stream(&mut server)) }
    fn cuStreamCreateWithPriority(mut server, out: Out<usize>) { out.write(new_stream(&mut server)) }
    fn cuStreamDestroy_v2(_) {}
    fn cuStreamSynchronize(server, stream: usize) {
        note(format_args!("wait"));
        let end = server.end(stream);
        drop(wait(server, end)?)
    }
}

export_plain! {
    fn cuFuncSetAttribute() {}
}

fn launch(
    mut server: Locked,
    config: &LaunchConfig,
    cluster: usize,
    module: usize,
    arguments: *const *const u8,
) -> Status {
    let kernel = server.kernels[module].clone();
    while SETTINGS.hangs(&kernel.name) {
        std::thread::park();
    }
    let [x, y, z] = config.grid;
    let shared = config.shared_bytes;
    let launch = Launch {
        parameters: copy_arguments(&kernel, arguments),
        kernel,
        grid: config.grid,
        block: config.block,
        cluster,
        shared_bytes: shared as usize,
    };
    require(
        !launch.grid.contains(&0) && x <= i32::MAX as u32 && y.max(z) <= 65_535,
        INVALID,
    )?;
    require(
        (1..=1024).contains(&launch.threads()) && shared <= shared_bytes(CURRENT.get()),
        INVALID,
    )?;
    let is_recording = server.streams[config.stream].recording.is_some();
    let kind = if is_recording { "record" } else { "launch" };
    note(format_args!(
        "{kind} {}-{module} {} {shared}",
        *PROCESS,
        launch.threads()
    ));
    count_launch(&mut server)?;
    server.totals.tallest_grid = server.totals.tallest_grid.max(y).max(z);
    submit(&mut server, config.stream, Work::Launch(launch))
}

fn new_stream(server: &mut Server) -> usize {
    create(
        &mut server.streams,
        Stream {
            card: CURRENT.get(),
            ..Stream::default()
        },
    )
}

fn copy_arguments(kernel: &Kernel, arguments: *const *const u8) -> Vec<u8> {
    let mut parameters = Vec::new();
    for (index, place) in kernel.parameters.iter().enumerate() {
        parameters.resize(place.start, 0);
        // SAFETY: the caller passes a pointer to each of the kernel's arguments.
        parameters
            .extend(unsafe { std::slice::from_raw_parts(*arguments.add(index), place.len()) });
    }
    parameters
}

/// Fails at the launches that the settings name.
pub fn count_launch(server: &mut Server) -> Status {
    let card = CURRENT.get();
    server.cards[card].launches += 1;
    let number = Some(server.cards[card].launches);
    if number == SETTINGS.fault && card + 1 == server.cards.len() {
        server.fail(card, "FAKE_FAULT has failed it");
    }
    require(number != SETTINGS.miss, INVALID)
}
