//! Computes the token masks of structured answers, in parallel with the model: the next mask starts
//! as soon as a token is drawn, and is needed only when the next one is.
//!
//! The first structured job starts the threads: one compiles grammars (and, once, the model's
//! vocabulary), and the others compute masks. So compiling a large schema never delays running
//! answers. `izar_text::grammar` limits the cost of both, so waits are short.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};

use izar_common::chat::{Grammar, Token};
use izar_text::grammar::{Compiler, Mask, Matcher};
use izar_text::{Bundle, Text};

use super::Failure;

/// Most pieces of work that wait for a thread. There is always room, because each sequence has at
/// most one, and there are at most 4096 sequences in a batch and 512 waiting.
const WORK: usize = 8192;

/// Most threads for masks. With these, 128 masks of two milliseconds each take less than a card's step.
const MASK_THREADS: usize = 16;

/// Compiles the grammars of one model. Cheap to clone.
#[derive(Clone)]
pub struct Grammars {
    /// The path of the model's text bundle, if it has one.
    text: Option<PathBuf>,
    mask_threads: usize,
    threads: Arc<OnceLock<Threads>>,
}

struct Threads {
    compile: SyncSender<Work>,
    mask: SyncSender<Work>,
}

enum Work {
    Compile {
        grammar: Grammar,
        delivered: Vec<Token>,
        promise: Promise,
    },
    Mask {
        matcher: Matcher,
        token: Token,
        promise: Promise,
    },
}

type Made = Result<(Matcher, Mask), Failure>;

/// Receives a mask that is being computed.
#[derive(Clone, Default)]
struct Slot(Arc<(Mutex<Option<Made>>, Condvar)>);

/// The obligation to fill a slot. If dropped, it fills the slot with a failure, so that nothing
/// waits forever.
struct Promise(Slot);

impl Slot {
    fn lock(&self) -> MutexGuard<'_, Option<Made>> {
        self.0.0.lock().expect("no panic while the lock is held")
    }
    fn fill(&self, made: Made) {
        self.lock().get_or_insert(made);
        self.0.1.notify_all();
    }
    fn wait(&self) -> Made {
        let mut made = self.lock();
        loop {
            match made.take() {
                Some(made) => return made,
                None => made = self.0.1.wait(made).expect("no panic while a slot is held"),
            }
        }
    }
}

impl Promise {
    /// Returns whether nothing waits for the result any more.
    fn idle(&self) -> bool {
        Arc::strong_count(&self.0.0) == 1
    }
    fn keep(self, made: Made) {
        self.0.fill(made);
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        self.0.fill(Err(Failure {
            reason: "the grammar's thread failed".into(),
            retryable: true,
            refused: false,
        }));
    }
}

impl Grammars {
    /// `text` is the path of the model's text bundle, which is read for the first structured job.
    pub fn new(text: Option<PathBuf>) -> Self {
        Self {
            text,
            mask_threads: 1,
            threads: Arc::default(),
        }
    }

    /// Computes masks on up to this many threads instead of one, for a model that leaves the cores idle.
    pub fn with_threads(mut self, count: usize) -> Self {
        self.mask_threads = count.clamp(1, MASK_THREADS);
        self
    }

    fn threads(&self) -> Result<&Threads, String> {
        if let Some(threads) = self.threads.get() {
            return Ok(threads);
        }
        let text = self
            .text
            .clone()
            .ok_or("this model has no tokenizer, so it cannot follow a grammar")?;
        let (to_compile, grammars) = sync_channel(WORK);
        start("grammars", move || compile(&text, &grammars))?;
        let (mask, waiting) = sync_channel(WORK);
        let waiting = Arc::new(Mutex::new(waiting));
        for _ in 0..self.mask_threads {
            let waiting = waiting.clone();
            start("masks", move || masks(&waiting))?;
        }
        Ok(self.threads.get_or_init(|| Threads {
            compile: to_compile,
            mask,
        }))
    }
}

