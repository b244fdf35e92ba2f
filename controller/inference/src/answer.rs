//! Answers an admitted request: waits for capacity, records the turn's opening, has workers generate the answer, sends
//! it to the client, and records how the turn ended.
//!
//! Each turn runs in a task of its own. A client that disconnects cancels the computation but not
//! the record. The opening is recorded while the job is already on its way to a worker, and no byte
//! of the answer leaves before the opening is committed.

pub mod client;
mod holdback;
mod hosted;
mod jobs;
mod outcome;
mod pseudonyms;
mod pump;
pub(crate) mod quota_wait;
pub(crate) mod record;
mod repeat;
mod reservation;
mod turn;
mod wait;

use std::sync::Arc;

use izar_common::tasks;
use tokio::sync::oneshot;

use crate::InferenceService;
use crate::admit::AdmittedRequest;
use crate::error::Error;
use crate::output::{CompleteAnswer, NON_TEXT_EVENTS_PER_CHOICE, StreamEventWriter};
use crate::stream_buffer::{StreamBufferReader, new_stream_buffer};
use client::ClientSink;
use turn::TurnTask;

impl InferenceService {
    /// Runs a non-streaming request and returns its complete answer.
    pub async fn answer(
        self: &Arc<Self>,
        request: Box<AdmittedRequest>,
    ) -> Result<CompleteAnswer, Error> {
        let (sender, answer) = oneshot::channel();
        let client = ClientSink::non_streaming(sender, request.job_spec.choice_count);
        self.tasks.spawn(tasks::reporting_panic(
            "turn",
            TurnTask::run(self.clone(), request, client),
        ));
        answer.await.map_err(|_| tasks::TaskPanicked)?
    }

    /// Runs a request and returns the body of its streamed answer, once that has begun.
    pub async fn answer_streaming(
        self: &Arc<Self>,
        request: Box<AdmittedRequest>,
        event_writer: Box<dyn StreamEventWriter>,
    ) -> Result<StreamBufferReader, Error> {
        let (status_sender, status) = oneshot::channel();
        // The whole answer fits into the buffer, so a slow client never slows down a worker.
        // A provider may cut its answer anywhere.
        let events_per_token = request
            .job_spec
            .hosted_request
            .as_ref()
            .map_or(1, |_| izar_hosted::events::MAX_ANSWER_BYTES_PER_TOKEN);
        let events_per_choice = events_per_token * request.job_spec.sampling.max_tokens as usize
            + NON_TEXT_EVENTS_PER_CHOICE;
        let (stream_buffer, body) = new_stream_buffer(
            request.job_spec.choice_count as usize * events_per_choice,
            request.resources.memory.new_for_same_key(),
        );
        let keep_alive_interval = self.limits.stream_keepalive_interval();
        let client = ClientSink::streaming(
            status_sender,
            stream_buffer,
            event_writer,
            request.delivery.cursor.clone(),
            keep_alive_interval,
        );
        self.tasks.spawn(tasks::reporting_panic(
            "turn",
            TurnTask::run(self.clone(), request, client),
        ));
        status.await.map_err(|_| tasks::TaskPanicked)??;
        Ok(body)
    }
}
