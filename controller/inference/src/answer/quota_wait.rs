//! Refuses a new turn that the replicated state would reject, and lets it wait while other turns have reserved the
//! tokens that it needs.
//!
//! Waiting requests queue by account and class. Only the first of a queue looks at the quota, and it stays first until
//! its opening is decided, so that returned tokens cause one proposal and not hundreds. A request that fits passes the
//! queues, except that the class `batch` lets interactive ones go first. Each controller has its own queues.
//!
//! Some tokens never return: those of a lost turn, and the share of a site that cannot be reached. A request without
//! a limit then runs with what it can get, and `check_shortened` fails it if that was too little.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use izar_admin_types::TurnStage;
use izar_common::backoff::ExponentialBackoff;
use izar_common::chat::PriorityClass;
use izar_common::id::TurnId;
use izar_state::command::CommandRejection;
use izar_state::turns::quota::QuotaExceeded;
use izar_state::turns::shortage::TokenShortage;
use izar_state::turns::usage::QuotaAccountId;
use tokio::time::{Instant, sleep};

use super::client::ClientSink;
use super::outcome::PendingTurnOutcome;
use super::record::{MAX_QUOTA_GRANT_ATTEMPTS, build_opening, needs_quorum};
use super::wait::{end_user_hash, max_wait, while_connected};
use crate::InferenceService;
use crate::admit::AdmittedRequest;
use crate::error::Error;
use crate::permits::Permit;
use crate::running_turns::RunningTurnHandle;

/// The first and the longest pause between two looks at the quota. Each may cost the other site a proposal.
const INITIAL_QUOTA_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_QUOTA_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a shortage that no known turn explains must stay the same before it counts as final. The other site's
/// turns and tallies arrive late, and separately.
const PARTNER_LAG_ALLOWANCE: Duration = Duration::from_secs(5);

/// What a request keeps between its attempts to reserve tokens.
#[derive(Default)]
pub struct QuotaWait {
    /// Set when it first finds too few tokens.
    deadline: Option<Instant>,
    /// Set while it is the first in an account's queue.
    queue_head: Option<Box<QuotaQueueHead>>,
    /// Another turn has reserved the tokens between the check and the opening.
    was_outrun: AtomicBool,
}

struct QuotaQueueHead {
    account: QuotaAccountId,
    _permit: Permit<(QuotaAccountId, PriorityClass)>,
}

/// Why a turn cannot open now.
struct OpeningObstacle {
    rejection: CommandRejection,
    /// Set if the quota has the tokens, but this turn cannot reserve them.
    shortage: Option<TokenShortage>,
}

impl InferenceService {
    /// Refuses a request that could not begin even with the shortest answer.
    pub fn precheck_opening(&self, request: &mut AdmittedRequest) -> Result<(), Error> {
        find_obstacle(self, request, 0).map_or(Ok(()), |obstacle| {
            Err(self
                .quotas
                .rejection_error(&request.caller, obstacle.rejection))
        })
    }
}

impl QuotaWait {
    /// Notes why the replicated state has rejected the opening.
    pub(super) fn note_rejection(&self, rejection: &CommandRejection) {
        if let CommandRejection::Quota(
            QuotaExceeded::Reserved { .. }
            | QuotaExceeded::Tokens { .. }
            | QuotaExceeded::MonthlyTokens { .. }
            | QuotaExceeded::Share(_),
        ) = rejection
        {
            self.was_outrun.store(true, Relaxed);
        }
    }
}

/// Ends an attempt to open a turn. Returns whether the request must wait for its quota again; it has returned its
/// permits then.
pub(super) fn must_wait_again(request: &mut AdmittedRequest) -> bool {
    let was_outrun = std::mem::take(request.resources.quota_wait.was_outrun.get_mut());
    if !was_outrun || !request.is_new_turn() || deadline(request) <= Instant::now() {
        request.resources.quota_wait.queue_head = None;
        return false;
    }
    request.resources.queue_permit = None;
    request.resources.controller_permit = None;
    request.resources.key_permit = None;
    true
}

