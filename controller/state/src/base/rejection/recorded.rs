//! The words in which the audit trail records a refusal. They are a stored format.
//!
//! Every controller writes and hashes its own copy of each record, so one changed letter breaks the
//! signed trail during an upgrade. Add a text for a new refusal; never change one. The messages that
//! users see are those of [`Rejection`], and may be reworded.

use super::{Exceeded, Refusal, Rejection};
use crate::base::names::Account;

/// The recorded text of a refusal.
pub fn text(rejection: &Rejection) -> String {
    match rejection {
        Rejection::UnknownKey(id) => format!("there is no key {id}"),
        Rejection::KeyExists(id) => format!("key {id} already exists"),
        Rejection::KeyRevoked(id) => format!("key {id} is revoked"),
        Rejection::UnknownProject(id) => format!("there is no project {id}"),
        Rejection::UnknownModel(id) => format!("there is no model revision {id}"),
        Rejection::UnknownDeployment(id) => format!("there is no deployment {id}"),
        Rejection::TurnExists(id) => format!("turn {id} is already recorded"),
        Rejection::UnknownTurn(id) => format!("there is no open turn {id}"),
        Rejection::UnknownTenant(id) => format!("there is no tenant {id}"),
        Rejection::OtherTenant { project, tenant } => {
            format!("project {project} belongs to tenant {tenant}")
        }
        Rejection::UnknownAlias(id) => format!("there is no alias {id}"),
        Rejection::IsDeployment(id) => format!("{id} is already the name of a deployment"),
        Rejection::IsAlias(id) => {
            format!("{id} is an alias; remove it first (izar models unalias {id})")
        }
        Rejection::HasAlias { alias, deployment } => {
            format!("alias {alias} points to {deployment}; point it elsewhere or remove it first")
        }
        Rejection::OutdatedPlan => "the plan is based on one that has since been replaced".into(),
        Rejection::Full { what, limit } => format!("the limit of {limit} {what} has been reached"),
        Rejection::Repeats(id) => format!("the same request was already sent, as turn {id}"),
        Rejection::OtherRequest(id) => {
            format!("another request already used this idempotency key, as turn {id}")
        }
        Rejection::NotHeld(id) => {
            format!("GPU {id} is neither cordoned nor quarantined; see: izar gpus")
        }
        Rejection::Quarantined(id) => {
            format!("GPU {id} is quarantined: only an operator can release it")
        }
        Rejection::BudgetSpent => "the limit on concurrent agent repairs has been reached".into(),
        Rejection::HeldOtherwise(id) => {
            format!("the state of GPU {id} has changed since its repair was chosen")
        }
        Rejection::TooOften(id) => format!("GPU {id} has reached its daily repair limit"),
        Rejection::UnknownRepair(id) => format!("there is no open repair {id}"),
        Rejection::ChangedMeanwhile(id) => format!(
            "{id} was changed at the same time by another command; check it (izar models list) and try again"
        ),
        Rejection::Level { needed, level } => format!(
            "this needs feature level {needed}, and the cluster stays at {level} until every controller runs a version that supports it; see: izar status"
        ),
        Rejection::KeyActive(id) => {
            format!("key {id} is active: revoke it first (izar keys revoke {id})")
        }
        Rejection::ManyNames { limit, .. } => {
            format!("the tenant has reached its limit of {limit} recent idempotency keys")
        }
        Rejection::ModelInUse {
            revision,
            deployment,
        } => format!(
            "revision {revision} is used by {deployment}; deploy another revision there or undeploy it first"
        ),
        Rejection::Quota(inner) => quota(inner),
        Rejection::NotPair(id) => format!(
            "key {id} is a bearer key; to replace it, create another one and revoke this one"
        ),
        Rejection::TwoSecrets(id) => format!(
            "key {id} already has two secrets; retire the older one first (izar keys retire {id})"
        ),
        Rejection::LastSecret(id) => {
            format!("key {id} has only one secret; add another one first (izar keys rotate {id})")
        }
        Rejection::UsedNonce => "the nonce has already been used".into(),
        Rejection::OldNonce { .. } => "the request's timestamp is too old".into(),
        Rejection::UnknownContext(id) => format!("there is no context {id}"),
        Rejection::ContextBusy => "another turn of this context is running".into(),
        Rejection::ContextFull => {
            "the conversation is at its limit of 1,000 turns or 16 MiB; start a new one".into()
        }
        Rejection::StorageFull { mib } => {
            format!("the tenant's conversations and files are at their limit of {mib} MiB")
        }
        Rejection::ManyBackgrounds { limit } => format!(
            "the project is at its limit of {limit} background requests without an answer (failed and cancelled ones count until they are deleted)"
        ),
        Rejection::Sites(inner) => sites(inner),
        Rejection::UnknownSilence => "there is no such silence; see izar alerts list".into(),
        Rejection::UnknownFilter(id) => format!("project {id} has no word list"),
        Rejection::UnknownHold(id) => format!("there is no legal hold {id}"),
        Rejection::Held { project, hold } => format!(
            "project {project} has texts in the audit trail, which legal hold {hold} keeps; release it first"
        ),
        Rejection::UnknownItem(id) => format!("there is no item {id}"),
        Rejection::Finished => "it has already ended".into(),
        Rejection::MembersChanged => "the controllers have changed meanwhile".into(),
        Rejection::KeyExpired(id) => format!("key {id} or its project has expired"),
        Rejection::Route { route, reason } => format!("route {route}: {reason}"),
        Rejection::Outdated => "it has changed meanwhile".into(),
        Rejection::OutOfScope(id) => {
            format!("the scopes of key {id} or its project do not allow this")
        }
    }
}

