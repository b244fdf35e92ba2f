//! Holds the answers of controllers against the ledger. A broken promise ends the history at once. An error
//! only means that there is no answer yet.

pub mod data;
pub mod export;
pub mod quota;
pub mod register;
pub mod trail;
