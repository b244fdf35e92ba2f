//! The agent's CPU kernels with their own tests, which compare every instruction set with the portable one.

// These kernels use one module of `izar-common`, two of `izar-formats`, and a type that only a card reads.
extern crate self as izar_common;
extern crate self as izar_formats;

#[path = "../../common/src/priority.rs"]
pub mod priority;

#[path = "../../common/formats/src/model"]
#[allow(dead_code)]
pub mod model {
    pub mod minifloat;
    pub mod quantized;

    pub mod weights {
        #[derive(Debug, Clone, Copy)]
        pub enum RawDtype {}
    }
}

#[path = "../../agent/cpu/src"]
pub mod cpu {
    pub mod attention;
    pub mod cores;
    pub mod scaling;
    pub mod integers;
    pub mod isa;
    pub mod prequantized;
    pub mod linear;
    pub mod memory;
    pub mod numa;
    pub mod pack;
    pub mod pool;
    pub mod rounding;
    pub mod rows;
    pub mod top_k;
    pub mod sparse;
    pub mod int16;

    #[cfg(test)]
    pub mod tests;
}

pub use cpu::*;

#[test]
fn the_fastest_kernels_of_the_processor_are_chosen() {
    let expected = std::env::var("KERNELS").expect("`run` sets it");
    assert_eq!(cpu::isa::Isa::best().name(), expected);
}
