//! Whether each site could carry on alone, and `/v1/sites/acceptance`.
//!
//! A site is always judged by the other one, which has each of its controllers examine itself (`exam`) and combines
//! their findings (`findings`). So every controller of both sites shows the same answer. Only if the other site cannot
//! judge does a controller examine itself, and that never earns a yes. `warm_up` keeps clients away from a rebuilt site.

mod exam;
mod findings;
mod warm_up;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use izar_admin_types::ControllerStatus;
use izar_admin_types::survival::{LackAcceptance, SurvivalAnswer, SurvivalVerdict};
use izar_cluster::sites::protocol::PartnerStatusQuery;
use izar_common::id::SiteId;
use izar_common::seal::WrappedKey;
use izar_state::command::Command;
use izar_state::sites::PartnerSiteCommand;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::error::Error;
use super::proposals::{UnreadJsonBody, read_json};
use super::{ControlApi, ControlApiState};
use exam::{ExamRequest, Freshness};
use findings::SiteFindings;

/// The time between two checks for the alert and the console.
const SURVIVAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The same while clients wait for this site.
const WARM_UP_SURVIVAL_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a controller may take to examine itself. A KMS that hangs takes up to 14 s of it.
const EXAM_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the other site may take to judge this one.
const JUDGEMENT_TIMEOUT: Duration = Duration::from_secs(20);

const NO_ANSWER_MESSAGE: &str = "the other site does not answer";

/// What a controller remembers between checks.
#[derive(Default)]
pub(super) struct SurvivalMemory(Mutex<RememberedChecks>);

#[derive(Default)]
struct RememberedChecks {
    latest: Option<SurvivalCheck>,
    /// The other site's latest sample for each label, so that a wrong key stays known after that site is gone.
    partner_samples: BTreeMap<String, WrappedKey>,
}

#[derive(Clone)]
struct SurvivalCheck {
    began: Instant,
    own: SiteFindings,
    partner: SiteFindings,
}

/// What one site asks the other. It travels as JSON, and may only gain optional fields.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum SurvivalQuestion {
    /// Answered with the findings of one controller.
    Examine(ExamRequest),
    /// Answered with the findings about the site that asks.
    JudgeMe(Freshness),
}

/// Accepts a lack, or takes that back.
pub(super) async fn set_acceptance(
    State(control): ControlApiState,
    body: UnreadJsonBody<LackAcceptance>,
) -> Result<Json<LackAcceptance>, Error> {
    control.partner_site()?;
    let LackAcceptance { lack, accepted } = read_json(body).await?;
    control.linearizable_config().await?;
    let state = control.deps.raft.state();
    if !state.read(|state| state.has_decided_on_lack(&lack)) {
        let verdicts = control.check_survival().await;
        let mut current = verdicts.iter().flat_map(|verdict| &verdict.lacks);
        if !current.any(|current| current.name == lack) {
            return Err(Error::NotFound(format!(
                "no site has the lack `{lack:.200}`; use its whole name, as izar sites shows it"
            )));
        }
    }
    let command = PartnerSiteCommand::AcceptLack {
        lack: lack.clone(),
        accepted,
    };
    control.propose(Command::Sites(command)).await?;
    if control.deps.partner_link.can_reach_partner() {
        // The operator's next command may be at the other site.
        control.deps.partner_link.confirm_decisions().await;
    }
    Ok(Json(LackAcceptance { lack, accepted }))
}

impl ControlApi {
    /// Keeps the verdicts current, and holds a rebuilt site back. Cancellation-safe.
    pub async fn watch_survival(self: Arc<Self>) {
        let checks = async {
            loop {
                let began = Instant::now();
                self.run_check(Freshness::Routine).await;
                sleep(WARM_UP_SURVIVAL_CHECK_INTERVAL).await;
                while began.elapsed() < SURVIVAL_CHECK_INTERVAL && !self.is_held_back() {
                    sleep(WARM_UP_SURVIVAL_CHECK_INTERVAL).await;
                }
            }
        };
        let labels = self.deps.keyring.follow_stored_labels(&self.deps.raft);
        tokio::join!(checks, labels, self.follow_warm_up());
    }

    /// The causes of the alarm. Nobody relies on a site that is away or lost, or on a pair that has yet to meet.
    pub fn survival_alarm(&self) -> Vec<String> {
        let state = self.deps.raft.state();
        if state
            .read(|state| state.site_admission().reason().is_some() || state.is_partner_expected())
        {
            return Vec::new();
        }
        let lost = state.read(|state| {
            let partner = state.partner().filter(|_| state.is_partner_lost());
            partner.map(|partner| partner.site.clone())
        });
        let verdicts = self.latest_survival_verdicts().into_iter();
        verdicts
            .filter(|verdict| verdict.answer == SurvivalAnswer::No)
            .filter(|verdict| Some(&verdict.site) != lost.as_ref())
            .map(|verdict| verdict.summary())
            .collect()
    }

    /// Checks now whether the other site could carry on alone, and refuses with the cause unless it could, or all that
    /// it lacks is accepted.
    pub(super) async fn check_partner_could_carry_on(&self) -> Result<(), Error> {
        let site = self.partner_site()?;
        let verdict = self.to_verdict(site, self.judge_partner(Freshness::Now).await);
        verdict.objection().map(Error::Conflict).map_or(Ok(()), Err)
    }

