//! The inputs of embedding jobs: which ones are valid, and which are computed next. Pure.
//!
//! Each step takes inputs of several jobs. More urgent jobs come first, and jobs of the same class are served
//! round-robin, one input at a time, so a long list delays a short one only a little.

use std::collections::{BTreeMap, HashMap, VecDeque};

use izar_common::chat::{
    EmbeddingInputs, FinishReason, JobEvent, JobTask, MAX_EMBEDDING_INPUTS, PriorityClass, TokenId,
    TokenUsage, WorkerJob,
};
use izar_common::wire::work::{JobProgress, JobStage};

use super::JobEventList;
use super::sampler::SamplingFailure;

/// The limits for every input of a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EmbeddingInputLimits {
    /// The most tokens of an input.
    pub max_context: usize,
    pub vocab_size: usize,
}

/// Returns the inputs that the controller has no vectors of yet. Refuses a job that no worker of
/// this model could run; the client sees the message.
pub fn remaining_inputs(
    job: &WorkerJob,
    limits: &EmbeddingInputLimits,
) -> Result<Vec<Vec<TokenId>>, String> {
    let JobTask::Embed(EmbeddingInputs { delivered, .. }) = &job.task else {
        return Err("the model makes embeddings; it writes no text".into());
    };
    let inputs = job
        .inputs()
        .ok_or("the inputs and their lengths do not match")?;
    if inputs.is_empty() || inputs.len() > MAX_EMBEDDING_INPUTS {
        let count = inputs.len();
        return Err(format!(
            "the job has {count} inputs; it must have 1 to {MAX_EMBEDDING_INPUTS}"
        ));
    }
    for (index, input) in inputs.iter().enumerate() {
        if input.is_empty() {
            return Err(format!("input {index} is empty"));
        }
        if input.len() > limits.max_context {
            return Err(format!(
                "input {index} has {} tokens, the context holds {}",
                input.len(),
                limits.max_context
            ));
        }
        if let Some(token) = input.iter().find(|t| **t as usize >= limits.vocab_size) {
            return Err(format!(
                "token {token} is not in the vocabulary of {}",
                limits.vocab_size
            ));
        }
    }
    let remaining = inputs.into_iter().skip(*delivered as usize);
    Ok(remaining.map(<[TokenId]>::to_vec).collect())
}

/// The event after the last vector of a job.
pub fn done_event(prompt_tokens: u32) -> JobEvent {
    JobEvent::Done {
        finish: FinishReason::Stop,
        usage: TokenUsage {
            prompt_tokens,
            ..TokenUsage::default()
        },
    }
}

/// The most that one step computes. A step always computes at least one input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EmbeddingStepLimits {
    pub max_tokens: usize,
    pub max_inputs: usize,
}

/// The jobs of an engine, and the inputs of the current step.
#[derive(Debug, Default)]
pub struct EmbeddingQueue {
    /// By job id, which the agent never uses twice.
    jobs: HashMap<u64, EmbeddingJob>,
    /// For each class, the ids of the jobs that have inputs left; the first is next. Cancelled jobs are skipped.
    round_robin: [VecDeque<u64>; PriorityClass::ALL.len()],
    /// The job id of each input in the current step.
    step_job_ids: Vec<u64>,
}

/// A job whose last vector has not been returned.
#[derive(Debug)]
struct EmbeddingJob {
    /// The inputs that no step has taken.
    inputs: VecDeque<Vec<TokenId>>,
    /// The index of the next vector, and one more than that of the last.
    next_index: u32,
    end_index: u32,
    prompt_tokens: u32,
}

impl EmbeddingQueue {
    /// All jobs count as being read, because they take turns.
    pub fn job_progress(&self) -> Vec<JobProgress> {
        let progress = |(job_id, job): (&u64, &EmbeddingJob)| JobProgress {
            job_id: *job_id,
            stage: JobStage::Reading,
            unread_tokens: job.inputs.iter().map(Vec::len).sum::<usize>() as u32,
        };
        self.jobs.iter().map(progress).collect()
    }

