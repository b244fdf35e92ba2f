//! Decides whether a model's refusal lets a request go on, and what the client hears if no model takes it. Pure.

use crate::error::{Error, Fault};

/// Why a model has not taken a request that another may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It may pass with time.
    Busy,
    /// The prompt is too long for the model, or the model is gone.
    Unfit,
    /// The model lacks a feature.
    Lacking,
}

/// What the models of a route have said to one request.
#[derive(Default)]
pub struct Refusals {
    tried: Vec<(Kind, Error)>,
    /// Why a hosted model was not even tried.
    skipped: Option<Error>,
    /// The route has only one model, whose refusal is final.
    is_sole: bool,
}

impl Refusals {
    pub fn new(skipped: Option<Error>, is_sole: bool) -> Self {
        Self {
            tried: Vec::new(),
            skipped,
            is_sole,
        }
    }

    /// Returns `None` for an error that ends the request.
    pub fn note(&mut self, error: &Error, is_hosted: bool) -> Option<Kind> {
        let kind = match error {
            Error::NoReplica { .. }
            | Error::QueueFull { .. }
            | Error::ReplicasFull { .. }
            | Error::DeadlineUnreachable { .. } => Kind::Busy,
            Error::ContextTooShort { .. }
            | Error::PromptTooLong { .. }
            | Error::InputTooLong { .. }
            | Error::UnknownModel { .. }
            | Error::UnknownStream => Kind::Unfit,
            // A fall-back may lack what the busy target has, such as vision. The request is not wrong then.
            Error::Unsupported { .. } if is_hosted || self.is_busy() => Kind::Lacking,
            Error::Provider { fault, .. } => match fault {
                Fault::Down | Fault::Failed | Fault::RateLimited { .. } => Kind::Busy,
                Fault::TooLong { .. } => Kind::Unfit,
                Fault::Lacks(_) => Kind::Lacking,
                Fault::Broken | Fault::Filtered => return None,
            },
            _ => return None,
        };
        self.tried.push((kind, error.clone()));
        Some(kind)
    }

    pub fn is_busy(&self) -> bool {
        self.of(Kind::Busy).next().is_some()
    }

    /// The error for the client, unless nothing was noted.
    pub fn verdict(&self) -> Option<Error> {
        let last = self
            .skipped
            .as_ref()
            .or(self.tried.last().map(|(_, error)| error))?;
        // A provider's failure says more than "no replica", and may have a wait.
        let of_provider = self.of(Kind::Busy).rfind(|error| error.fault().is_some());
        if let Some(busy) = of_provider.or(self.of(Kind::Busy).next()) {
            let is_outage = self
                .of(Kind::Busy)
                .any(|error| error.fault() != Some(Fault::Failed));
            let mut verdict = busy.clone();
            match &mut verdict {
                Error::NoReplica { reason } | Error::QueueFull { reason, .. } if busy != last => {
                    *reason += &format!(", and no fall-back can take the request ({last})");
                }
                // A batch must wait for the model that is down.
                Error::Provider { fault, .. } if *fault == Fault::Failed && is_outage => {
                    *fault = Fault::Down
                }
                _ => {}
            }
            return Some(verdict);
        }
        if let Some(unfit) = self.of(Kind::Unfit).next_back() {
            return Some(unfit.clone());
        }
        let foreseen = matches!(last, Error::Unsupported { .. }).then_some(last);
        Some(match self.of(Kind::Lacking).next_back().or(foreseen) {
            Some(lack) if !self.is_sole => Error::Provider {
                message: format!("no model of the route can take the request now ({lack})"),
                fault: Fault::Failed,
            },
            _ => last.clone(),
        })
    }

    fn of(&self, wanted: Kind) -> impl DoubleEndedIterator<Item = &Error> {
        self.tried
            .iter()
            .filter(move |(kind, _)| *kind == wanted)
            .map(|(_, error)| error)
    }
}
