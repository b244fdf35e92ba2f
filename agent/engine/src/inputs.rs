//! The inputs of embedding jobs: which ones are valid, and which are computed next. Pure.
//!
//! Each step takes inputs of several jobs. More urgent jobs come first, and jobs of the same class
//! take turns, one input at a time, so a long list delays a short one only a little.

use std::collections::{BTreeMap, HashMap, VecDeque};

use izar_common::chat::{Class, Finish, INPUTS, Inputs, Job, JobEvent, Task, Token, Usage};

use super::Events;
use super::sampler::Failure;

/// The limits for every input of a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The most tokens of an input.
    pub context: usize,
    pub vocabulary: usize,
}

/// Returns the inputs that the controller has no vectors of yet. Refuses a job that no worker of
/// this model could run; the client sees the message.
pub fn open(job: &Job, limits: &Limits) -> Result<Vec<Vec<Token>>, String> {
    let Task::Embed(Inputs { delivered, .. }) = &job.task else {
        return Err("the model makes embeddings; it writes no text".into());
    };
    let inputs = job
        .inputs()
        .ok_or("the inputs and their lengths do not match")?;
    if inputs.is_empty() || inputs.len() > INPUTS {
        let count = inputs.len();
        return Err(format!(
            "the job has {count} inputs; it must have 1 to {INPUTS}"
        ));
    }
    for (index, input) in inputs.iter().enumerate() {
        if input.is_empty() {
            return Err(format!("input {index} is empty"));
        }
        if input.len() > limits.context {
            return Err(format!(
                "input {index} has {} tokens, the context holds {}",
                input.len(),
                limits.context
            ));
        }
        if let Some(token) = input.iter().find(|t| **t as usize >= limits.vocabulary) {
            return Err(format!(
                "token {token} is not in the vocabulary of {}",
                limits.vocabulary
            ));
        }
    }
    let left = inputs.into_iter().skip(*delivered as usize);
    Ok(left.map(<[Token]>::to_vec).collect())
}

/// The event after the last vector of a job.
pub fn done(prompt_tokens: u32) -> JobEvent {
    JobEvent::Done {
        finish: Finish::Stop,
        usage: Usage {
            prompt_tokens,
            ..Usage::default()
        },
    }
}

/// The most that one step computes. It always computes at least one input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Most {
    pub tokens: usize,
    pub inputs: usize,
}

/// The jobs of an engine, and the inputs of the current step.
#[derive(Debug, Default)]
pub struct Queue {
    /// By the agent's number, which is never used twice.
    jobs: HashMap<u64, Open>,
    /// The jobs whose inputs are not all computed, by class; the first is next. Cancelled ones are
    /// skipped.
    turns: [VecDeque<u64>; Class::ALL.len()],
    /// The jobs of the current step's inputs, in its order.
    step: Vec<u64>,
}

/// A job whose last vector has not been returned.
#[derive(Debug)]
struct Open {
    /// The inputs that no step has taken.
    inputs: VecDeque<Vec<Token>>,
    /// The index of the next vector, and one more than that of the last.
    next: u32,
    end: u32,
    prompt_tokens: u32,
}

impl Queue {
    /// Adds a job, or returns its last event if it ends at once.
    pub fn submit(&mut self, number: u64, job: &Job, limits: &Limits) -> Option<JobEvent> {
        let inputs = match open(job, limits) {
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
            return Some(done(prompt_tokens));
        }
        let Task::Embed(Inputs { delivered, .. }) = job.task else {
            unreachable!("only embedding jobs have inputs")
        };
        let open = Open {
            next: delivered,
            end: delivered + inputs.len() as u32,
            inputs,
            prompt_tokens,
        };
        self.jobs.insert(number, open);
        self.turns[job.class as usize].push_back(number);
        None
    }

    pub fn cancel(&mut self, number: u64) {
        self.jobs.remove(&number);
    }

    /// Whether any job still waits for the current step.
    pub fn wants_step(&self) -> bool {
        self.step
            .iter()
            .any(|number| self.jobs.contains_key(number))
    }

    /// The number of jobs.
    pub fn len(&self) -> usize {
        self.jobs.len()
    }

    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Takes the inputs of the next step; none if there is nothing to compute.
    pub fn plan(&mut self, most: Most) -> Vec<Vec<Token>> {
        assert!(self.step.is_empty(), "one step at a time");
        let (mut inputs, mut tokens) = (Vec::new(), 0);
        for turns in &mut self.turns {
            while let Some(number) = turns.front().copied() {
                let Some(job) = self.jobs.get_mut(&number) else {
                    turns.pop_front();
                    continue;
                };
                let next = job.inputs.front().expect("a job in turn has inputs").len();
                if !inputs.is_empty()
                    && (tokens + next > most.tokens || inputs.len() >= most.inputs)
                {
                    return inputs;
                }
                tokens += next;
                inputs.extend(job.inputs.pop_front());
                self.step.push(number);
                turns.pop_front();
                if !job.inputs.is_empty() {
                    turns.push_back(number);
                }
            }
        }
        inputs
    }