fn quota(exceeded: &Exceeded) -> String {
    match exceeded {
        Exceeded::Calls { account, limit } => {
            format!("{} has used its {limit} calls for today", name(account))
        }
        Exceeded::Tokens {
            account,
            left,
            needed,
        } => format!(
            "{} has {left} tokens left today, and the prompt and max_tokens need {needed}",
            name(account)
        ),
        Exceeded::Reserved { account } => format!(
            "running requests have reserved the tokens that {} has left today",
            name(account)
        ),
        Exceeded::Rate { account, limit } => format!(
            "{} is at its limit of {limit} requests per second",
            name(account)
        ),
        Exceeded::Concurrent { account, limit } => format!(
            "{} is at its limit of {limit} concurrent requests",
            name(account)
        ),
        Exceeded::Share(need) => format!(
            "{} has used this site's share of today's quota, and the other site has handed over no more; try the other site",
            name(&need.received.grant.account)
        ),
    }
}

fn sites(refusal: &Refusal) -> String {
    match refusal {
        Refusal::NoPartner => "this site has no partner; see docs/sites.md".into(),
        Refusal::OtherPartner(id) => format!("this site's partner is {id}"),
        Refusal::OtherLife => "the message belongs to another life of one of the sites".into(),
        Refusal::Outdated => "one site runs on outdated data, such as an old disk snapshot; stop it and rebuild it with izar recover or izar restore".into(),
        Refusal::MissingTurns(contexts) => format!("earlier turns of {} conversations have not arrived", contexts.len()),
        Refusal::Unreadable => "the audit records are damaged, or come from a newer version; upgrade the older site".into(),
        Refusal::NoRights => "this site has too little of the quota left".into(),
        Refusal::CatchingUp => "this site was restored or has just joined, and is waiting for the other site's data; use the other site".into(),
        Refusal::Unacknowledged => "strict replication is required, and the other site is not acknowledging records".into(),
    }
}

fn name(account: &Account) -> String {
    match account {
        Account::Key(_) => "this key".into(),
        Account::Project(id, _) => format!("project {id}"),
    }
}

#[cfg(test)]
mod tests {
    use izar_common::id::{ContextId, Hash, ItemId, TurnId};

    use super::*;
    use crate::base::names::{Day, Grant, Life, Lives, Need, Rights, Unit};

