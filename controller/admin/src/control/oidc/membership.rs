//! The groups in a token, and what to tell a person to whom they do not give a role.
//!
//! Names are compared exactly. `/lab/ops` is not `ops`, because other people may manage that group.

use serde_json::Value;

/// How many groups a refusal lists.
const MAX_OIDC_GROUPS_IN_ERROR: usize = 10;

/// What a verified token says about groups.
pub struct OidcGroupMembership<'a> {
    claims: &'a Value,
    groups_claim: &'a str,
    /// `None` if the claim is missing.
    groups: Option<&'a [Value]>,
}

impl<'a> OidcGroupMembership<'a> {
    /// `groups_claim` is a name or a JSON pointer.
    pub fn new(claims: &'a Value, groups_claim: &'a str) -> Self {
        let value = claims
            .get(groups_claim)
            .or_else(|| claims.pointer(groups_claim));
        let groups = value.map(|value| match value {
            Value::Array(groups) => groups.as_slice(),
            only => std::slice::from_ref(only),
        });
        Self {
            claims,
            groups_claim,
            groups,
        }
    }

    pub fn has_group(&self, group: &str) -> bool {
        self.groups
            .unwrap_or_default()
            .iter()
            .any(|other| other == group)
    }

    /// Tells the token's holder only what the token contains, not which groups have roles.
    pub fn describe(&self) -> String {
        let Self {
            claims,
            groups_claim,
            ..
        } = *self;
        // Entra ID's two ways to say that it has left the groups out.
        let has_too_many =
            claims["_claim_names"].get(groups_claim).is_some() || claims.get("hasgroups").is_some();
        match self.groups {
            None if has_too_many => format!(
                "the provider left out the claim `{groups_claim}` because there are too many groups; have it send only those assigned to this application"
            ),
            None => format!(
                "the token has no claim `{groups_claim}`; have the provider add it, or set admin.oidc.groups_claim"
            ),
            Some([]) => format!("the token's claim `{groups_claim}` is empty"),
            Some(groups) => format!(
                "the token's claim `{groups_claim}` has {}",
                format_groups(groups)
            ),
        }
    }
}

fn format_groups(groups: &[Value]) -> String {
    let show = |group: &Value| format!("{:.100}", group.to_string()).replace(char::is_control, " ");
    let shown: Vec<_> = groups
        .iter()
        .take(MAX_OIDC_GROUPS_IN_ERROR)
        .map(show)
        .collect();
    let mut text = shown.join(", ");
    if groups.len() > shown.len() {
        text += &format!(" and {} more", groups.len() - shown.len());
    }
    text += "; admin.oidc.roles must name a group exactly";
    if groups
        .iter()
        .filter_map(Value::as_str)
        .any(|group| group.starts_with('/'))
    {
        text += ", with its slashes (or turn off Keycloak's \"Full group path\")";
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_refusal_says_what_the_claim_held() {
        for (claims, expected) in [
            (json!({}), "has no claim `groups`"),
            (
                json!({"_claim_names": {"groups": "src1"}}),
                "too many groups",
            ),
            (json!({"groups": []}), "is empty"),
            (json!({"groups": "/ops"}), "Full group path"),
            (
                json!({"groups": [{"name": "ops"}]}),
                r#"has {"name":"ops"}"#,
            ),
            (json!({"groups": vec!["a\n"; 200]}), r#""a\n" and 190 more"#),
        ] {
            let membership = OidcGroupMembership::new(&claims, "groups");
            let said = membership.describe();
            assert!(
                said.contains(expected) && !membership.has_group("ops"),
                "{said}"
            );
        }
        assert!(OidcGroupMembership::new(&json!({"a": {"b": ["ops"]}}), "/a/b").has_group("ops"));
    }
}