/// Waits until a new turn can reserve its tokens, and sets its limit.
pub(super) async fn wait_for_quota(
    inference: &InferenceService,
    request: &mut AdmittedRequest,
    running_turn: &RunningTurnHandle,
    client: &mut ClientSink,
) -> Result<(), PendingTurnOutcome> {
    if !request.is_new_turn() || !needs_quorum(request) {
        return Ok(());
    }
    if let Some(obstacle) = find_obstacle(inference, request, u64::MAX) {
        running_turn.set_stage(TurnStage::Queued);
        Box::pin(overcome(inference, request, client, obstacle)).await?;
        running_turn.set_stage(TurnStage::Opening);
    }
    if let Some(quota_limit) = &request.delivery.quota_limit
        && quota_limit.is_lowered()
    {
        let mut omissions = request.delivery.omissions.clone();
        quota_limit.add_omission(&mut omissions);
        running_turn.set_omissions(omissions.entries());
    }
    Ok(())
}

/// Fits the request to the unused tokens, or to `ceiling` if that is less, and checks whether its turn could open.
fn find_obstacle(
    inference: &InferenceService,
    request: &mut AdmittedRequest,
    ceiling: u64,
) -> Option<OpeningObstacle> {
    refit(inference, request, ceiling);
    let opening = build_opening(inference, request);
    let day = opening.admission_terms.day;
    let now = inference.raft.clock().now();
    let queue_ahead = interactive_queue_ahead(inference, request);
    inference.raft.state().read(|state| {
        let rejection = match state.check_opening(&opening, now) {
            // The end of the client's last request may still be on its way to this controller.
            Ok(()) | Err(CommandRejection::Quota(QuotaExceeded::Concurrent { .. })) => {
                CommandRejection::Quota(QuotaExceeded::Reserved {
                    account: queue_ahead?,
                })
            }
            Err(rejection) => rejection,
        };
        let shortage = match &rejection {
            CommandRejection::Quota(exceeded) => state.token_shortage(exceeded, day, now.ms()),
            _ => None,
        };
        Some(OpeningObstacle {
            rejection,
            shortage,
        })
    })
}

/// The account whose interactive requests wait for tokens, if the request must let them go first.
fn interactive_queue_ahead(
    inference: &InferenceService,
    request: &AdmittedRequest,
) -> Option<QuotaAccountId> {
    let caller = &request.caller;
    if request.ctx.urgency.class != PriorityClass::Batch || !caller.has_token_quota() {
        return None;
    }
    let accounts = QuotaAccountId::all(&caller.key.id, &caller.project.id, &caller.tenant);
    let mut queues = accounts
        .into_iter()
        .map(|account| (account, PriorityClass::Interactive));
    let (account, _) = queues.find(|queue| inference.quotas.queues.is_in_use(queue))?;
    Some(account)
}