fn start(name: &str, run: impl FnOnce() + Send + 'static) -> Result<(), String> {
    match std::thread::Builder::new().name(name.into()).spawn(run) {
        Ok(_) => Ok(()),
        Err(error) => Err(format!("cannot start a thread for grammars: {error}")),
    }
}

fn refused(error: &dyn std::error::Error) -> Failure {
    Failure {
        reason: format!("the grammar cannot be followed: {error}"),
        retryable: false,
        refused: true,
    }
}

fn compile(text: &Path, work: &Receiver<Work>) {
    let mut compiler = None;
    while let Ok(Work::Compile {
        grammar,
        delivered,
        promise,
    }) = work.recv()
    {
        if promise.idle() {
            continue;
        }
        let compiler: &Result<Compiler, Failure> = compiler.get_or_insert_with(|| load(text));
        let made = match compiler {
            Ok(compiler) => begin(compiler, &grammar, &delivered),
            Err(failure) => Err(failure.clone()),
        };
        promise.keep(made);
    }
}

fn begin(compiler: &Compiler, grammar: &Grammar, delivered: &[Token]) -> Made {
    let make = || {
        let mut matcher = compiler.compile(grammar)?;
        matcher.accept(delivered)?;
        matcher.mask().map(|mask| (matcher, mask))
    };
    make().map_err(|error: izar_text::grammar::Error| refused(&error))
}

/// Reads the model's vocabulary.
fn load(text: &Path) -> Result<Compiler, Failure> {
    let unreadable = |error: String| Failure {
        reason: format!("the tokenizer is unusable: {error}"),
        retryable: true,
        refused: false,
    };
    let json = std::fs::read(text).map_err(|e| unreadable(e.to_string()))?;
    let bundle: Bundle = serde_json::from_slice(&json).map_err(|e| unreadable(e.to_string()))?;
    let text = Text::new(&bundle).map_err(|e| unreadable(e.to_string()))?;
    Compiler::new(&text).map_err(|error| refused(&error))
}

fn masks(work: &Mutex<Receiver<Work>>) {
    let next = || work.lock().expect("receiving does not panic").recv();
    while let Ok(Work::Mask {
        mut matcher,
        token,
        promise,
    }) = next()
    {
        if promise.idle() {
            continue;
        }
        let made = matcher.accept(&[token]).and_then(|()| matcher.mask());
        promise.keep(
            made.map(|mask| (matcher, mask))
                .map_err(|error| refused(&error)),
        );
    }
}

/// The grammar of one answer.
pub struct Constraint {
    grammars: Grammars,
    slot: Slot,
    /// Set only between [`Constraint::mask`] and [`Constraint::take`].
    matcher: Option<Matcher>,
}

impl Constraint {
    /// Starts to compile a grammar. `delivered` are the tokens that the answer already has.
    pub fn new(
        grammar: &Grammar,
        delivered: &[Token],
        grammars: &Grammars,
    ) -> Result<Self, String> {
        let slot = Slot::default();
        let (grammar, delivered, promise) =
            (grammar.clone(), delivered.to_vec(), Promise(slot.clone()));
        // If the thread has ended, the dropped promise reports a failure.
        let _ = grammars.threads()?.compile.send(Work::Compile {
            grammar,
            delivered,
            promise,
        });
        Ok(Self {
            grammars: grammars.clone(),
            slot,
            matcher: None,
        })
    }

    /// Waits for the mask of the next token.
    pub fn mask(&mut self) -> Result<Mask, Failure> {
        let (matcher, mask) = self.slot.wait()?;
        self.matcher = Some(matcher);
        Ok(mask)
    }

