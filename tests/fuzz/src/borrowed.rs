//! Parsers that are private, or whose crates would take many minutes to build for the fuzzer. Their
//! files are compiled here a second time.
#![allow(dead_code)]

#[path = "../../../controller/services/src/batches/parser.rs"]
pub mod batch;
#[path = "../../../controller/inference/src/body_size.rs"]
pub mod body_size;
#[path = "../../../controller/inference/src/cursor.rs"]
pub mod cursor;
#[path = "../../../controller/hosted/src/estimate.rs"]
mod estimate;
#[path = "../../../controller/hosted/src/events.rs"]
pub mod events;
#[path = "../../../controller/gateway/src/form/filename.rs"]
pub mod filename;
#[path = "../../../controller/api/src/listener/frames.rs"]
pub mod frames;
#[path = "../../../controller/api/src/listener/goaway.rs"]
pub mod goaway;
#[path = "../../../controller/inference/src/offload.rs"]
pub mod offload;
#[path = "../../../controller/api/src/listener/proxy_header.rs"]
pub mod proxy_header;
#[path = "../../../controller/consensus/src/raft/message.rs"]
pub mod raft_message;
#[path = "../../../controller/cluster/src/sites/protocol.rs"]
pub mod sites;
#[path = "../../../controller/api/src/listener/source.rs"]
pub mod source;
#[path = "../../../controller/gateway/src/surrogate.rs"]
pub mod surrogate;
#[path = "../../../controller/consensus/src/raft/terms.rs"]
mod terms;

/// The one type that `batch` takes from its neighbour, which needs the rest of the controller.
pub mod labels {
    #[derive(Debug, PartialEq)]
    pub struct BatchErrorDetail {
        pub code: String,
        pub message: String,
        pub param: Option<String>,
        pub line: Option<usize>,
    }
}
