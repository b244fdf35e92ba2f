//! Leaves an answer so that its client can resume it, and continues one whose job was stopped meanwhile.

use std::time::Duration;

use izar_common::id::NumericsId;

use super::{ChoiceEventSource, TokenPump};
use crate::answer::client::ClientSink;
use crate::answer::jobs::resubmit;
use crate::answer::repeat::answer_not_kept;
use crate::error::Error;

impl TokenPump<'_> {
    /// Sends a new job for the rest of a choice, after all the tokens that its agent has kept.
    pub(super) fn continue_stopped_job(&mut self, index: usize, client: &mut ClientSink) {
        let job = self.continuation_job(index, self.choices[index].generation.attempt());
        let submission = resubmit(
            self.inference,
            self.request,
            job,
            Vec::new(),
            Duration::ZERO,
        );
        let choice = &mut self.choices[index];
        choice.source = ChoiceEventSource::Resubmitting(Box::pin(submission));
        choice.was_stopped = true;
        client.mark_failover();
        self.failover_started = true;
    }

    /// Refuses a new job that would have to repeat a part of the answer, and might not do so exactly.
    pub(super) fn check_repeatable(&self, index: usize, client: &ClientSink) -> Result<(), Error> {
        let request = self.request;
        if request.must_repeat_exactly()
            && request.delivery.cursor.numerics == Some(NumericsId::NOT_REPRODUCIBLE)
        {
            return Err(answer_not_kept());
        }
        if request.model.engine.external.is_some() && client.is_ahead(self.choices[index].index) {
            return Err(Error::UnknownStream);
        }
        Ok(())
    }
}

impl Drop for TokenPump<'_> {
    /// Detaches from the jobs that must run on for a client that resumes. All others are cancelled, and their agents
    /// keep the tokens.
    fn drop(&mut self) {
        let request = self.request;
        let may_resume = self.is_client_gone && request.delivery.stream;
        for choice in &mut self.choices {
            let is_needed = self.inference.abort.is_cancelled()
                || (may_resume && !choice.can_continue_in_new_job(request));
            if let ChoiceEventSource::Worker(stream) = &mut choice.source
                && is_needed
            {
                stream.detach();
            }
        }
    }
}
