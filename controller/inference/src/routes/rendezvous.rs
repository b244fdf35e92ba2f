//! Chooses among weighted targets, the same way on every controller of both sites. Pure.
//!
//! This is weighted rendezvous hashing: each target gets an exponentially distributed number from a hash, divided by
//! its weight, and the smallest wins. So raising one weight moves users only towards that target. Changing the
//! hash would move users during an upgrade.

use izar_common::blob;
use izar_common::id::DeploymentId;
use izar_state::deployments::routes::WeightedRouteTarget;

/// What keeps requests together on one target.
pub enum RouteAffinity {
    /// Identifies an end user or a conversation.
    Hashed(Vec<u8>),
    /// The target that began a stored conversation.
    Target(DeploymentId),
}

pub fn choose_target<'a>(
    route: &DeploymentId,
    targets: impl Iterator<Item = &'a WeightedRouteTarget>,
    affinity: &RouteAffinity,
) -> Option<&'a DeploymentId> {
    let score = |target: &WeightedRouteTarget| {
        let id = &target.deployment;
        let subject = match affinity {
            RouteAffinity::Hashed(subject) => subject,
            RouteAffinity::Target(first) => return if first == id { 0.0 } else { 1.0 },
        };
        let [a, b, c, d, ..] =
            blob::hash(&[format!("{route} {id} ").as_bytes(), subject].concat()).0;
        let uniform = (f64::from(u32::from_be_bytes([a, b, c, d])) + 0.5) / 2_f64.powi(32);
        -uniform.ln() / f64::from(target.weight)
    };
    let scored = targets
        .filter(|candidate| candidate.weight > 0)
        .map(|candidate| (score(candidate), &candidate.deployment));
    scored.min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, id)| id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The target of each of 10,000 users, as one letter.
    fn drawn(weights: &[(&str, u32)]) -> String {
        let named = |(name, weight): &(&str, u32)| WeightedRouteTarget {
            deployment: name.parse().unwrap(),
            weight: *weight,
        };
        let targets: Vec<_> = weights.iter().map(named).collect();
        let route = "chat".parse().unwrap();
        let users = (0..10_000).map(|user| RouteAffinity::Hashed(format!("{user}").into()));
        users
            .map(|user| {
                choose_target(&route, targets.iter(), &user)
                    .unwrap()
                    .as_str()
            })
            .collect()
    }

    #[test]
    fn shares_follow_the_weights_in_any_order() {
        let all = drawn(&[("a", 70), ("b", 29), ("c", 1), ("d", 0)]);
        for (name, expected) in [
            ('a', 6_850..7_150),
            ('b', 2_750..3_050),
            ('c', 70..130),
            ('d', 0..1),
        ] {
            assert!(expected.contains(&all.matches(name).count()), "{name}");
        }
        assert_eq!(all, drawn(&[("c", 2), ("b", 58), ("a", 140)]));
    }

    #[test]
    fn a_growing_canary_keeps_its_users() {
        let before = drawn(&[("a", 90), ("b", 10)]);
        let after = drawn(&[("a", 50), ("b", 50)]);
        assert!(
            before
                .chars()
                .zip(after.chars())
                .all(|moved| moved != ('b', 'a'))
        );
    }
}
