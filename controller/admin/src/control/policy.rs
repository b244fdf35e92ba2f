//! Applies an operator's changes to the policy of a key or a project. Pure.

use izar_state::access::policy::Policy;
use serde_json::{Map, Value, json};

use super::error::Error;
use super::proposals::parse_json;

/// The most entries of a scope. Every request is compared with all of them.
const MAX_POLICY_SCOPE_ENTRIES: usize = 64;
/// The highest rate and burst: far more than a site can serve.
const MAX_POLICY_RATE_LIMIT: u64 = 1_000_000;

/// Fields of a [`Policy`]. Missing ones stay unchanged, and null lifts a restriction.
pub type AccessPolicyPatch = Map<String, Value>;

/// Returns the changed policy, or an error that names the field.
pub fn apply_patch(policy: &Policy, patch: &AccessPolicyPatch) -> Result<Policy, Error> {
    let mut fields = json!(policy);
    for (name, value) in patch {
        fields[name] = value.clone();
    }
    let policy: Policy = parse_json(fields.to_string().as_bytes())?;

    for name in ["operations", "models", "networks"] {
        if patch
            .get(name)
            .and_then(Value::as_array)
            .is_some_and(|list| !(1..=MAX_POLICY_SCOPE_ENTRIES).contains(&list.len()))
        {
            return Err(Error::Invalid(format!(
                "{name}: use 1 to {MAX_POLICY_SCOPE_ENTRIES} entries"
            )));
        }
    }
    // Such a network is usually a typo, as /2 for /24. One that is stored already stays.
    let mut networks = policy.networks.iter().flatten();
    if patch.contains_key("networks")
        && let Some(network) = networks.find(|network| network.trunc() != **network)
    {
        return Err(Error::Invalid(format!(
            "networks: {network} would allow all of {}; write that, or correct the prefix length",
            network.trunc()
        )));
    }
    for name in ["requests_per_second", "burst", "concurrent_requests"] {
        if fields[name]
            .as_u64()
            .is_some_and(|limit| !(1..=MAX_POLICY_RATE_LIMIT).contains(&limit))
        {
            return Err(Error::Invalid(format!(
                "{name}: use 1 to {MAX_POLICY_RATE_LIMIT}"
            )));
        }
    }
    if policy.burst.is_some() && policy.requests_per_second.is_none() {
        return Err(Error::Invalid(
            "burst: has no effect without requests_per_second; set both or lift both".into(),
        ));
    }
    Ok(policy)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(patch: &Value) -> Result<Policy, Error> {
        apply_patch(&Policy::for_new_key_pair(), patch.as_object().unwrap())
    }

    #[test]
    fn null_lifts_a_limit_and_the_others_stay() {
        let policy = change(&json!({"calls_per_day": null})).unwrap();
        assert_eq!(
            (policy.calls_per_day, policy.requests_per_second),
            (None, Some(200))
        );
    }

    #[test]
    fn a_mistake_is_refused_by_name() {
        for (field, value) in [
            ("operations", json!(["dance"])),
            ("models", json!([])),
            ("networks", json!(["192.0.2.0/40"])),
            ("networks", json!(["192.0.2.0/2"])),
            ("networks", json!(["192.0.2.0/24", "2001:db8::1/12"])),
            ("requests_per_second", json!(0)),
            ("calls_per_day", json!(-1)),
            ("calls", json!(1)),
        ] {
            let error = change(&json!({field: value})).unwrap_err().to_string();
            assert!(error.starts_with(field), "{error}");
        }
    }
}