    #[test]
    fn recorded_refusals_keep_their_released_words() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../tests/golden/audit/refusals.txt"
        );
        let golden = std::fs::read_to_string(path).unwrap();
        let texts: Vec<_> = samples().iter().map(text).collect();
        assert_eq!(texts, golden.lines().collect::<Vec<_>>());
    }

    /// One of each refusal. New ones go to the end, here and in the golden file.
    fn samples() -> Vec<Rejection> {
        vec![
            Rejection::UnknownKey(id("x")),
            Rejection::KeyExists(id("x")),
            Rejection::KeyRevoked(id("x")),
            Rejection::UnknownProject(id("x")),
            Rejection::UnknownModel(Hash([1; 32])),
            Rejection::UnknownDeployment(id("x")),
            Rejection::TurnExists(TurnId(7)),
            Rejection::UnknownTurn(TurnId(7)),
            Rejection::UnknownTenant(id("x")),
            Rejection::OtherTenant {
                project: id("project"),
                tenant: id("tenant"),
            },
            Rejection::UnknownAlias(id("x")),
            Rejection::IsDeployment(id("x")),
            Rejection::IsAlias(id("x")),
            Rejection::HasAlias {
                alias: id("alias"),
                deployment: id("deployment"),
            },
            Rejection::OutdatedPlan,
            Rejection::Full {
                what: id("what"),
                limit: 2,
            },
            Rejection::Repeats(TurnId(7)),
            Rejection::OtherRequest(TurnId(7)),
            Rejection::NotHeld(id("x")),
            Rejection::Quarantined(id("x")),
            Rejection::BudgetSpent,
            Rejection::HeldOtherwise(id("x")),
            Rejection::TooOften(id("x")),
            Rejection::UnknownRepair(2),
            Rejection::ChangedMeanwhile(id("x")),
            Rejection::Level {
                needed: 2,
                level: 3,
            },
            Rejection::KeyActive(id("x")),
            Rejection::ManyNames {
                limit: 2,
                retry_ms: 3,
            },
            Rejection::ModelInUse {
                revision: Hash([1; 32]),
                deployment: id("deployment"),
            },
            Rejection::NotPair(id("x")),
            Rejection::TwoSecrets(id("x")),
            Rejection::LastSecret(id("x")),
            Rejection::UsedNonce,
            Rejection::OldNonce { now_ms: 2 },
            Rejection::UnknownContext(ContextId(TurnId(7))),
            Rejection::ContextBusy,
            Rejection::ContextFull,
            Rejection::StorageFull { mib: 2 },
            Rejection::ManyBackgrounds { limit: 2 },
            Rejection::UnknownSilence,
            Rejection::UnknownFilter(id("x")),
            Rejection::UnknownHold(id("x")),
            Rejection::Held {
                project: id("project"),
                hold: id("hold"),
            },
            Rejection::UnknownItem(ItemId(TurnId(7))),
            Rejection::Finished,
            Exceeded::Calls {
                account: account(),
                limit: 2,
            }
            .into(),
            Exceeded::Tokens {
                account: account(),
                left: 2,
                needed: 3,
            }
            .into(),
            Exceeded::Reserved { account: account() }.into(),
            Exceeded::Rate {
                account: account(),
                limit: 2,
            }
            .into(),
            Exceeded::Concurrent {
                account: account(),
                limit: 2,
            }
            .into(),
            Exceeded::Share(need()).into(),
            Refusal::NoPartner.into(),
            Refusal::OtherPartner(id("x")).into(),
            Refusal::OtherLife.into(),
            Refusal::Outdated.into(),
            Refusal::MissingTurns(Vec::new()).into(),
            Refusal::Unreadable.into(),
            Refusal::NoRights.into(),
            Refusal::CatchingUp.into(),
            Refusal::Unacknowledged.into(),
            Rejection::MembersChanged,
            Rejection::KeyExpired(id("x")),
            Rejection::OutOfScope(id("x")),
            Rejection::Route {
                route: id("x"),
                reason: "it has no target".into(),
            },
            Rejection::Outdated,
        ]
    }

    fn id<T: std::str::FromStr<Err: std::fmt::Debug>>(name: &str) -> T {
        name.parse().unwrap()
    }

    fn account() -> Account {
        Account::Project(id("care"), id("ward"))
    }

    fn need() -> Box<Need> {
        let grant = Grant {
            day: Day(1),
            account: Account::Key(id("k")),
            unit: Unit::Calls,
            lives: Lives {
                from: Life(1),
                to: Life(2),
            },
        };
        let received = Rights {
            grant,
            amount: 1,
            day_began_ms: 1,
        };
        Box::new(Need {
            received,
            missing: 1,
        })
    }
}
