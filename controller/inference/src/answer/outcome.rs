//! How a turn ended, and what it used.

use izar_common::chat::{Finish, Usage};
use izar_common::draft::Drafted;
use izar_common::id::NumericsId;
use izar_state::turns::{Course, Outcome};

use crate::contexts::Pieces;
use crate::error::Error;
use crate::output::Ending;

/// How a turn ended. Neither the client nor the record has this yet.
#[derive(Debug)]
pub enum Ended {
    /// All choices have ended. `choice` was the last one, and the client has not received its
    /// `ending` yet. `recorded` summarizes all of them.
    Finished {
        choice: u32,
        ending: Ending,
        recorded: Finish,
        inexact: bool,
        numerics: Option<NumericsId>,
        /// The answer, if it is to be stored.
        pieces: Pieces,
    },
    /// The client left.
    Gone,
    Failed(Error),
}

/// What the choices of a turn have used together, and how they came about.
#[derive(Debug, Clone, Default)]
pub struct Totals {
    pub usage: Usage,
    pub course: Box<Course>,
    /// The choices as JSON, if the project keeps full texts.
    pub text: Option<String>,
}

impl Ended {
    pub fn outcome(&self, totals: &Totals) -> Outcome {
        // A command must equal what other controllers decode.
        let usage = Usage {
            drafted: Drafted::NONE,
            is_estimate: false,
            ..totals.usage
        };
        let course = totals.course.clone();
        match self {
            Ended::Finished {
                recorded,
                inexact,
                numerics,
                ..
            } => Outcome::Finished {
                finish: *recorded,
                usage,
                inexact: *inexact,
                numerics: *numerics,
                course,
            },
            Ended::Gone => Outcome::Cancelled { usage, course },
            Ended::Failed(error) => Outcome::Failed {
                reason: izar_common::key_text::redact(&error.to_string()).into_owned(),
                status: error.row().status,
                usage,
                course,
            },
        }
    }

    /// Whether Izar has failed a request that it did not find wrong.
    pub fn is_our_failure(&self) -> bool {
        match self {
            Ended::Failed(Error::CrashesWorkers | Error::ReplicasFull { .. }) => true,
            Ended::Failed(error) => error.row().status >= 500,
            Ended::Finished { .. } | Ended::Gone => false,
        }
    }

    /// The name in metrics and in `izar turns list`.
    pub fn name(&self) -> &'static str {
        match self {
            Ended::Finished { .. } => "finished",
            Ended::Gone => "cancelled",
            Ended::Failed(_) => "failed",
        }
    }
}

impl From<Error> for Ended {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}
