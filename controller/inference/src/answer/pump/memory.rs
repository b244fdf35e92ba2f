//! Reserves memory for an answer as it grows, and preempts the answer while there is none.

use tokio::time::Instant;

use super::{ChoiceEventSource, TokenPump};
use crate::answer::client::ClientSink;
use crate::answer::outcome::PendingTurnOutcome;
use crate::answer::wait::while_connected;
use crate::error::Error;
use crate::memory::{AnswerMemory, answer_bytes_per_token};

impl TokenPump<'_> {
    /// Makes `memory` cover the tokens that have arrived. That seldom needs a wait.
    pub(super) async fn reserve_memory(
        &mut self,
        memory: &mut AnswerMemory,
        client: &mut ClientSink,
    ) -> Result<(), PendingTurnOutcome> {
        let has_logprobs = self.request.job_spec.sampling.logprobs.is_some();
        let tokens: u32 = self.choices.iter().map(|choice| choice.token_count).sum();
        let bytes = tokens as usize * answer_bytes_per_token(client.keeps_answer(), has_logprobs);
        if memory.try_cover(bytes).map_err(Error::from)? {
            return Ok(());
        }

        (0..self.choices.len()).for_each(|index| self.preempt(index, client));
        let covered = memory.wait_to_cover(bytes);
        let covered = while_connected(self.inference, self.request, client, covered);
        Box::pin(covered).await?.map_err(Error::from)?;
        for choice in &mut self.choices {
            choice.last_progress_at = Instant::now();
        }
        Ok(())
    }

    /// Cancels a choice's job, because its unread events would fill the connection that all jobs of the agent share.
    /// Another job continues the choice when it is polled again.
    fn preempt(&mut self, index: usize, client: &mut ClientSink) {
        let choice = &self.choices[index];
        if let ChoiceEventSource::Worker(stream) = &choice.source
            && choice.can_continue_in_new_job(self.request)
            && self.check_repeatable(index, client).is_ok()
        {
            let reason = "the answer waits for memory of its controller (limits.memory_bytes)";
            self.running_turn
                .record_worker_loss(choice.index, &stream.worker, reason);
            if let Some(queue_permit) = &self.request.resources.queue_permit {
                queue_permit.mark_failover();
            }
            self.continue_stopped_job(index, client);
        }
    }
}
