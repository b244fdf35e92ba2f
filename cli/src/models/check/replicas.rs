//! Whether the replicas agree: to the last bit within one numerics id, and otherwise within rounding.

use izar_admin_types::ReplicaState;
use serde_json::json;

use super::distance::{Distance, must_be_equal};
use super::progress;
use super::report::{Evidence, Finding, Verdict};
use super::scores::{Scores, Text};
use super::subject::{Rounding, Subject};

pub async fn run(
    subject: &Subject<'_>,
    text: &Text,
    reference: Option<&Evidence>,
    limit: Option<f64>,
) -> anyhow::Result<Finding> {
    let workers = subject.view.as_ref().map(|view| view.workers.as_slice());
    if workers.is_some_and(|workers| workers.len() == 1) {
        return Ok(Finding::not_judged("there is only one replica"));
    }
    if subject.model().replica.is_none() {
        return Ok(Finding::not_judged(
            "choosing a ready replica needs an API key with the system role",
        ));
    }

    let mut finding = Finding::default();
    for one in workers
        .into_iter()
        .flatten()
        .filter(|one| one.state != ReplicaState::Ready)
    {
        finding.details.push(format!(
            "{}: not judged, because it is not ready",
            one.worker
        ));
    }
    let mut scored = Vec::new();
    for model in subject.replicas() {
        let name = model.replica.unwrap_or_default();
        progress(subject, &format!("scoring {} on {name}", text.name));
        match text.score(model, subject.context).await {
            Ok(scores) => scored.push((name, scores)),
            Err(error) => finding.add_error(&format!("{name}: "), &error),
        }
    }
    let theirs = reference.and_then(|reference| reference.texts[0].scores.as_ref());
    judge(
        &scored,
        theirs,
        limit.unwrap_or(Rounding::EightBits.limit()),
        &mut finding,
    );
    Ok(finding)
}

/// Compares each replica with the one that most others agree with. The reference breaks a tie.
fn judge(scored: &[(&str, Scores)], reference: Option<&Scores>, limit: f64, finding: &mut Finding) {
    let agree = |one: &Scores, other: &Scores| match must_be_equal(one, other) {
        true => Some(one == other),
        false => Distance::between(one, other).map(|found| found.distance <= limit),
    };
    let allies = |one: &Scores| {
        scored
            .iter()
            .filter(|(_, other)| agree(one, other) == Some(true))
            .count()
    };
    let error = |one: &Scores| match reference {
        Some(theirs) => Distance::between(one, theirs).map_or(f64::MAX, |found| found.distance),
        None => one.loss().unwrap_or(f64::MAX),
    };
    let best = scored.iter().min_by(|(_, one), (_, other)| {
        allies(other)
            .cmp(&allies(one))
            .then(error(one).total_cmp(&error(other)))
    });
    let Some((best_name, best)) = best else {
        return;
    };

    for (at, (name, scores)) in scored
        .iter()
        .enumerate()
        .filter(|(_, (name, _))| name != best_name)
    {
        // Within a second numerics id, bits must be equal too.
        let twin = scored[..at]
            .iter()
            .find(|(_, other)| must_be_equal(scores, other) && !must_be_equal(best, other));
        let (other_name, other) = match twin {
            Some((name, twin)) if twin != scores && agree(twin, best) == Some(true) => (name, twin),
            _ => (best_name, best),
        };
        let distance = Distance::between(scores, other);
        let (verdict, relation) = match agree(scores, other) {
            Some(true) if scores == other => (Verdict::Passed, "equals"),
            Some(true) => (Verdict::Passed, "is within rounding of"),
            Some(false) => (Verdict::Failed, "DIFFERS from"),
            None => (Verdict::NotJudged, "has too few positions in common with"),
        };
        let measured = distance
            .as_ref()
            .filter(|_| scores != other)
            .map(|found| format!(": {found}"));
        finding.add(
            verdict,
            format!(
                "{name} {relation} {other_name}{}",
                measured.unwrap_or_default()
            ),
        );
        let distance = distance.map(|found| found.distance);
        finding.figures.push(json!({ "replica": name, "compared_with": other_name, "verdict": verdict, "distance": distance }));
    }
    if finding.verdict == Verdict::Failed && 2 * allies(best) <= scored.len() && reference.is_none()
    {
        finding
            .details
            .push("there is no majority, so either side may be wrong; --against can tell".into());
    }
}

#[cfg(test)]
mod tests {
    use super::super::scores::Prediction;
    use super::*;

    fn scores(fingerprint: &str, logprob: f32) -> Scores {
        let prediction = Prediction {
            actual: None,
            top: vec![("a".into(), logprob)],
        };
        Scores {
            fingerprint: fingerprint.into(),
            predictions: (0..20).map(|at| (at, prediction.clone())).collect(),
        }
    }

    fn blamed(replicas: &[(&str, f32)], reference: Option<&Scores>) -> String {
        let all = replicas.iter().map(|(id, logprob)| scores(id, *logprob));
        let scored = Vec::from_iter(["0", "1", "2"].into_iter().zip(all));
        let mut finding = Finding::default();
        judge(&scored, reference, 0.02, &mut finding);
        let failed = finding
            .figures
            .iter()
            .filter(|one| one["verdict"] == "failed");
        failed.map(|one| one["replica"].as_str().unwrap()).collect()
    }

    #[test]
    fn the_majority_or_the_reference_names_the_replica_that_differs() {
        assert_eq!(
            blamed(&[("x", -1.001), ("x", -1.0), ("x", -1.0)], None),
            "0"
        );
        assert_eq!(
            blamed(&[("x", -1.001), ("x", -1.0)], Some(&scores("x", -1.0))),
            "0"
        );
        assert_eq!(
            blamed(&[("x", -1.0), ("y", -1.001), ("z", -3.0)], None),
            "2"
        );
        assert_eq!(
            blamed(&[("x", -1.0), ("y", -1.001), ("y", -1.002)], None),
            "2"
        );
    }
}
