//! The agent: runs models on one server and reports to the controllers.
//!
//! The agent process: `daemon` starts and stops its parts. `link` keeps a session with every
//! controller. `reconcile` compares the workers that should run with those that do, and `worker`
//! supervises one process per replica. `gpu` judges the health of the GPUs, and `repairs` carries
//! out the repairs that the leader orders.
//!
//! A worker process: `serve` talks to the agent, `engine` batches sequences, and `model` computes
//! them with `ops`. `split` starts further processes for a model that is split, and `startup`
//! sets deadlines while a card is set up.
//! `bench` measures the engine, and `probe` tests a device with questions whose
//! answers are known.
//!
//! `repair_helper` is the only part that runs as root: a process for each request, which resets a
//! GPU, ends the processes that use it, or restarts the server. An agent stores nothing that must
//! survive it: the controllers send everything again.
#![deny(unsafe_code)]

pub mod backoff;
pub mod bench;
pub mod checked;
pub mod config;
pub mod daemon;
pub mod engine;
pub mod gpu;
pub mod inspect;
pub mod link;
pub mod model;
pub mod ops;
pub mod probe;
pub mod reconcile;
pub mod repair_helper;
pub mod repairs;
pub mod serve;
pub mod split;
pub mod startup;
pub mod worker;
