//! The texts with which the audit trail records rejections. They are a stored format.
//!
//! Every controller writes and hashes its own copy of each record, so one changed letter breaks the signed trail during
//! an upgrade. Add a text for a new rejection; never change one. The messages that users see are those of
//! [`CommandRejection`], and may be reworded.

use super::{CommandRejection, CrossSiteRejection, QuotaExceeded};
use crate::base::names::QuotaAccountId;

/// The recorded text of a rejection.
pub fn of_rejection(rejection: &CommandRejection) -> String {
    match rejection {
        CommandRejection::UnknownKey(id) => format!("there is no key {id}"),
        CommandRejection::KeyExists(id) => format!("key {id} already exists"),
        CommandRejection::KeyRevoked(id) => format!("key {id} is revoked"),
        CommandRejection::UnknownProject(id) => format!("there is no project {id}"),
        CommandRejection::UnknownModel(id) => format!("there is no model revision {id}"),
        CommandRejection::UnknownDeployment(id) => format!("there is no deployment {id}"),
        CommandRejection::TurnExists(id) => format!("turn {id} is already recorded"),
        CommandRejection::UnknownTurn(id) => format!("there is no open turn {id}"),
        CommandRejection::UnknownTenant(id) => format!("there is no tenant {id}"),
        CommandRejection::OtherTenant { project, tenant } => {
            format!("project {project} belongs to tenant {tenant}")
        }
        CommandRejection::UnknownAlias(id) => format!("there is no alias {id}"),
        CommandRejection::IsDeployment(id) => format!("{id} is already the name of a deployment"),
        CommandRejection::IsAlias(id) => {
            format!("{id} is an alias; remove it first (izar models unalias {id})")
        }
        CommandRejection::HasAlias { alias, deployment } => {
            format!("alias {alias} points to {deployment}; point it elsewhere or remove it first")
        }
        CommandRejection::OutdatedPlan => {
            "the plan is based on one that has since been replaced".into()
        }
        CommandRejection::Full { what, limit } => {
            format!("the limit of {limit} {what} has been reached")
        }
        CommandRejection::Repeats(id) => format!("the same request was already sent, as turn {id}"),
        CommandRejection::OtherRequest(id) => {
            format!("another request already used this idempotency key, as turn {id}")
        }
        CommandRejection::NotHeld(id) => {
            format!("GPU {id} is neither cordoned nor quarantined; see: izar gpus")
        }
        CommandRejection::Quarantined(id) => {
            format!("GPU {id} is quarantined: only an operator can release it")
        }
        CommandRejection::BudgetSpent => {
            "the limit on concurrent agent repairs has been reached".into()
        }
        CommandRejection::HeldOtherwise(id) => {
            format!("the state of GPU {id} has changed since its repair was chosen")
        }
        CommandRejection::TooOften(id) => format!("GPU {id} has reached its daily repair limit"),
        CommandRejection::UnknownRepair(id) => format!("there is no open repair {id}"),
        CommandRejection::ChangedMeanwhile(id) => format!(
            "{id} was changed at the same time by another command; check it (izar models list) and try again"
        ),
        CommandRejection::Level { needed, level } => format!(
            "this needs feature level {needed}, and the cluster stays at {level} until every controller runs a version that supports it; see: izar status"
        ),
        CommandRejection::KeyActive(id) => {
            format!("key {id} is active: revoke it first (izar keys revoke {id})")
        }
        CommandRejection::ManyNames { limit, .. } => {
            format!("the tenant has reached its limit of {limit} recent idempotency keys")
        }
        CommandRejection::ModelInUse {
            revision,
            deployment,
        } => format!(
            "revision {revision} is used by {deployment}; deploy another revision there or undeploy it first"
        ),
        CommandRejection::Quota(inner) => of_quota(inner),
        CommandRejection::NotPair(id) => format!(
            "key {id} is a bearer key; to replace it, create another one and revoke this one"
        ),
        CommandRejection::TwoSecrets(id) => format!(
            "key {id} already has two secrets; retire the older one first (izar keys retire {id})"
        ),
        CommandRejection::LastSecret(id) => {
            format!("key {id} has only one secret; add another one first (izar keys rotate {id})")
        }
        CommandRejection::UsedNonce => "the nonce has already been used".into(),
        CommandRejection::OldNonce { .. } => "the request's timestamp is too old".into(),
        CommandRejection::UnknownContext(id) => format!("there is no context {id}"),
        CommandRejection::ContextBusy => "another turn of this context is running".into(),
        CommandRejection::ContextFull => {
            "the conversation is at its limit of 1,000 turns or 16 MiB; start a new one".into()
        }
        CommandRejection::StorageFull { mib } => {
            format!("the tenant's conversations and files are at their limit of {mib} MiB")
        }
        CommandRejection::ManyBackgrounds { limit } => format!(
            "the project is at its limit of {limit} background requests without an answer (failed and cancelled ones count until they are deleted)"
        ),
        CommandRejection::Sites(inner) => of_cross_site(inner),
        CommandRejection::UnknownSilence => "there is no such silence; see izar alerts list".into(),
        CommandRejection::UnknownFilter(id) => format!("project {id} has no word list"),
        CommandRejection::UnknownHold(id) => format!("there is no legal hold {id}"),
        CommandRejection::Held { project, hold } => format!(
            "project {project} has texts in the audit trail, which legal hold {hold} keeps; release it first"
        ),
        CommandRejection::UnknownItem(id) => format!("there is no item {id}"),
        CommandRejection::Finished => "it has already ended".into(),
        CommandRejection::MembersChanged => "the controllers have changed meanwhile".into(),
        CommandRejection::KeyExpired(id) => format!("key {id} or its project has expired"),
        CommandRejection::Route { route, reason } => format!("route {route}: {reason}"),
        CommandRejection::Outdated => "it has changed meanwhile".into(),
        CommandRejection::OutOfScope(id) => {
            format!("the scopes of key {id} or its project do not allow this")
        }
    }
}

