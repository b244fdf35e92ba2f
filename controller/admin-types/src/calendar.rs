//! Times and durations, as operators write them in requests.

pub use izar_state::calendar::{parse_duration, parse_moment, parse_time};
