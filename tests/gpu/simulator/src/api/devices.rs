//! What the driver says about itself and its cards, and their contexts.

use std::ffi::c_char;

use super::{CURRENT, INVALID, Out, require};
use crate::settings::SETTINGS;

export! {
    fn cuInit(_) { require(SETTINGS.init == 0, SETTINGS.init)? }
    fn cuDriverGetVersion(_, out: Out<i32>) { out.write(SETTINGS.version) }
    // NVRTC 12.9 asks libcuda.so.1 for its private cache. It accepts a refusal, but crashes without this function.
    fn cuGetExportTable(_) { require(false, INVALID)? }
    fn cuGetErrorName(_, _status: i32, out: Out<*const c_char>) { out.write(c"simulated error".as_ptr()) }
    fn cuGetErrorString(_, _status: i32, out: Out<*const c_char>) { out.write(c"simulated error".as_ptr()) }

    fn cuDeviceGetCount(_, out: Out<u32>) { out.write(SETTINGS.cards.len() as u32) }
    fn cuDeviceGet(_, out: Out<u32>, index: u32) {
        require((index as usize) < SETTINGS.cards.len(), INVALID)?;
        out.write(index)
    }
    fn cuDeviceGetName(_, out: *mut u8, size: u32, card: u32) { put(&SETTINGS.cards[card as usize].name, out, size) }
    fn cuDeviceGetPCIBusId(_, out: *mut u8, size: u32, card: u32) {
        put(&format!("0000:{:02x}:00.0", 16 + card), out, size)
    }
    fn cuDeviceTotalMem_v2(_, out: Out<usize>, card: u32) { out.write(SETTINGS.cards[card as usize].bytes) }
    fn cuDeviceGetAttribute(_, out: Out<i32>, which: u32, card: u32) { out.write(attribute(which, card)) }

    // A context is the number of its card, plus 1.
    fn cuDevicePrimaryCtxRetain(_, out: Out<usize>, card: u32) { out.write(card as usize + 1) }
    fn cuDevicePrimaryCtxRelease_v2(_) {}
    fn cuCtxGetCurrent(_, out: Out<usize>) { out.write(CURRENT.get() + 1) }
    fn cuCtxGetStreamPriorityRange(_, least: Out<i32>, greatest: Out<i32>) {
        least.write(0);
        greatest.write(-5)
    }
}

export_plain! {
    fn cuCtxSetCurrent(context: usize) { CURRENT.set(context.saturating_sub(1)) }
}

/// The most shared memory of a block: that of an A100, an H200 or a GeForce.
pub fn shared_bytes(card: usize) -> u32 {
    match SETTINGS.cards[card].architecture {
        80 => 166_912,
        90 | 100 => 232_448,
        _ => 101_376,
    }
}

/// Those of an H200 for architecture 90, and otherwise of an A100 SXM with 80 GB.
fn attribute(which: u32, card: u32) -> i32 {
    let architecture = SETTINGS.cards[card as usize].architecture;
    let a100_or_h200 = |a100, h200| if architecture == 90 { h200 } else { a100 };
    match which {
        // Threads in a block: in all, and along x, y and z.
        1..=3 => 1024,
        4 => 64,
        // Blocks in a grid.
        5 => i32::MAX,
        6 | 7 => 65_535,
        // Lanes, and multiprocessors.
        10 => 32,
        16 => a100_or_h200(108, 132),
        // The memory's clock in kHz, and its bus in bits.
        36 => a100_or_h200(1_593_000, 3_201_000),
        37 => a100_or_h200(5120, 6016),
        75 => architecture / 10,
        76 => architecture % 10,
        97 => shared_bytes(card as usize) as i32,
        // Memory pools.
        115 => 1,
        _ => 0,
    }
}

fn put(text: &str, out: *mut u8, size: u32) {
    let bytes: Vec<u8> = text.bytes().take(size as usize - 1).chain([0]).collect();
    // SAFETY: the caller has room for `size` bytes.
    unsafe { out.copy_from(bytes.as_ptr(), bytes.len()) };
}
