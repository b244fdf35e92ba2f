//! Computes the token masks for structured output, in parallel with the model: the next mask starts as soon as a token
//! is sampled, and is needed only to sample the next one.
//!
//! The first structured job starts the threads: one compiles grammars (and, once, the model's
//! vocabulary), and the others compute masks. So compiling a large schema never delays running
//! answers. `izar_text::grammar` limits the cost of both, so waits are short.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};

use izar_common::chat::{OutputGrammar, TokenId};
use izar_text::grammar::{GrammarCompiler, GrammarMatcher, TokenMask};
use izar_text::{ModelTokenizer, TokenizerBundle};

use super::SamplingFailure;

/// The most tasks that wait for a thread. The queue is never full, because each sequence has at most one task, and
/// there are at most 4096 sequences in a batch and 512 waiting.
const MAX_QUEUED_GRAMMAR_TASKS: usize = 8192;

/// Most threads for masks. With these, 128 masks of two milliseconds each take less than a GPU's step.
const MAX_GRAMMAR_MASK_THREADS: usize = 16;

/// Compiles the grammars of one model and computes their masks, on threads of its own. Cheap to clone.
#[derive(Clone)]
pub struct GrammarMaskService {
    /// The path of the model's text bundle, if it has one.
    text_bundle: Option<PathBuf>,
    mask_threads: usize,
    queues: Arc<OnceLock<GrammarTaskQueues>>,
}

/// The channels to the thread that compiles, and to those that compute masks.
struct GrammarTaskQueues {
    compile: SyncSender<GrammarTask>,
    mask: SyncSender<GrammarTask>,
}

enum GrammarTask {
    Compile {
        grammar: OutputGrammar,
        delivered: Vec<TokenId>,
        promise: GrammarMaskPromise,
    },
    Mask {
        matcher: GrammarMatcher,
        token: TokenId,
        promise: GrammarMaskPromise,
    },
}

type GrammarMaskResult = Result<(GrammarMatcher, TokenMask), SamplingFailure>;

/// Receives a mask that is being computed.
#[derive(Clone, Default)]
struct GrammarMaskFuture(Arc<(Mutex<Option<GrammarMaskResult>>, Condvar)>);

/// The obligation to complete a [`GrammarMaskFuture`]. If dropped, it completes the future with a failure, so that
/// nothing waits forever.
struct GrammarMaskPromise(GrammarMaskFuture);

impl GrammarMaskFuture {
    fn lock(&self) -> MutexGuard<'_, Option<GrammarMaskResult>> {
        self.0.0.lock().expect("no panic while the lock is held")
    }
    fn complete(&self, result: GrammarMaskResult) {
        self.lock().get_or_insert(result);
        self.0.1.notify_all();
    }
    fn wait(&self) -> GrammarMaskResult {
        let mut slot = self.lock();
        loop {
            match slot.take() {
                Some(result) => return result,
                None => slot = self.0.1.wait(slot).expect("no panic while a slot is held"),
            }
        }
    }
}

impl GrammarMaskPromise {
    /// Returns whether nothing waits for the result any more.
    fn is_abandoned(&self) -> bool {
        Arc::strong_count(&self.0.0) == 1
    }
    fn fulfil(self, result: GrammarMaskResult) {
        self.0.complete(result);
    }
}

impl Drop for GrammarMaskPromise {
    fn drop(&mut self) {
        self.0.complete(Err(SamplingFailure {
            reason: "the grammar's thread failed".into(),
            retryable: true,
            is_request_fault: false,
        }));
    }
}

impl GrammarMaskService {
    /// `text_bundle` is the path of the model's text bundle, which is read for the first structured job.
    pub fn new(text_bundle: Option<PathBuf>) -> Self {
        Self {
            text_bundle,
            mask_threads: 1,
            queues: Arc::default(),
        }
    }

    /// Computes masks on up to this many threads instead of one, for a model that leaves the cores idle.
    pub fn with_threads(mut self, count: usize) -> Self {
        self.mask_threads = count.clamp(1, MAX_GRAMMAR_MASK_THREADS);
        self
    }

    /// Starts the threads at the first call.
    fn task_queues(&self) -> Result<&GrammarTaskQueues, String> {
        if let Some(queues) = self.queues.get() {
            return Ok(queues);
        }
        let text_bundle = self
            .text_bundle
            .clone()
            .ok_or("this model has no tokenizer, so it cannot follow a grammar")?;
        let (compile_sender, compile_receiver) = sync_channel(MAX_QUEUED_GRAMMAR_TASKS);
        spawn_thread("grammars", move || {
            run_compile_thread(&text_bundle, &compile_receiver)
        })?;
        let (mask_sender, mask_receiver) = sync_channel(MAX_QUEUED_GRAMMAR_TASKS);
        let mask_receiver = Arc::new(Mutex::new(mask_receiver));
        for _ in 0..self.mask_threads {
            let mask_receiver = mask_receiver.clone();
            spawn_thread("masks", move || run_mask_thread(&mask_receiver))?;
        }
        Ok(self.queues.get_or_init(|| GrammarTaskQueues {
            compile: compile_sender,
            mask: mask_sender,
        }))
    }
}

