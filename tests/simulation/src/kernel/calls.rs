//! The C library's functions that this program defines itself. The linker prefers them to the library's.
//!
//! They cover what Rust's standard library and Izar's dependencies call on Linux with glibc. A function that
//! is missing here meets an unknown descriptor or path, and fails. All of the simulation's unsafe code is here.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_void};
use std::sync::atomic::{AtomicPtr, Ordering::Relaxed};

use super::Errno;

/// Defines C functions. Each runs its body on a simulated thread for which the condition holds, and calls
/// the library's function otherwise. Variadic functions take their arguments in the same registers.
macro_rules! replace {
    ($(fn $name:ident($($argument:ident: $type:ty),* $(,)?) -> $result:ty $(, if $condition:expr)? => $body:expr;)*) => {$(
        #[unsafe(no_mangle)]
        #[allow(unused_unsafe, unreachable_code, clippy::diverging_sub_expression, clippy::macro_metavars_in_unsafe)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            // SAFETY: callers keep the contract of the C function, and each body relies on nothing else.
            unsafe {
                if $crate::kernel::is_simulated() $(&& $condition)? {
                    return $body;
                }
                real!($name: fn($($type),*) -> $result)($($argument),*)
            }
        }
    )*};
}

/// The C library's own function of this name. Needs an unsafe block, which vouches for the type.
macro_rules! real {
    ($name:ident: fn($($type:ty),*) -> $result:ty) => {{
        static ADDRESS: $crate::kernel::calls::Address = $crate::kernel::calls::Address::unknown();
        let address = ADDRESS.of(concat!(stringify!($name), "\0"));
        std::mem::transmute::<*mut std::ffi::c_void, unsafe extern "C" fn($($type),*) -> $result>(address)
    }};
}

mod files;
mod names;
mod sockets;
pub mod threads;

/// The address of a function in the C library, once it was looked up.
struct Address(AtomicPtr<c_void>);

impl Address {
    const fn unknown() -> Self {
        Self(AtomicPtr::new(std::ptr::null_mut()))
    }

    fn of(&self, name: &str) -> *mut c_void {
        if self.0.load(Relaxed).is_null() {
            let name = CStr::from_bytes_with_nul(name.as_bytes()).expect("it ends with a zero");
            // SAFETY: the name is a C string.
            let found = unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) };
            assert!(!found.is_null(), "the C library has no {name:?}");
            self.0.store(found, Relaxed);
        }
        self.0.load(Relaxed)
    }
}

/// Returns a result as C does: -1 for an error, whose number is in `errno`.
fn to_c<T: From<i8>>(result: Result<T, Errno>) -> T {
    result.unwrap_or_else(|error| {
        nix::errno::Errno::set_raw(error);
        T::from(-1)
    })
}

/// The same for a call that returns nothing.
fn status(result: Result<(), Errno>) -> i32 {
    to_c(result.map(|()| 0))
}

fn is_simulated_descriptor(descriptor: i32) -> bool {
    descriptor >= super::descriptors::FIRST
}
