//! Answers an admitted request: waits until there is room, records that the turn begins, has
//! workers compute the answer, passes it on, and records how the turn ended.
//!
//! Each turn runs in a task of its own. A client that disconnects cancels the computation but not
//! the record. The opening is recorded while the job is already on its way to a worker, and no byte
//! of the answer leaves before the opening is committed.

pub mod client;
mod held;
mod hosted;
mod jobs;
mod outcome;
mod pump;
pub(crate) mod record;
mod repeat;
mod reservation;
mod restore;
mod turn;
mod wait;

use std::sync::Arc;

use izar_common::tasks;
use tokio::sync::oneshot;

use crate::Inference;
use crate::admit::Admitted;
use crate::error::Error;
use crate::outlet::{OutletBody, outlet};
use crate::output::{Answer, Events, OTHER_EVENTS};
use client::Client;
use turn::Turn;

impl Inference {
    /// Runs a request and returns its whole answer.
    pub async fn answer(self: &Arc<Self>, request: Box<Admitted>) -> Result<Answer, Error> {
        let (sender, answer) = oneshot::channel();
        let client = Client::whole(sender, request.work.choices);
        self.tasks
            .spawn(tasks::job("turn", Turn::run(self.clone(), request, client)));
        answer.await.map_err(|_| tasks::Panicked)?
    }

    /// Runs a request and returns the body of its streamed answer, once that has begun.
    pub async fn stream(
        self: &Arc<Self>,
        request: Box<Admitted>,
        events: Box<dyn Events>,
    ) -> Result<OutletBody, Error> {
        let (head, begun) = oneshot::channel();
        // The whole answer fits into the buffer, so a slow client never slows down a worker.
        // A provider may cut its answer anywhere.
        let events_of_token = request
            .work
            .outgoing
            .as_ref()
            .map_or(1, |_| izar_hosted::events::TOKEN_BYTES);
        let events_of_choice =
            events_of_token * request.work.sampling.max_tokens as usize + OTHER_EVENTS;
        let (outlet, body) = outlet(
            request.work.choices as usize * events_of_choice,
            request.held.memory.another(),
        );
        let silence = self.limits.stream_silence();
        let client = Client::stream(
            head,
            outlet,
            events,
            request.delivery.cursor.clone(),
            silence,
        );
        self.tasks
            .spawn(tasks::job("turn", Turn::run(self.clone(), request, client)));
        begun.await.map_err(|_| tasks::Panicked)??;
        Ok(body)
    }
}