    /// Adds a job, or returns its last event if it ends at once.
    pub fn submit(
        &mut self,
        job_id: u64,
        job: &WorkerJob,
        limits: &EmbeddingInputLimits,
    ) -> Option<JobEvent> {
        let inputs = match remaining_inputs(job, limits) {
            Ok(inputs) => VecDeque::from(inputs),
            Err(reason) => {
                return Some(JobEvent::Failed {
                    reason,
                    retryable: false,
                });
            }
        };
        let prompt_tokens = job.prompt.len() as u32;
        if inputs.is_empty() {
            return Some(done_event(prompt_tokens));
        }
        let JobTask::Embed(EmbeddingInputs { delivered, .. }) = job.task else {
            unreachable!("only embedding jobs have inputs")
        };
        let embedding_job = EmbeddingJob {
            next_index: delivered,
            end_index: delivered + inputs.len() as u32,
            inputs,
            prompt_tokens,
        };
        self.jobs.insert(job_id, embedding_job);
        self.round_robin[job.class as usize].push_back(job_id);
        None
    }

    pub fn cancel(&mut self, job_id: u64) {
        self.jobs.remove(&job_id);
    }

    /// Whether any job still waits for the current step.
    pub fn is_step_needed(&self) -> bool {
        self.step_job_ids
            .iter()
            .any(|job_id| self.jobs.contains_key(job_id))
    }

    /// The number of jobs.
    pub fn len(&self) -> usize {
        self.jobs.len()
    }

    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Takes the inputs of the next step; none if there is nothing to compute.
    pub fn schedule(&mut self, limits: EmbeddingStepLimits) -> Vec<Vec<TokenId>> {
        assert!(self.step_job_ids.is_empty(), "one step at a time");
        let mut inputs = Vec::new();
        let mut tokens = 0;
        for class_queue in &mut self.round_robin {
            while let Some(job_id) = class_queue.front().copied() {
                let Some(job) = self.jobs.get_mut(&job_id) else {
                    class_queue.pop_front();
                    continue;
                };
                let next_len = job.inputs.front().expect("a job in turn has inputs").len();
                if !inputs.is_empty()
                    && (tokens + next_len > limits.max_tokens || inputs.len() >= limits.max_inputs)
                {
                    return inputs;
                }
                tokens += next_len;
                inputs.extend(job.inputs.pop_front());
                self.step_job_ids.push(job_id);
                class_queue.pop_front();
                if !job.inputs.is_empty() {
                    class_queue.push_back(job_id);
                }
            }
        }
        inputs
    }

    /// Returns the events of a step from its vectors.
    pub fn finish_step(&mut self, vectors: Vec<Vec<f32>>) -> JobEventList {
        let mut vectors_by_job = BTreeMap::<u64, Vec<Vec<f32>>>::new();
        for (job_id, vector) in self.step_job_ids.drain(..).zip(vectors) {
            vectors_by_job.entry(job_id).or_default().push(vector);
        }
        let mut events = Vec::new();
        for (job_id, vectors) in vectors_by_job {
            let Some(job) = self.jobs.get_mut(&job_id) else {
                continue;
            };
            if !vectors.iter().flatten().all(|x| x.is_finite()) {
                events.push((job_id, SamplingFailure::invalid_logits().into()));
                self.jobs.remove(&job_id);
                continue;
            }
            let first = job.next_index;
            job.next_index += vectors.len() as u32;
            events.push((job_id, JobEvent::Embeddings { first, vectors }));
            if job.next_index == job.end_index {
                events.push((job_id, done_event(job.prompt_tokens)));
                self.jobs.remove(&job_id);
            }
        }
        events
    }

