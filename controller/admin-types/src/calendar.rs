//! Times and durations, as operators write them in requests.

pub use izar_state::calendar::{format_time, parse_duration, parse_operator_time, parse_time};