fn of_quota(exceeded: &QuotaExceeded) -> String {
    match exceeded {
        QuotaExceeded::Calls { account, limit } => {
            format!(
                "{} has used its {limit} calls for today",
                account_name(account)
            )
        }
        QuotaExceeded::Tokens {
            account,
            left,
            needed,
        } => format!(
            "{} has {left} tokens left today, and the prompt and max_tokens need {needed}",
            account_name(account)
        ),
        QuotaExceeded::Reserved { account } => format!(
            "running requests have reserved the tokens that {} has left today",
            account_name(account)
        ),
        QuotaExceeded::Rate { account, limit } => format!(
            "{} is at its limit of {limit} requests per second",
            account_name(account)
        ),
        QuotaExceeded::Concurrent { account, limit } => format!(
            "{} is at its limit of {limit} concurrent requests",
            account_name(account)
        ),
        QuotaExceeded::Share(transfer_request) => format!(
            "{} has used this site's share of {} quota, and the other site has handed over no more; try the other site",
            account_name(&transfer_request.received.grant.account),
            if transfer_request.received.grant.unit.is_monthly() {
                "this month's"
            } else {
                "today's"
            }
        ),
        QuotaExceeded::MonthlyTokens {
            account,
            left,
            needed,
        } => format!(
            "{} has {left} tokens left this month, and the prompt and max_tokens need {needed}",
            account_name(account)
        ),
    }
}

fn of_cross_site(rejection: &CrossSiteRejection) -> String {
    match rejection {
        CrossSiteRejection::NoPartner => "this site has no partner; see docs/sites.md".into(),
        CrossSiteRejection::OtherPartner(id) => format!("this site's partner is {id}"),
        CrossSiteRejection::OtherLife => "the message belongs to another life of one of the sites".into(),
        CrossSiteRejection::Outdated => "one site runs on outdated data, such as an old disk snapshot; stop it and rebuild it with izar recover or izar restore".into(),
        CrossSiteRejection::MissingTurns(contexts) => format!("earlier turns of {} conversations have not arrived", contexts.len()),
        CrossSiteRejection::Unreadable => "the audit records are damaged, or come from a newer version; upgrade the older site".into(),
        CrossSiteRejection::NoRights => "this site has too little of the quota left".into(),
        CrossSiteRejection::CatchingUp => "this site was restored or has just joined, and is waiting for the other site's data; use the other site".into(),
        CrossSiteRejection::Unacknowledged => "strict replication is required, and the other site is not acknowledging records".into(),
        CrossSiteRejection::CannotLeave => "this site cannot leave now, because one of the sites is leaving, returning or absent".into(),
        CrossSiteRejection::Retired(id) => format!("site {id} is retired and cannot return; destroy its disks. A new site needs another name"),
    }
}

fn account_name(account: &QuotaAccountId) -> String {
    match account {
        QuotaAccountId::Key(_) => "this key".into(),
        QuotaAccountId::Project(id, _) => format!("project {id}"),
        QuotaAccountId::Tenant(id) => format!("tenant {id}"),
    }
}

#[cfg(test)]
mod tests {
    use izar_common::id::{ContextId, Hash, ItemId, TurnId};

    use super::*;
    use crate::base::names::{
        CalendarDay, CrossSiteQuotaTransfer, QuotaTransferId, QuotaTransferRequest, QuotaUnit,
        SenderReceiverSiteLives, SiteLife,
    };