    /// Fails all jobs as retryable.
    pub fn fail_all(&mut self, reason: &str) -> JobEventList {
        let failed = |(job_id, _)| {
            let failed = JobEvent::Failed {
                reason: reason.to_owned(),
                retryable: true,
            };
            (job_id, failed)
        };
        let events = self.jobs.drain().map(failed).collect();
        *self = Self::default();
        events
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::sequence;

    /// A job for the embeddings of these inputs.
    pub fn embedding(inputs: &[&[TokenId]], delivered: u32) -> WorkerJob {
        let lengths = inputs.iter().map(|input| input.len() as u32).collect();
        WorkerJob {
            task: JobTask::Embed(EmbeddingInputs { lengths, delivered }),
            ..sequence::tests::job(&inputs.concat(), &[], 0)
        }
    }

    const LIMITS: EmbeddingInputLimits = EmbeddingInputLimits {
        max_context: 3,
        vocab_size: 10,
    };

    #[test]
    fn a_job_continues_after_the_delivered_vectors() {
        let left = |delivered| {
            remaining_inputs(&embedding(&[&[1, 2], &[3], &[4, 5, 6]], delivered), &LIMITS)
        };
        assert_eq!(left(0), Ok(vec![vec![1, 2], vec![3], vec![4, 5, 6]]));
        assert_eq!(left(2), Ok(vec![vec![4, 5, 6]]));
        assert_eq!(left(3), Ok(Vec::new()));
    }

    const MOST: EmbeddingStepLimits = EmbeddingStepLimits {
        max_tokens: 4,
        max_inputs: 3,
    };

    /// Submits jobs with these classes and inputs, and returns the first tokens of each step.
    fn steps(jobs: &[(PriorityClass, &[&[TokenId]])]) -> Vec<Vec<TokenId>> {
        let mut queue = EmbeddingQueue::default();
        for (job_id, (class, inputs)) in (1..).zip(jobs) {
            let job = WorkerJob {
                class: *class,
                ..embedding(inputs, 0)
            };
            assert_eq!(queue.submit(job_id, &job, &LIMITS), None);
        }
        let mut steps = Vec::new();
        loop {
            let step = queue.schedule(MOST);
            if step.is_empty() {
                assert!(queue.is_empty());
                return steps;
            }
            steps.push(step.iter().map(|input| input[0]).collect());
            queue.finish_step(vec![vec![1.0]; step.len()]);
        }
    }

    #[test]
    fn jobs_take_turns_and_urgent_ones_come_first() {
        use PriorityClass::{Batch, Interactive, Urgent};
        let long: &[&[TokenId]] = &[&[1], &[2], &[3], &[4]];
        assert_eq!(
            steps(&[(Interactive, long), (Interactive, &[&[7], &[8]])]),
            [vec![1, 7, 2], vec![8, 3, 4]]
        );
        assert_eq!(
            steps(&[(Batch, &[&[1], &[2]]), (Urgent, &[&[7], &[8]])]),
            [vec![7, 8, 1], vec![2]]
        );
        assert_eq!(
            steps(&[(Batch, &[&[1; 3], &[2; 3], &[3]])]),
            [vec![1], vec![2, 3]],
            "a step has a limit of tokens"
        );
    }

    #[test]
    fn every_job_gets_its_own_vectors_in_order_and_then_its_end() {
        let mut queue = EmbeddingQueue::default();
        let submit = |queue: &mut EmbeddingQueue, job_id, inputs: &[&[TokenId]], delivered| {
            queue.submit(job_id, &embedding(inputs, delivered), &LIMITS)
        };
        assert_eq!(submit(&mut queue, 1, &[&[1], &[2], &[3]], 1), None);
        assert_eq!(submit(&mut queue, 2, &[&[7]], 0), None);
        assert_eq!(submit(&mut queue, 3, &[&[9]], 0), None);
        assert_eq!(submit(&mut queue, 4, &[&[5]], 1), Some(done_event(1)));
        assert_eq!(queue.schedule(MOST), [vec![2], vec![7], vec![9]]);
        queue.cancel(3);
        let embeddings = |first, x: f32| JobEvent::Embeddings {
            first,
            vectors: vec![vec![x]],
        };
        assert_eq!(
            queue.finish_step(vec![vec![0.2], vec![0.7], vec![0.9]]),
            [
                (1, embeddings(1, 0.2)),
                (2, embeddings(0, 0.7)),
                (2, done_event(1))
            ]
        );
        assert_eq!(queue.schedule(MOST), [vec![3]]);
        assert_eq!(
            queue.finish_step(vec![vec![0.3]]),
            [(1, embeddings(2, 0.3)), (1, done_event(3))]
        );
        submit(&mut queue, 5, &[&[1]], 0);
        queue.schedule(MOST);
        let events = queue.finish_step(vec![vec![f32::NAN]]);
        assert!(matches!(events[..], [(5, JobEvent::Failed { .. })]));
        assert!(queue.is_empty());
    }

    #[test]
    fn what_no_worker_could_embed_is_refused_with_its_reason() {
        let refused = |job: &WorkerJob| remaining_inputs(job, &LIMITS).unwrap_err();
        assert!(refused(&sequence::tests::job(&[1], &[], 1)).contains("writes no text"));
        assert!(refused(&embedding(&[], 0)).contains("0 inputs"));
        assert!(refused(&embedding(&[&[1], &[]], 0)).contains("input 1 is empty"));
        assert!(refused(&embedding(&[&[1; 4]], 0)).contains("4 tokens, the context holds 3"));
        assert!(refused(&embedding(&[&[10]], 0)).contains("vocabulary of 10"));
        let mut short = embedding(&[&[1, 2]], 0);
        short.prompt.push(3);
        assert!(refused(&short).contains("do not match"));
    }
}
