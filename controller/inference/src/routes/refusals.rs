//! Decides whether a model's refusal lets a request fall back, and which error the client gets if no model takes it.
//! Pure.

use crate::error::{Error, ProviderFailureClass};

/// Why a model has not taken a request that another may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelFallbackReason {
    /// The model is busy or down, which may be temporary.
    Busy,
    /// The prompt is too long for the model, or the model is gone.
    Unsuitable,
    /// The model lacks a feature.
    MissingFeature,
}

/// The errors with which the models of a route have refused one request.
#[derive(Default)]
pub struct ModelRouteRefusals {
    tried: Vec<RouteTargetRefusal>,
    /// Why a hosted model was not even tried.
    skip_reason: Option<Error>,
    /// The route has only one model, whose refusal is final.
    has_single_model: bool,
}

/// The refusal of one model.
struct RouteTargetRefusal {
    kind: ModelFallbackReason,
    error: Error,
}

impl ModelRouteRefusals {
    pub fn new(skip_reason: Option<Error>, has_single_model: bool) -> Self {
        Self {
            tried: Vec::new(),
            skip_reason,
            has_single_model,
        }
    }

    /// Classifies and keeps an error. Returns `None` for one that ends the request.
    pub fn record(&mut self, error: &Error, is_hosted: bool) -> Option<ModelFallbackReason> {
        let kind = match error {
            Error::NoReplica { .. }
            | Error::QueueFull { .. }
            | Error::ReplicasFull { .. }
            | Error::DeadlineUnreachable { .. } => ModelFallbackReason::Busy,
            Error::ContextLengthExceeded { .. }
            | Error::PromptTooLong { .. }
            | Error::InputTooLong { .. }
            | Error::UnknownModel { .. }
            | Error::UnknownStream => ModelFallbackReason::Unsuitable,
            // A fall-back may lack what the busy target has, such as vision. The request is not wrong then.
            Error::Unsupported { .. } if is_hosted || self.has_busy_model() => {
                ModelFallbackReason::MissingFeature
            }
            Error::Provider { fault, .. } => match fault {
                ProviderFailureClass::Down
                | ProviderFailureClass::FailedBeforeOutput
                | ProviderFailureClass::RateLimited { .. } => ModelFallbackReason::Busy,
                ProviderFailureClass::PromptTooLong { .. } => ModelFallbackReason::Unsuitable,
                ProviderFailureClass::Rejected(_) => ModelFallbackReason::MissingFeature,
                ProviderFailureClass::FailedMidStream
                | ProviderFailureClass::InvalidAnswer
                | ProviderFailureClass::CutPrompt
                | ProviderFailureClass::Filtered => return None,
            },
            _ => return None,
        };
        self.tried.push(RouteTargetRefusal {
            kind,
            error: error.clone(),
        });
        Some(kind)
    }

    pub fn has_busy_model(&self) -> bool {
        self.errors_of_kind(ModelFallbackReason::Busy)
            .next()
            .is_some()
    }

    /// The error for the client, unless no refusal was recorded.
    pub fn client_error(&self) -> Option<Error> {
        let last = self
            .skip_reason
            .as_ref()
            .or(self.tried.last().map(|refusal| &refusal.error))?;
        // A provider's failure says more than "no replica", and may have a wait.
        let provider_error = self
            .errors_of_kind(ModelFallbackReason::Busy)
            .rfind(|error| error.provider_fault().is_some());
        if let Some(busy) = provider_error.or(self.errors_of_kind(ModelFallbackReason::Busy).next())
        {
            let is_outage = self.errors_of_kind(ModelFallbackReason::Busy).any(|error| {
                error.provider_fault() != Some(ProviderFailureClass::FailedBeforeOutput)
            });
            let mut client_error = busy.clone();
            match &mut client_error {
                Error::NoReplica { reason } | Error::QueueFull { reason, .. } if busy != last => {
                    *reason += &format!(", and no fall-back can take the request ({last})");
                }
                // A batch must wait for the model that is down.
                Error::Provider { fault, .. }
                    if *fault == ProviderFailureClass::FailedBeforeOutput && is_outage =>
                {
                    *fault = ProviderFailureClass::Down
                }
                _ => {}
            }
            return Some(client_error);
        }
        if let Some(unsuitable) = self
            .errors_of_kind(ModelFallbackReason::Unsuitable)
            .next_back()
        {
            return Some(unsuitable.clone());
        }
        let unsupported = matches!(last, Error::Unsupported { .. }).then_some(last);
        Some(
            match self
                .errors_of_kind(ModelFallbackReason::MissingFeature)
                .next_back()
                .or(unsupported)
            {
                Some(missing_feature) if !self.has_single_model => Error::Provider {
                    message: format!(
                        "no model of the route can take the request now ({missing_feature})"
                    ),
                    fault: ProviderFailureClass::FailedBeforeOutput,
                },
                _ => last.clone(),
            },
        )
    }

    fn errors_of_kind(
        &self,
        wanted_kind: ModelFallbackReason,
    ) -> impl DoubleEndedIterator<Item = &Error> {
        self.tried
            .iter()
            .filter(move |refusal| refusal.kind == wanted_kind)
            .map(|refusal| &refusal.error)
    }
}
