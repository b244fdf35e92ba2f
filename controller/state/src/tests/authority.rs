//! A key is checked in the entry that makes its change.

use super::workload::{id, upload, visible_items};
use super::*;
use crate::access::policy::ApiOperationScope;
use crate::audit::acts::AdminCallActorAndRequest;
use crate::command::AdminCallEffect;
use crate::fixture::authorized;

/// Checks that key `k` can upload before `withdrawal`, and not after it.
fn check_withdrawn(withdrawal: Command, expected: CommandRejection) {
    let state = &mut state();
    check(state, authorized("k", upload(id(2), None)), Ok(()));
    check(state, withdrawal, Ok(()));
    check(state, authorized("k", upload(id(4), None)), Err(expected));
    assert_eq!(visible_items(state).len(), 1);
    // The refused text is in the log all the same, so an erasure must purge it.
    assert_eq!(state.head.last_text_index, state.applied_index());
}

fn act(state: &mut ReplicatedState, effect: AdminCallEffect) -> AdminCallAuditRecord {
    let call = AdminCallActorAndRequest {
        actor: "key:k".into(),
        request: "POST /v1/keys".into(),
    };
    let command = authorized("k", Command::Administer { call, effect });
    match apply(state, vec![command])
        .audit
        .decoded()
        .pop()
        .unwrap()
        .what
    {
        AuditEvent::Administered { act } => *act,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_change_is_refused_once_its_key_or_project_no_longer_allows_it() {
    check_withdrawn(
        Command::RevokeKey(name("k")),
        CommandRejection::KeyRevoked(name("k")),
    );

    let mut policies: [Policy; 3] = Default::default();
    policies[0].expires_ms = Some(100);
    policies[1].operations = Some(vec![ApiOperationScope::Chat]);
    policies[2].networks = Some(vec![name("198.51.100.0/24")]);
    for policy in policies {
        let expected = match policy.expires_ms {
            Some(_) => CommandRejection::KeyExpired(name("k")),
            None => CommandRejection::OutOfScope(name("k")),
        };
        let project = Project {
            policy: policy.clone(),
            ..Project::new(name("default"), name("default"))
        };
        check_withdrawn(Command::PutProject(project), expected.clone());
        let key = name("k");
        check_withdrawn(Command::SetPolicy { key, policy }, expected);
    }
}

#[test]
fn a_revoked_administrator_changes_nothing_and_is_recorded_with_its_address() {
    let state = &mut state();
    let revocation = AdminCallEffect::Change(Command::RevokeKey(name("k")).into());
    assert_eq!(act(state, revocation).refused, None);

    let attempt = act(state, AdminCallEffect::Change(create_key("new").into()));
    assert_eq!(attempt.refused.as_deref(), Some("key k is revoked"));
    assert_eq!(attempt.address, Some(name("192.0.2.7")));
    assert!(!state.config.keys.contains_key("new"));

    let before = "serving".into();
    let after = "draining".into();
    assert_eq!(
        act(state, AdminCallEffect::Local { before, after }).refused,
        None
    );
}