    /// Returns the events of a step from its vectors.
    pub fn finish(&mut self, vectors: Vec<Vec<f32>>) -> Events {
        let mut each = BTreeMap::<u64, Vec<Vec<f32>>>::new();
        for (number, vector) in self.step.drain(..).zip(vectors) {
            each.entry(number).or_default().push(vector);
        }
        let mut events = Vec::new();
        for (number, vectors) in each {
            let Some(job) = self.jobs.get_mut(&number) else {
                continue;
            };
            if !vectors.iter().flatten().all(|x| x.is_finite()) {
                events.push((number, Failure::no_number().into()));
                self.jobs.remove(&number);
                continue;
            }
            let first = job.next;
            job.next += vectors.len() as u32;
            events.push((number, JobEvent::Embeddings { first, vectors }));
            if job.next == job.end {
                events.push((number, done(job.prompt_tokens)));
                self.jobs.remove(&number);
            }
        }
        events
    }

    /// Fails all jobs as retryable.
    pub fn fail_all(&mut self, reason: &str) -> Events {
        let failed = |(number, _)| {
            let failed = JobEvent::Failed {
                reason: reason.to_owned(),
                retryable: true,
            };
            (number, failed)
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
    pub fn embedding(inputs: &[&[Token]], delivered: u32) -> Job {
        let lengths = inputs.iter().map(|input| input.len() as u32).collect();
        Job {
            task: Task::Embed(Inputs { lengths, delivered }),
            ..sequence::tests::job(&inputs.concat(), &[], 0)
        }
    }

    const LIMITS: Limits = Limits {
        context: 3,
        vocabulary: 10,
    };

    #[test]
    fn a_job_continues_after_the_delivered_vectors() {
        let left = |delivered| open(&embedding(&[&[1, 2], &[3], &[4, 5, 6]], delivered), &LIMITS);
        assert_eq!(left(0), Ok(vec![vec![1, 2], vec![3], vec![4, 5, 6]]));
        assert_eq!(left(2), Ok(vec![vec![4, 5, 6]]));
        assert_eq!(left(3), Ok(Vec::new()));
    }

    const MOST: Most = Most {
        tokens: 4,
        inputs: 3,
    };

    /// Submits jobs with these classes and inputs, and returns the first tokens of each step.
    fn steps(jobs: &[(Class, &[&[Token]])]) -> Vec<Vec<Token>> {
        let mut queue = Queue::default();
        for (number, (class, inputs)) in (1..).zip(jobs) {
            let job = Job {
                class: *class,
                ..embedding(inputs, 0)
            };
            assert_eq!(queue.submit(number, &job, &LIMITS), None);
        }
        let mut steps = Vec::new();
        loop {
            let step = queue.plan(MOST);
            if step.is_empty() {
                assert!(queue.is_empty());
                return steps;
            }
            steps.push(step.iter().map(|input| input[0]).collect());
            queue.finish(vec![vec![1.0]; step.len()]);
        }
    }

    #[test]
    fn jobs_take_turns_and_urgent_ones_come_first() {
        use Class::{Batch, Interactive, Urgent};
        let long: &[&[Token]] = &[&[1], &[2], &[3], &[4]];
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
        let mut queue = Queue::default();
        let submit = |queue: &mut Queue, number, inputs: &[&[Token]], delivered| {
            queue.submit(number, &embedding(inputs, delivered), &LIMITS)
        };
        assert_eq!(submit(&mut queue, 1, &[&[1], &[2], &[3]], 1), None);
        assert_eq!(submit(&mut queue, 2, &[&[7]], 0), None);
        assert_eq!(submit(&mut queue, 3, &[&[9]], 0), None);
        assert_eq!(submit(&mut queue, 4, &[&[5]], 1), Some(done(1)));
        assert_eq!(queue.plan(MOST), [vec![2], vec![7], vec![9]]);
        queue.cancel(3);
        let embeddings = |first, x: f32| JobEvent::Embeddings {
            first,
            vectors: vec![vec![x]],
        };
        assert_eq!(
            queue.finish(vec![vec![0.2], vec![0.7], vec![0.9]]),
            [
                (1, embeddings(1, 0.2)),
                (2, embeddings(0, 0.7)),
                (2, done(1))
            ]
        );
        assert_eq!(queue.plan(MOST), [vec![3]]);
        assert_eq!(
            queue.finish(vec![vec![0.3]]),
            [(1, embeddings(2, 0.3)), (1, done(3))]
        );
        submit(&mut queue, 5, &[&[1]], 0);
        queue.plan(MOST);
        let events = queue.finish(vec![vec![f32::NAN]]);
        assert!(matches!(events[..], [(5, JobEvent::Failed { .. })]));
        assert!(queue.is_empty());
    }

    #[test]
    fn what_no_worker_could_embed_is_refused_with_its_reason() {
        let refused = |job: &Job| open(job, &LIMITS).unwrap_err();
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