fn spawn_thread(name: &str, run: impl FnOnce() + Send + 'static) -> Result<(), String> {
    match std::thread::Builder::new().name(name.into()).spawn(run) {
        Ok(_) => Ok(()),
        Err(error) => Err(format!("cannot start a thread for grammars: {error}")),
    }
}

fn grammar_refusal(error: &dyn std::error::Error) -> SamplingFailure {
    SamplingFailure {
        reason: format!("the grammar cannot be followed: {error}"),
        retryable: false,
        is_request_fault: true,
    }
}

fn run_compile_thread(text_bundle: &Path, tasks: &Receiver<GrammarTask>) {
    let mut compiler = None;
    while let Ok(GrammarTask::Compile {
        grammar,
        delivered,
        promise,
    }) = tasks.recv()
    {
        if promise.is_abandoned() {
            continue;
        }
        let compiler: &Result<GrammarCompiler, SamplingFailure> =
            compiler.get_or_insert_with(|| load_compiler(text_bundle));
        let result = match compiler {
            Ok(compiler) => compile_with_first_mask(compiler, &grammar, &delivered),
            Err(failure) => Err(failure.clone()),
        };
        promise.fulfil(result);
    }
}

fn compile_with_first_mask(
    compiler: &GrammarCompiler,
    grammar: &OutputGrammar,
    delivered: &[TokenId],
) -> GrammarMaskResult {
    let make = || {
        let mut matcher = compiler.compile(grammar)?;
        matcher.accept(delivered)?;
        matcher.compute_mask().map(|mask| (matcher, mask))
    };
    make().map_err(|error: izar_text::grammar::Error| grammar_refusal(&error))
}

/// Reads the model's vocabulary.
fn load_compiler(text: &Path) -> Result<GrammarCompiler, SamplingFailure> {
    let unreadable = |error: String| SamplingFailure {
        reason: format!("the tokenizer is unusable: {error}"),
        retryable: true,
        is_request_fault: false,
    };
    let json = std::fs::read(text).map_err(|e| unreadable(e.to_string()))?;
    let bundle: TokenizerBundle =
        serde_json::from_slice(&json).map_err(|e| unreadable(e.to_string()))?;
    let text = ModelTokenizer::new(&bundle).map_err(|e| unreadable(e.to_string()))?;
    GrammarCompiler::new(&text).map_err(|error| grammar_refusal(&error))
}

fn run_mask_thread(tasks: &Mutex<Receiver<GrammarTask>>) {
    let next_task = || tasks.lock().expect("receiving does not panic").recv();
    while let Ok(GrammarTask::Mask {
        mut matcher,
        token,
        promise,
    }) = next_task()
    {
        if promise.is_abandoned() {
            continue;
        }
        let result = matcher
            .accept(&[token])
            .and_then(|()| matcher.compute_mask());
        promise.fulfil(
            result
                .map(|mask| (matcher, mask))
                .map_err(|error| grammar_refusal(&error)),
        );
    }
}

/// The grammar state of one sequence.
pub struct GrammarConstraint {
    backend: GrammarMaskService,
    next_mask: GrammarMaskFuture,
    /// Set only between [`GrammarConstraint::wait_for_mask`] and [`GrammarConstraint::accept_token`].
    matcher: Option<GrammarMatcher>,
}

impl GrammarConstraint {
    /// Starts to compile a grammar. `delivered` are the tokens that the answer already has.
    pub fn new(
        grammar: &OutputGrammar,
        delivered: &[TokenId],
        grammar_backend: &GrammarMaskService,
    ) -> Result<Self, String> {
        let next_mask = GrammarMaskFuture::default();
        let grammar = grammar.clone();
        let delivered = delivered.to_vec();
        let promise = GrammarMaskPromise(next_mask.clone());
        // If the thread has ended, the dropped promise reports a failure.
        let _ = grammar_backend
            .task_queues()?
            .compile
            .send(GrammarTask::Compile {
                grammar,
                delivered,
                promise,
            });
        Ok(Self {
            backend: grammar_backend.clone(),
            next_mask,
            matcher: None,
        })
    }

    /// Waits for the mask of the next token.
    pub fn wait_for_mask(&mut self) -> Result<TokenMask, SamplingFailure> {
        let (matcher, mask) = self.next_mask.wait()?;
        self.matcher = Some(matcher);
        Ok(mask)
    }

