//! Simulated NVIDIA cards: a `libcuda.so` and `libnccl.so` that execute PTX on the CPU.
//!
//! `api` has the C functions. They queue work in the `server`'s streams, which run as late as CUDA
//! allows. `ptx` splits a module into statements, `instructions` turns each into a closure over all
//! 32 lanes of a warp, and `launch` runs the warps.
//!
//! Where a card may do several things, the simulator does the one that shows a mistake: new memory is
//! NaN, asynchronous copies arrive at the last moment, and warps run in two orders.
//!
//! `accounts` charges a card for what the driver and NCCL take. It does not model time, ptxas, the
//! rounding inside tensor cores, or races within a warp or between blocks. Bounds are those of the driver's
//! allocations, so a tensor that overruns its neighbour in an allocator's page shows only by its results.
//!
//! Source: NVIDIA, "Parallel Thread Execution ISA".

mod accounts;
mod api;
mod counters;
mod instructions;
mod kernel;
mod launch;
mod memory;
mod ptx;
mod server;
mod settings;
mod warp;

/// The error says what a kernel, or the program that drives it, has done wrong.
type Result<T = ()> = std::result::Result<T, String>;
