//! Health checks with known results for a device: a matmul, and patterns that are written to its memory and read back.
//!
//! f32 represents all numbers and all their sums exactly, in any order, so a result is either right to the last bit or
//! wrong, without a tolerance. Factors are below 2^3, which is exact in f16 and TF32, too, and sums of 512 products
//! stay below 2^24 (IEEE 754: binary32 has 24 bits).

use burn::tensor::Device;
use izar_common::wire::agent::ComputeDevice;

use super::cuda::Error;
use super::{BackendPreference, DeviceOps, tensor, values};

/// The M, N and K of the matmul.
const PROBE_MATMUL_DIM: usize = 512;

/// The elements of a memory pattern: 64 MiB.
const PROBE_MEMORY_PATTERN_ELEMENTS: usize = 16 << 20;

/// Spreads neighbouring numbers over all bits: 2^32 divided by the golden ratio (Knuth, TAOCP 3,
/// 6.4).
const GOLDEN_RATIO_MULTIPLIER: u32 = 0x9e37_79b9;

/// The result of probing a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeviceProbeResult {
    Passed,
    /// The test cannot run there.
    Skipped(String),
    /// The device computed a wrong result.
    WrongResult(String),
    /// The device did not respond in any attempt.
    Unresponsive(String),
}

/// Tests a device.
pub fn run(device: ComputeDevice) -> DeviceProbeResult {
    match DeviceOps::open(device, BackendPreference::Reference, false) {
        Ok(ops) => match check_matmul(ops.device())
            .and_then(|()| check_memory(ops.device(), PROBE_MEMORY_PATTERN_ELEMENTS))
        {
            Ok(()) => DeviceProbeResult::Passed,
            Err(reason) => DeviceProbeResult::WrongResult(reason),
        },
        Err(error @ (Error::NoDriver(_) | Error::DriverInit { .. } | Error::NoGpu { .. })) => {
            DeviceProbeResult::Unresponsive(error.to_string())
        }
        Err(error) => DeviceProbeResult::Skipped(error.to_string()),
    }
}

/// Returns an integer between -7 and 7.
fn matrix_element(at: usize) -> f32 {
    ((at as u32).wrapping_mul(GOLDEN_RATIO_MULTIPLIER) >> 16) as i32 as f32 % 15.0 - 7.0
}

/// Multiplies two matrices, and compares the result with integer arithmetic.
fn check_matmul(device: &Device) -> Result<(), String> {
    let a: Vec<f32> = (0..PROBE_MATMUL_DIM * PROBE_MATMUL_DIM)
        .map(matrix_element)
        .collect();
    let b: Vec<f32> = (0..PROBE_MATMUL_DIM * PROBE_MATMUL_DIM)
        .map(|at| matrix_element(at + PROBE_MATMUL_DIM * PROBE_MATMUL_DIM))
        .collect();
    let left = tensor(a.clone(), [PROBE_MATMUL_DIM, PROBE_MATMUL_DIM], device);
    let actual = values(left.matmul(tensor(
        b.clone(),
        [PROBE_MATMUL_DIM, PROBE_MATMUL_DIM],
        device,
    )));
    let mut expected = vec![0_i32; PROBE_MATMUL_DIM * PROBE_MATMUL_DIM];
    for (row, out) in expected
        .as_chunks_mut::<PROBE_MATMUL_DIM>()
        .0
        .iter_mut()
        .enumerate()
    {
        for inner in 0..PROBE_MATMUL_DIM {
            let factor = a[row * PROBE_MATMUL_DIM + inner] as i32;
            for (out, b) in out.iter_mut().zip(&b[inner * PROBE_MATMUL_DIM..]) {
                *out += factor * *b as i32;
            }
        }
    }
    compare(
        "product",
        &actual,
        expected.into_iter().map(|expected| expected as f32),
    )
}

/// Writes a pattern and its complement to the device's memory, lets the device double the numbers,
/// and reads them back.
fn check_memory(device: &Device, elements: usize) -> Result<(), String> {
    const MANTISSA_MASK: u32 = (1 << 23) - 1;
    for flip in [0, MANTISSA_MASK] {
        let number = |at: usize| {
            ((((at as u32).wrapping_mul(GOLDEN_RATIO_MULTIPLIER) >> 9) ^ flip) & MANTISSA_MASK)
                as f32
        };
        let pattern: Vec<f32> = (0..elements).map(number).collect();
        let actual = values(tensor(pattern, [elements], device).mul_scalar(2.0));
        compare("memory", &actual, (0..elements).map(|at| 2.0 * number(at)))?;
    }
    Ok(())
}

fn compare(
    test_name: &str,
    actual: &[f32],
    expected: impl Iterator<Item = f32>,
) -> Result<(), String> {
    let mut wrong = actual
        .iter()
        .zip(expected)
        .enumerate()
        .filter(|(_, (actual, expected))| **actual != *expected);
    match wrong.next() {
        None => Ok(()),
        Some((at, (actual, expected))) => Err(format!(
            "{test_name}: element {at} is {actual} for {expected}, and {} more are wrong",
            wrong.count()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cpu_gives_the_known_answers() {
        let ops = DeviceOps::cpu(BackendPreference::Reference);
        assert_eq!(check_matmul(ops.device()), Ok(()));
        assert_eq!(check_memory(ops.device(), 1 << 16), Ok(()));
        let all: Vec<f32> = (0..1000).map(matrix_element).collect();
        assert!(
            all.iter().all(|x| x.fract() == 0.0 && x.abs() <= 7.0)
                && all.contains(&-7.0)
                && all.contains(&7.0)
        );
    }

    #[test]
    fn a_wrong_element_is_found_and_counted() {
        let found = compare(
            "product",
            &[1.0, 5.0, 3.0, f32::NAN],
            [1.0, 4.0, 3.0, 2.0].into_iter(),
        );
        assert_eq!(
            found,
            Err("product: element 1 is 5 for 4, and 1 more are wrong".into())
        );
    }

    #[test]
    fn a_gpu_that_this_build_cannot_use_is_skipped_and_one_that_is_not_there_gives_no_answer() {
        let result = run(ComputeDevice::Cuda(999));
        let expected = if cfg!(feature = "cuda") {
            matches!(result, DeviceProbeResult::Unresponsive(_))
        } else {
            matches!(result, DeviceProbeResult::Skipped(_))
        };
        assert!(expected, "{result:?}");
    }
}
