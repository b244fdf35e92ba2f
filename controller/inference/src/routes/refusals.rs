//! Decides whether a model's refusal lets a request fall back, and which error the client gets if no model takes it.
//! Pure.

use crate::error::{Error, ProviderFault};

/// Why a model has not taken a request that another may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteRefusalKind {
    /// The model is busy or down, which may be temporary.
    Busy,
    /// The prompt is too long for the model, or the model is gone.
    Unsuitable,
    /// The model lacks a feature.
    MissingFeature,
}

/// The errors with which the models of a route have refused one request.
#[derive(Default)]
pub struct RouteRefusals {
    tried: Vec<ModelRefusal>,
    /// Why a hosted model was not even tried.
    skip_reason: Option<Error>,
    /// The route has only one model, whose refusal is final.
    has_single_model: bool,
}

/// The refusal of one model.
struct ModelRefusal {
    kind: RouteRefusalKind,
    error: Error,
}

impl RouteRefusals {
    pub fn new(skip_reason: Option<Error>, has_single_model: bool) -> Self {
        Self {
            tried: Vec::new(),
            skip_reason,
            has_single_model,
        }
    }

    /// Classifies and keeps an error. Returns `None` for one that ends the request.
    pub fn record(&mut self, error: &Error, is_hosted: bool) -> Option<RouteRefusalKind> {
        let kind = match error {
            Error::NoReplica { .. }
            | Error::QueueFull { .. }
            | Error::ReplicasFull { .. }
            | Error::DeadlineUnreachable { .. } => RouteRefusalKind::Busy,
            Error::ContextLengthExceeded { .. }
            | Error::PromptTooLong { .. }
            | Error::InputTooLong { .. }
            | Error::UnknownModel { .. }
            | Error::UnknownStream => RouteRefusalKind::Unsuitable,
            // A fall-back may lack what the busy target has, such as vision. The request is not wrong then.
            Error::Unsupported { .. } if is_hosted || self.has_busy_model() => {
                RouteRefusalKind::MissingFeature
            }
            Error::Provider { fault, .. } => match fault {
                ProviderFault::Down
                | ProviderFault::FailedBeforeOutput
                | ProviderFault::RateLimited { .. } => RouteRefusalKind::Busy,
                ProviderFault::PromptTooLong { .. } => RouteRefusalKind::Unsuitable,
                ProviderFault::Rejected(_) => RouteRefusalKind::MissingFeature,
                ProviderFault::FailedMidStream | ProviderFault::Filtered => return None,
            },
            _ => return None,
        };
        self.tried.push(ModelRefusal {
            kind,
            error: error.clone(),
        });
        Some(kind)
    }

    pub fn has_busy_model(&self) -> bool {
        self.errors_of_kind(RouteRefusalKind::Busy).next().is_some()
    }

    /// The error for the client, unless no refusal was recorded.
    pub fn client_error(&self) -> Option<Error> {
        let last = self
            .skip_reason
            .as_ref()
            .or(self.tried.last().map(|refusal| &refusal.error))?;
        // A provider's failure says more than "no replica", and may have a wait.
        let provider_error = self
            .errors_of_kind(RouteRefusalKind::Busy)
            .rfind(|error| error.provider_fault().is_some());
        if let Some(busy) = provider_error.or(self.errors_of_kind(RouteRefusalKind::Busy).next()) {
            let is_outage = self
                .errors_of_kind(RouteRefusalKind::Busy)
                .any(|error| error.provider_fault() != Some(ProviderFault::FailedBeforeOutput));
            let mut client_error = busy.clone();
            match &mut client_error {
                Error::NoReplica { reason } | Error::QueueFull { reason, .. } if busy != last => {
                    *reason += &format!(", and no fall-back can take the request ({last})");
                }
                // A batch must wait for the model that is down.
                Error::Provider { fault, .. }
                    if *fault == ProviderFault::FailedBeforeOutput && is_outage =>
                {
                    *fault = ProviderFault::Down
                }
                _ => {}
            }
            return Some(client_error);
        }
        if let Some(unsuitable) = self
            .errors_of_kind(RouteRefusalKind::Unsuitable)
            .next_back()
        {
            return Some(unsuitable.clone());
        }
        let unsupported = matches!(last, Error::Unsupported { .. }).then_some(last);
        Some(
            match self
                .errors_of_kind(RouteRefusalKind::MissingFeature)
                .next_back()
                .or(unsupported)
            {
                Some(missing_feature) if !self.has_single_model => Error::Provider {
                    message: format!(
                        "no model of the route can take the request now ({missing_feature})"
                    ),
                    fault: ProviderFault::FailedBeforeOutput,
                },
                _ => last.clone(),
            },
        )
    }

    fn errors_of_kind(
        &self,
        wanted_kind: RouteRefusalKind,
    ) -> impl DoubleEndedIterator<Item = &Error> {
        self.tried
            .iter()
            .filter(move |refusal| refusal.kind == wanted_kind)
            .map(|refusal| &refusal.error)
    }
}
