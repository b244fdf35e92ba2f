//! Tells a client that planned work has cut its answer, instead of blaming the engine or a lack of replicas.

use izar_common::wire::worker::WORKER_STOPPED_REASON;
use izar_state::Standing;

use super::{ChoiceEventSource, RunningChoice, TokenPump};
use crate::error::Error;

impl TokenPump<'_> {
    /// Notes whether planned work is why a choice has lost its worker. Fails if no replica will ever continue it.
    pub(super) fn check_planned_stop(&mut self, index: usize, reason: &str) -> Result<(), Error> {
        let config = self.inference.models.config();
        let model = &self.request.model;
        let choice = &mut self.choices[index];
        let ChoiceEventSource::Worker(stream) = &choice.source else {
            return Ok(());
        };
        // An agent that stops closes its connections before it ends its workers.
        let is_drained_agent_gone = reason.starts_with("lost agent")
            && matches!(
                config.cordon_state(&stream.agent),
                Some(Standing::Draining { .. })
            );
        if reason != WORKER_STOPPED_REASON && !is_drained_agent_gone {
            return Ok(());
        }
        choice.is_stopped_by_plan = true;

        let deployment = config.deployments.get(&model.deployment);
        let is_desired = deployment.is_some_and(|desired| desired.revision == model.revision);
        let has_other_worker = config.plan.workers.iter().any(|(id, placement)| {
            *id != stream.worker
                && placement.deployment == model.deployment
                && placement.revision == model.revision
        });
        if is_desired || has_other_worker {
            Ok(())
        } else {
            Err(cut_error())
        }
    }
}

impl RunningChoice<'_> {
    /// The error for the client if this choice cannot continue because of `error`.
    pub(super) fn explain_failure(&self, error: Error) -> Error {
        match error {
            Error::NoReplica { .. } | Error::UnknownModel { .. } | Error::Interrupted { .. }
                if self.is_stopped_by_plan =>
            {
                cut_error()
            }
            other => other,
        }
    }
}

fn cut_error() -> Error {
    let reason = "planned work (an operator's drain or change) reached its time limit and stopped the worker, and no \
                  other replica can continue; send the request again";
    Error::Interrupted {
        reason: reason.to_owned(),
    }
}