    #[test]
    fn recorded_refusals_keep_their_released_words() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../tests/golden/audit/refusals.txt"
        );
        let golden = std::fs::read_to_string(path).unwrap();
        let texts: Vec<_> = samples().iter().map(of_rejection).collect();
        assert_eq!(texts, golden.lines().collect::<Vec<_>>());
    }

    /// One of each refusal. New ones go to the end, here and in the golden file.
    fn samples() -> Vec<CommandRejection> {
        vec![
            CommandRejection::UnknownKey(id("x")),
            CommandRejection::KeyExists(id("x")),
            CommandRejection::KeyRevoked(id("x")),
            CommandRejection::UnknownProject(id("x")),
            CommandRejection::UnknownModel(Hash([1; 32])),
            CommandRejection::UnknownDeployment(id("x")),
            CommandRejection::TurnExists(TurnId(7)),
            CommandRejection::UnknownTurn(TurnId(7)),
            CommandRejection::UnknownTenant(id("x")),
            CommandRejection::OtherTenant {
                project: id("project"),
                tenant: id("tenant"),
            },
            CommandRejection::UnknownAlias(id("x")),
            CommandRejection::IsDeployment(id("x")),
            CommandRejection::IsAlias(id("x")),
            CommandRejection::HasAlias {
                alias: id("alias"),
                deployment: id("deployment"),
            },
            CommandRejection::OutdatedPlan,
            CommandRejection::Full {
                what: id("what"),
                limit: 2,
            },
            CommandRejection::Repeats(TurnId(7)),
            CommandRejection::OtherRequest(TurnId(7)),
            CommandRejection::NotHeld(id("x")),
            CommandRejection::Quarantined(id("x")),
            CommandRejection::BudgetSpent,
            CommandRejection::HeldOtherwise(id("x")),
            CommandRejection::TooOften(id("x")),
            CommandRejection::UnknownRepair(2),
            CommandRejection::ChangedMeanwhile(id("x")),
            CommandRejection::Level {
                needed: 2,
                level: 3,
            },
            CommandRejection::KeyActive(id("x")),
            CommandRejection::ManyNames {
                limit: 2,
                retry_ms: 3,
            },
            CommandRejection::ModelInUse {
                revision: Hash([1; 32]),
                deployment: id("deployment"),
            },
            CommandRejection::NotPair(id("x")),
            CommandRejection::TwoSecrets(id("x")),
            CommandRejection::LastSecret(id("x")),
            CommandRejection::UsedNonce,
            CommandRejection::OldNonce { now_ms: 2 },
            CommandRejection::UnknownContext(ContextId(TurnId(7))),
            CommandRejection::ContextBusy,
            CommandRejection::ContextFull,
            CommandRejection::StorageFull { mib: 2 },
            CommandRejection::ManyBackgrounds { limit: 2 },
            CommandRejection::UnknownSilence,
            CommandRejection::UnknownFilter(id("x")),
            CommandRejection::UnknownHold(id("x")),
            CommandRejection::Held {
                project: id("project"),
                hold: id("hold"),
            },
            CommandRejection::UnknownItem(ItemId(TurnId(7))),
            CommandRejection::Finished,
            QuotaExceeded::Calls {
                account: account(),
                limit: 2,
            }
            .into(),
            QuotaExceeded::Tokens {
                account: account(),
                left: 2,
                needed: 3,
            }
            .into(),
            QuotaExceeded::Reserved { account: account() }.into(),
            QuotaExceeded::Rate {
                account: account(),
                limit: 2,
            }
            .into(),
            QuotaExceeded::Concurrent {
                account: account(),
                limit: 2,
            }
            .into(),
            QuotaExceeded::Share(need()).into(),
            CrossSiteRejection::NoPartner.into(),
            CrossSiteRejection::OtherPartner(id("x")).into(),
            CrossSiteRejection::OtherLife.into(),
            CrossSiteRejection::Outdated.into(),
            CrossSiteRejection::MissingTurns(Vec::new()).into(),
            CrossSiteRejection::Unreadable.into(),
            CrossSiteRejection::NoRights.into(),
            CrossSiteRejection::CatchingUp.into(),
            CrossSiteRejection::Unacknowledged.into(),
            CommandRejection::MembersChanged,
            CommandRejection::KeyExpired(id("x")),
            CommandRejection::OutOfScope(id("x")),
            CommandRejection::Route {
                route: id("x"),
                reason: "it has no target".into(),
            },
            CommandRejection::Outdated,
            QuotaExceeded::MonthlyTokens {
                account: QuotaAccountId::Tenant(id("ward")),
                left: 2,
                needed: 3,
            }
            .into(),
        ]
    }

    fn id<T: std::str::FromStr<Err: std::fmt::Debug>>(name: &str) -> T {
        name.parse().unwrap()
    }

    fn account() -> QuotaAccountId {
        QuotaAccountId::Project(id("care"), id("ward"))
    }

    fn need() -> Box<QuotaTransferRequest> {
        let grant = QuotaTransferId {
            day: CalendarDay(1),
            account: QuotaAccountId::Key(id("k")),
            unit: QuotaUnit::Calls,
            lives: SenderReceiverSiteLives {
                from: SiteLife(1),
                to: SiteLife(2),
            },
        };
        let received = CrossSiteQuotaTransfer {
            grant,
            amount: 1,
            day_began_ms: 1,
        };
        Box::new(QuotaTransferRequest {
            received,
            missing: 1,
        })
    }
}
