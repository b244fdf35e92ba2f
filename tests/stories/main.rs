//! The stories: tests of the whole system from outside, one story in each file, all in one program.
//!
//! Stories with a cluster share the machine (`izar_tests::shared`). Those that measure something or
//! compute for a long time use it alone (`izar_tests::exclusive`). Each story lists the warnings that
//! it causes; any other warning or error in a log is a failure.
#![forbid(unsafe_code)]

mod alerts;
mod alone;
mod answers;
mod anthropic_client;
mod asked_twice;
mod backup;
mod backup_in_a_store;
mod client_fields;
mod controllers_differ;
mod controllers_drained;
mod controllers_killed;
mod controllers_replaced;
mod conventions;
mod damage;
mod dev_options;
mod doctor;
mod embeddings;
mod erasing;
mod events;
mod fall_backs;
mod feature_level;
mod golden_bytes;
mod golden_rows;
mod gpu_health;
mod gpu_repair;
mod idle;
mod idle_clients;
mod limits;
mod models_dir;
mod openai_client;
mod openai_responses;
mod overload;
mod placement;
mod planned_work;
mod proxies;
mod quorum_lost;
mod real_model;
mod refusals;
mod sampling;
mod secrets;
mod shared_prefixes;
mod sick_daemons;
mod slow_workers;
mod stored_on_disk;
mod strangers;
mod streams_resumed;
mod tool_calls;
mod two_sites;
mod under_systemd;
mod workers_killed;