    /// Accepts the token that was sampled with the mask, and starts to compute the next mask.
    pub fn accept_token(&mut self, token: TokenId) {
        let (Some(matcher), Ok(queues)) = (self.matcher.take(), self.backend.task_queues()) else {
            return;
        };
        self.next_mask = GrammarMaskFuture::default();
        let promise = GrammarMaskPromise(self.next_mask.clone());
        let _ = queues.mask.send(GrammarTask::Mask {
            matcher,
            token,
            promise,
        });
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn golden() -> (tempfile::TempDir, GrammarMaskService) {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/llama");
        let bundle = TokenizerBundle::from_folder(&folder).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("text.json");
        std::fs::write(&path, serde_json::to_vec(&bundle).unwrap()).unwrap();
        (dir, GrammarMaskService::new(Some(path)))
    }

    /// The tokens of the mask, of the small vocabulary's 512.
    fn allowed(mask: &TokenMask) -> Vec<TokenId> {
        (0..512).filter(|token| mask.contains(*token)).collect()
    }

    #[test]
    fn masks_follow_the_tokens_and_a_continued_answer_goes_on() {
        let (_dir, grammar_backend) = golden();
        let grammar = OutputGrammar::Regex("[a-c]{3}".into());
        let mut whole = GrammarConstraint::new(&grammar, &[], &grammar_backend).unwrap();
        let mut taken = Vec::new();
        loop {
            let mask = whole.wait_for_mask().unwrap();
            let mut continued = GrammarConstraint::new(&grammar, &taken, &grammar_backend).unwrap();
            assert_eq!(
                allowed(&continued.wait_for_mask().unwrap()),
                allowed(&mask),
                "{taken:?}"
            );
            let token = allowed(&mask)[0];
            // 1 is the end.
            if token == 1 {
                break;
            }
            whole.accept_token(token);
            taken.push(token);
        }
        assert!((1..=3).contains(&taken.len()), "{taken:?}");
    }

    #[test]
    fn several_threads_compute_masks_at_once() {
        const THREADS: usize = 3;
        let (_dir, grammar_backend) = golden();
        let grammar_backend = grammar_backend.with_threads(THREADS);
        let grammar = OutputGrammar::Regex("[a-c]{3}".into());
        let slots: [GrammarMaskFuture; THREADS] = Default::default();
        // A thread cannot finish the mask for a slot that is locked.
        let held: Vec<_> = slots[1..].iter().map(GrammarMaskFuture::lock).collect();
        for future in slots.iter().rev() {
            let mut constraint = GrammarConstraint::new(&grammar, &[], &grammar_backend).unwrap();
            let work = GrammarTask::Mask {
                token: allowed(&constraint.wait_for_mask().unwrap())[0],
                matcher: constraint.matcher.take().unwrap(),
                promise: GrammarMaskPromise(future.clone()),
            };
            assert!(
                grammar_backend
                    .task_queues()
                    .unwrap()
                    .mask
                    .send(work)
                    .is_ok()
            );
        }

        let limit = std::time::Duration::from_secs(60);
        let filled = &slots[0].0.1;
        let (result, _) = filled
            .wait_timeout_while(slots[0].lock(), limit, |result| result.is_none())
            .unwrap();
        assert!(matches!(*result, Some(Ok(_))));
        drop(held);
        assert!(slots[1..].iter().all(|future| future.wait().is_ok()));
    }

    #[test]
    fn a_grammar_that_cannot_be_followed_is_said_where_the_mask_is_needed() {
        let (_dir, grammar_backend) = golden();
        let mut broken =
            GrammarConstraint::new(&OutputGrammar::Regex("(".into()), &[], &grammar_backend)
                .unwrap();
        let failure = broken.wait_for_mask().unwrap_err();
        assert!(
            !failure.retryable && failure.reason.contains("grammar"),
            "{failure:?}"
        );
        let mut wrong =
            GrammarConstraint::new(&OutputGrammar::Regex("a".into()), &[1, 1], &grammar_backend)
                .unwrap();
        assert!(
            !wrong.wait_for_mask().unwrap_err().retryable,
            "what was delivered does not follow it"
        );
    }

    #[test]
    fn a_model_whose_tokenizer_is_missing_refuses_or_fails_and_nobody_waits_for_ever() {
        assert!(
            GrammarConstraint::new(
                &OutputGrammar::JsonObject,
                &[],
                &GrammarMaskService::new(None)
            )
            .is_err()
        );
        let gone = GrammarMaskService::new(Some("/nonexistent/text.json".into()));
        let failure = GrammarConstraint::new(&OutputGrammar::JsonObject, &[], &gone)
            .unwrap()
            .wait_for_mask()
            .unwrap_err();
        assert!(
            failure.retryable && failure.reason.contains("tokenizer"),
            "{failure:?}"
        );
        let future = GrammarMaskFuture::default();
        drop(GrammarMaskPromise(future.clone()));
        assert!(future.wait().is_err());
    }
}
