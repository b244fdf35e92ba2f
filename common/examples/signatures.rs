//! Measures what a controller computes to verify one signature: it opens the sealed secret, hashes a
//! body of 1 KiB, and checks the HMAC.

use std::hint::black_box;
use std::time::Instant;

use izar_common::seal::MasterKey;
use izar_common::signature::{CanonicalStringToSign, SignedRequestParts};

const BENCH_ITERATIONS: u32 = 200_000;

fn main() {
    let key = MasterKey::generate();
    let secret = [b's'; 43];
    let body = [b'x'; 1024];
    let canonical = || {
        CanonicalStringToSign::new(black_box(SignedRequestParts {
            method: "POST",
            path: "/api/v1/chat/complete",
            query: "",
            timestamp: "1798156800",
            nonce: "0123456789abcdef",
            body: &body,
        }))
    };
    let sealed = key.seal(b"AK", &secret);
    let signature = canonical().sign(&secret);

    let started = Instant::now();
    for _ in 0..BENCH_ITERATIONS {
        let secret = key.open(b"AK", &sealed).expect("it was just sealed");
        assert!(canonical().verify(&secret, &signature));
    }
    println!(
        "{:?} for each signature",
        started.elapsed() / BENCH_ITERATIONS
    );
}