    /// Checks both sites now. This site comes first; there are no verdicts without a partner.
    pub(super) async fn check_survival(&self) -> Vec<SurvivalVerdict> {
        self.to_verdicts(self.run_check(Freshness::Now).await)
    }

    /// Like [`ControlApi::check_survival`], from the latest check.
    pub(super) fn latest_survival_verdicts(&self) -> Vec<SurvivalVerdict> {
        let mut latest = self.remembered().latest.clone();
        if let Some(check) = &mut latest
            && !self.deps.partner_link.can_reach_partner()
        {
            check.own.note_unchecked(NO_ANSWER_MESSAGE);
            check.partner = SiteFindings::unexamined(NO_ANSWER_MESSAGE);
        }
        self.to_verdicts(latest)
    }

    /// Has the link pass the other site's questions here.
    pub(super) fn answer_survival_questions(self: &Arc<Self>) {
        let control = Arc::downgrade(self);
        let link = &self.deps.partner_link;
        link.set_survival_handler(Box::new(move |question| {
            let control = control.upgrade();
            Box::pin(async move { control?.answer_survival_question(&question).await })
        }));
    }

    async fn answer_survival_question(&self, question: &str) -> Option<String> {
        let findings = match serde_json::from_str(question).ok()? {
            SurvivalQuestion::Examine(request) => self.examine(request).await,
            SurvivalQuestion::JudgeMe(freshness) => self.judge_partner(freshness).await,
        };
        serde_json::to_string(&findings).ok()
    }

    async fn run_check(&self, freshness: Freshness) -> Option<SurvivalCheck> {
        self.judged_sites()?;
        let began = Instant::now();
        let (own, partner) = tokio::join!(
            self.judge_own_site(freshness),
            self.judge_partner(freshness)
        );
        let check = SurvivalCheck {
            began,
            own,
            partner,
        };
        let latest = &mut self.remembered().latest;
        if latest.as_ref().is_none_or(|latest| latest.began <= began) {
            *latest = Some(check.clone());
        }
        Some(check)
    }

    async fn judge_partner(&self, freshness: Freshness) -> SiteFindings {
        let link = &self.deps.partner_link;
        if !link.can_reach_partner() {
            return SiteFindings::unexamined(NO_ANSWER_MESSAGE);
        }
        let has_decisions = link.confirm_decisions().await;
        let question = SurvivalQuestion::Examine(self.exam_request(freshness).await);
        let answers = link.ask_all::<SiteFindings>(&question, EXAM_TIMEOUT).await;
        let is_complete = answers.iter().all(Option::is_some);
        let answers = answers.into_iter().flatten();
        let mut findings = answers
            .reduce(SiteFindings::merge)
            .unwrap_or_else(|| SiteFindings::unexamined(self.why_unanswered()));
        for label in findings.failing_kms_keys() {
            self.deps.keyring.renew_sample(label);
        }
        if !is_complete {
            findings.note_unchecked(self.why_unanswered());
        } else if !has_decisions {
            findings.note_unchecked("it has not received the latest changes");
        }
        findings
    }

    async fn judge_own_site(&self, freshness: Freshness) -> SiteFindings {
        let link = &self.deps.partner_link;
        let question = SurvivalQuestion::JudgeMe(freshness);
        let judged = link.ask_one::<SiteFindings>(&question, JUDGEMENT_TIMEOUT);
        if let Some(findings) = judged.await.filter(|findings| findings.is_examined) {
            return findings;
        }
        let statuses = self.partner_statuses().await;
        let request = ExamRequest::without_partner(freshness, statuses.first());
        let mut findings = self.examine(request).await;
        if findings.is_examined {
            findings.unchecked = Some(self.why_unanswered().to_owned());
        }
        findings
    }

    fn why_unanswered(&self) -> &'static str {
        if self.deps.partner_link.can_reach_partner() {
            "a controller did not answer in time"
        } else {
            NO_ANSWER_MESSAGE
        }
    }

    /// The statuses of the other site's controllers that have a quorum.
    async fn partner_statuses(&self) -> Vec<ControllerStatus> {
        let link = &self.deps.partner_link;
        let statuses = link.query_all::<ControllerStatus>(PartnerStatusQuery::Status);
        let statuses = statuses.await.into_iter().map(|(_, status)| status);
        statuses.filter(|status| status.leader.is_some()).collect()
    }

    /// This site and the other one, if there is one.
    fn judged_sites(&self) -> Option<[SiteId; 2]> {
        let state = self.deps.raft.state();
        state.read(|state| Some([state.site().clone(), state.partner()?.site.clone()]))
    }

    fn to_verdicts(&self, check: Option<SurvivalCheck>) -> Vec<SurvivalVerdict> {
        let (Some(check), Some([own, partner])) = (check, self.judged_sites()) else {
            return Vec::new();
        };
        vec![
            self.to_verdict(own, check.own),
            self.to_verdict(partner, check.partner),
        ]
    }

    fn to_verdict(&self, site: SiteId, findings: SiteFindings) -> SurvivalVerdict {
        let state = self.deps.raft.state();
        state.read(|state| findings.into_verdict(site, |lack| state.is_lack_accepted(lack)))
    }

    fn remembered(&self) -> MutexGuard<'_, RememberedChecks> {
        let remembered = self.survival.0.lock();
        remembered.expect("no panic while the checks are held")
    }
}