/// Asks the other site and waits, until nothing is in the way or the request must be refused.
async fn overcome(
    inference: &InferenceService,
    request: &mut AdmittedRequest,
    client: &mut ClientSink,
    mut obstacle: OpeningObstacle,
) -> Result<(), PendingTurnOutcome> {
    let mut backoff = ExponentialBackoff::new(INITIAL_QUOTA_POLL_INTERVAL, MAX_QUOTA_POLL_INTERVAL);
    let mut grants = 0;
    let mut ceiling = u64::MAX;
    let mut last_missing = 0;
    let mut last_progress = Instant::now();
    loop {
        let OpeningObstacle {
            rejection,
            shortage,
        } = obstacle;
        let is_granted = match &rejection {
            CommandRejection::Quota(QuotaExceeded::Share(transfer))
                if grants < MAX_QUOTA_GRANT_ATTEMPTS =>
            {
                let granted = inference.partner_link.request_quota_transfer(transfer);
                while_connected(inference, request, client, granted).await?
            }
            _ => false,
        };
        grants = if is_granted { grants + 1 } else { 0 };
        let is_reserved = matches!(
            rejection,
            CommandRejection::Quota(QuotaExceeded::Reserved { .. })
        );
        let refusal = inference.quotas.rejection_error(&request.caller, rejection);

        match shortage {
            _ if is_granted => last_progress = Instant::now(),
            // The quota may have been used between the fitting and the check.
            None if refit(inference, request, ceiling) => {}
            None => return Err(refusal.into()),
            Some(shortage) => {
                if shortage.is_held_by_partner || shortage.missing != last_missing {
                    last_missing = shortage.missing;
                    last_progress = Instant::now();
                }
                let may_return = is_reserved
                    || shortage.is_held_here
                    || (inference.partner_link.can_reach_partner()
                        && last_progress.elapsed() < PARTNER_LAG_ALLOWANCE);
                if may_return {
                    // Two sites that each need the whole rest must not keep asking at the same moment.
                    let pause = backoff.next_jittered_delay(TurnId::random(0).seed() as u8);
                    wait_in_queue(inference, request, client, shortage.account, pause).await?;
                } else {
                    ceiling = request.reserved_tokens().saturating_sub(shortage.missing);
                    if !refit(inference, request, ceiling) {
                        return Err(refusal.into());
                    }
                }
            }
        }
        match find_obstacle(inference, request, ceiling) {
            Some(next) => obstacle = next,
            None => return Ok(()),
        }
    }
}

/// Fits the request to the unused tokens, or to `ceiling` if that is less. Returns whether it needs fewer now.
fn refit(inference: &InferenceService, request: &mut AdmittedRequest, ceiling: u64) -> bool {
    if request.delivery.quota_limit.is_none() {
        return false;
    }
    let before = request.reserved_tokens();
    let unused = inference.quotas.tokens_left(&request.caller);
    request.fit_to_quota(unused.unwrap_or(u64::MAX).min(ceiling));
    request.reserved_tokens() < before
}

/// Waits until the request is the first in an account's queue, or for `pause` if it already is.
async fn wait_in_queue(
    inference: &InferenceService,
    request: &mut AdmittedRequest,
    client: &mut ClientSink,
    account: QuotaAccountId,
    pause: Duration,
) -> Result<(), PendingTurnOutcome> {
    let refusal = |account, retry_after: Duration| Error::RateLimited {
        reason: QuotaExceeded::Reserved { account }.to_string(),
        retry_after_s: retry_after.as_secs().max(1) as u32,
    };
    let timeout = deadline(request).saturating_duration_since(Instant::now());
    if timeout.is_zero() {
        return Err(refusal(account, Duration::ZERO).into());
    }
    let queue_head = &mut request.resources.quota_wait.queue_head;
    queue_head.take_if(|head| head.account != account);
    if queue_head.is_some() {
        return while_connected(inference, request, client, sleep(pause.min(timeout))).await;
    }

    let queue = (account.clone(), request.ctx.urgency.class);
    let queues = &inference.quotas.queues;
    let first = queues.acquire_for_user(&queue, end_user_hash(request), 1, timeout);
    match while_connected(inference, request, client, first).await? {
        Ok(_permit) => {
            let head = QuotaQueueHead { account, _permit };
            request.resources.quota_wait.queue_head = Some(Box::new(head));
            Ok(())
        }
        Err(busy) => Err(refusal(account, busy.retry_after).into()),
    }
}

/// When the request stops waiting for tokens. Its wait begins with the first call.
fn deadline(request: &mut AdmittedRequest) -> Instant {
    let urgency = request.ctx.urgency;
    let deadline = &mut request.resources.quota_wait.deadline;
    *deadline.get_or_insert_with(|| {
        let of_class = Instant::now() + max_wait(urgency.class);
        urgency.deadline.map_or(of_class, |own| own.min(of_class))
    })
}
