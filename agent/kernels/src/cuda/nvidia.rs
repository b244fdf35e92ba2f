//! What kernels must tell NVIDIA's compiler, and no other. On other devices these calls vanish.
//!
//! `#[cube]` turns a call of `f` into one of `f::expand`, which is why each function has a module.

use cubecl::prelude::*;

/// Lets a kernel use all the registers that it needs. Call it once, at the start.
///
/// CubeCL's `__launch_bounds__` declares only the size of a kernel's thread blocks. ptxas 12.9 then spills a few
/// registers whenever that fits one more block into an SM, even in kernels with 48 registers. If the kernel also
/// declares that one block per SM is enough, it does not. CubeCL has no setting for this, so we add an operation to its
/// compiler. `tests/gpu/run registers` checks the effect.
pub fn claim_registers() {}

pub mod claim_registers {
    pub fn expand(scope: &super::Scope) {
        if super::is_nvidia(scope) {
            #[cfg(feature = "cuda")]
            super::preamble::declare::<super::preamble::LaunchBoundsOp>(scope);
        }
    }
}

/// Waits for all threads of the warp, like `__syncwarp`. Call it before a warp operation that follows a branch.
///
/// CubeCL's warp operations use `__activemask()`, so they include only the threads that arrive together, and since
/// Volta the others may still be in the branch. In a kernel that calls this, they use the full mask instead, which also
/// saves a vote and a branch for each.
pub fn converge() {}

pub mod converge {
    pub fn expand(scope: &super::Scope) {
        if super::is_nvidia(scope) {
            #[cfg(feature = "cuda")]
            super::preamble::declare::<super::preamble::FullWarpMaskOp>(scope);
            super::sync_plane::expand(scope);
        }
    }
}

/// Lets the next kernel start to read its weights while this one runs, on GPUs with programmatic dependent launch.
pub fn launch_dependents() {}

pub mod launch_dependents {
    pub fn expand(scope: &super::Scope) {
        let device = scope.state().device_properties.as_ref();
        if device.and_then(|device| super::architecture(&device.identity.fingerprint)) >= Some(90) {
            super::signal_dependents::expand(scope);
        }
    }
}

#[cube]
fn signal_dependents() {
    gpu_asm!("griddepcontrol.launch_dependents;");
}

/// The compute capability in CubeCL's fingerprint of an NVIDIA GPU: 80 is 8.0.
pub fn architecture(fingerprint: &str) -> Option<usize> {
    fingerprint.strip_prefix("ptx_sm")?.parse().ok()
}

fn is_nvidia(scope: &Scope) -> bool {
    let device = scope.state().device_properties.as_ref();
    device.is_some_and(|device| architecture(&device.identity.fingerprint).is_some())
}

#[cfg(feature = "cuda")]
mod preamble {
    use cubecl::prelude::Scope;
    use cubecl_cpp::shared::OpToCPP;
    use cubecl_cpp::target::Cuda;
    use pliron::builtin::op_interfaces::SingleBlockRegionInterface;
    use pliron::context::Context;
    use pliron::derive::{op_interface_impl, pliron_op};
    use pliron::op::Op;
    use pliron::operation::Operation;

    #[pliron_op(name = "cpp.one_cube", format, verifier = "succ")]
    pub struct LaunchBoundsOp;

    #[pliron_op(name = "cpp.whole_planes", format, verifier = "succ")]
    pub struct FullWarpMaskOp;

    #[op_interface_impl]
    impl OpToCPP<Cuda> for FullWarpMaskOp {
        fn to_cpp(&self, _context: &Context) -> String {
            "#define __activemask() 0xffffffffu\n".to_owned()
        }
    }

    #[op_interface_impl]
    impl OpToCPP<Cuda> for LaunchBoundsOp {
        fn to_cpp(&self, _context: &Context) -> String {
            "#undef __launch_bounds__\n\
             #define __launch_bounds__(threads) __attribute__((launch_bounds(threads, 1)))\n"
                .to_owned()
        }
    }

    pub fn declare<O: Op>(scope: &Scope) {
        let context = scope.ctx_mut();
        let kind = O::get_concrete_op_info();
        let operation = Operation::new(context, kind, Vec::new(), Vec::new(), Vec::new(), 0);
        operation.insert_at_front(scope.state().module.get_body(context, 0), context);
    }
}