    /// Takes the token that was drawn with the mask, and starts to compute the next mask.
    pub fn take(&mut self, token: Token) {
        let (Some(matcher), Ok(threads)) = (self.matcher.take(), self.grammars.threads()) else {
            return;
        };
        self.slot = Slot::default();
        let promise = Promise(self.slot.clone());
        let _ = threads.mask.send(Work::Mask {
            matcher,
            token,
            promise,
        });
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn golden() -> (tempfile::TempDir, Grammars) {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/llama");
        let bundle = Bundle::from_folder(&folder).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("text.json");
        std::fs::write(&path, serde_json::to_vec(&bundle).unwrap()).unwrap();
        (dir, Grammars::new(Some(path)))
    }

    /// The tokens of the mask, of the small vocabulary's 512.
    fn allowed(mask: &Mask) -> Vec<Token> {
        (0..512).filter(|token| mask.has(*token)).collect()
    }

    #[test]
    fn masks_follow_the_tokens_and_a_continued_answer_goes_on() {
        let (_dir, grammars) = golden();
        let grammar = Grammar::Regex("[a-c]{3}".into());
        let mut whole = Constraint::new(&grammar, &[], &grammars).unwrap();
        let mut taken = Vec::new();
        loop {
            let mask = whole.mask().unwrap();
            let mut continued = Constraint::new(&grammar, &taken, &grammars).unwrap();
            assert_eq!(
                allowed(&continued.mask().unwrap()),
                allowed(&mask),
                "{taken:?}"
            );
            let token = allowed(&mask)[0];
            // 1 is the end.
            if token == 1 {
                break;
            }
            whole.take(token);
            taken.push(token);
        }
        assert!((1..=3).contains(&taken.len()), "{taken:?}");
    }

    #[test]
    fn several_threads_compute_masks_at_once() {
        const THREADS: usize = 3;
        let (_dir, grammars) = golden();
        let grammars = grammars.with_threads(THREADS);
        let grammar = Grammar::Regex("[a-c]{3}".into());
        let slots: [Slot; THREADS] = Default::default();
        // A thread cannot finish the mask for a slot that is locked.
        let held: Vec<_> = slots[1..].iter().map(Slot::lock).collect();
        for slot in slots.iter().rev() {
            let mut constraint = Constraint::new(&grammar, &[], &grammars).unwrap();
            let work = Work::Mask {
                token: allowed(&constraint.mask().unwrap())[0],
                matcher: constraint.matcher.take().unwrap(),
                promise: Promise(slot.clone()),
            };
            assert!(grammars.threads().unwrap().mask.send(work).is_ok());
        }

        let limit = std::time::Duration::from_secs(60);
        let filled = &slots[0].0.1;
        let (made, _) = filled
            .wait_timeout_while(slots[0].lock(), limit, |made| made.is_none())
            .unwrap();
        assert!(matches!(*made, Some(Ok(_))));
        drop(held);
        assert!(slots[1..].iter().all(|slot| slot.wait().is_ok()));
    }

    #[test]
    fn a_grammar_that_cannot_be_followed_is_said_where_the_mask_is_needed() {
        let (_dir, grammars) = golden();
        let mut broken = Constraint::new(&Grammar::Regex("(".into()), &[], &grammars).unwrap();
        let failure = broken.mask().unwrap_err();
        assert!(
            !failure.retryable && failure.reason.contains("grammar"),
            "{failure:?}"
        );
        let mut wrong = Constraint::new(&Grammar::Regex("a".into()), &[1, 1], &grammars).unwrap();
        assert!(
            !wrong.mask().unwrap_err().retryable,
            "what was delivered does not follow it"
        );
    }

    #[test]
    fn a_model_whose_tokenizer_is_missing_refuses_or_fails_and_nobody_waits_for_ever() {
        assert!(Constraint::new(&Grammar::JsonObject, &[], &Grammars::new(None)).is_err());
        let gone = Grammars::new(Some("/nonexistent/text.json".into()));
        let failure = Constraint::new(&Grammar::JsonObject, &[], &gone)
            .unwrap()
            .mask()
            .unwrap_err();
        assert!(
            failure.retryable && failure.reason.contains("tokenizer"),
            "{failure:?}"
        );
        let slot = Slot::default();
        drop(Promise(slot.clone()));
        assert!(slot.wait().is_err());
    }
}
