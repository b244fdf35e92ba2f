//! Whether the replicas agree: to the last bit within one numerics id, and otherwise within rounding.

use izar_admin_types::ReplicaState;
use serde_json::json;

use super::deployment::{DeploymentUnderTest, QuantizationCoarseness};
use super::distance::{NextTokenDivergence, must_be_bit_identical};
use super::print_progress;
use super::report::{ModelCheckMeasurements, ModelCheckPartResult, ModelCheckVerdict};
use super::scores::{EvaluationText, TextLogprobs};

pub async fn run(
    deployment: &DeploymentUnderTest<'_>,
    text: &EvaluationText,
    reference: Option<&ModelCheckMeasurements>,
    max_distance: Option<f64>,
) -> anyhow::Result<ModelCheckPartResult> {
    let workers = deployment.view.as_ref().map(|view| view.workers.as_slice());
    if workers.is_some_and(|workers| workers.len() == 1) {
        return Ok(ModelCheckPartResult::not_judged(
            "there is only one replica",
        ));
    }
    if deployment.model().replica.is_none() {
        return Ok(ModelCheckPartResult::not_judged(
            "choosing a ready replica needs an API key with the system role",
        ));
    }

    let mut part_result = ModelCheckPartResult::default();
    for replica in workers
        .into_iter()
        .flatten()
        .filter(|replica| replica.state != ReplicaState::Ready)
    {
        part_result.details.push(format!(
            "{}: not judged, because it is not ready",
            replica.worker
        ));
    }
    let mut scored = Vec::new();
    for model in deployment.replicas() {
        let name = model.replica.unwrap_or_default();
        print_progress(deployment, &format!("scoring {} on {name}", text.name));
        match text.score(model, deployment.max_context).await {
            Ok(scores) => scored.push((name, scores)),
            Err(error) => part_result.add_error(&format!("{name}: "), &error),
        }
    }
    let reference_scores = reference.and_then(|reference| reference.texts[0].scores.as_ref());
    compare_replicas(
        &scored,
        reference_scores,
        max_distance.unwrap_or(QuantizationCoarseness::EightBits.max_distance()),
        &mut part_result,
    );
    Ok(part_result)
}

/// Compares each replica with the one that most others agree with. The reference breaks a tie.
fn compare_replicas(
    scored: &[(&str, TextLogprobs)],
    reference: Option<&TextLogprobs>,
    max_distance: f64,
    part_result: &mut ModelCheckPartResult,
) {
    let agree = |one: &TextLogprobs, other: &TextLogprobs| {
        if must_be_bit_identical(one, other) {
            Some(one == other)
        } else {
            NextTokenDivergence::between(one, other).map(|found| found.distance <= max_distance)
        }
    };
    let count_agreeing = |one: &TextLogprobs| {
        scored
            .iter()
            .filter(|(_, other)| agree(one, other) == Some(true))
            .count()
    };
    let deviation = |one: &TextLogprobs| match reference {
        Some(theirs) => {
            NextTokenDivergence::between(one, theirs).map_or(f64::MAX, |found| found.distance)
        }
        None => one.loss().unwrap_or(f64::MAX),
    };
    let best = scored.iter().min_by(|(_, one), (_, other)| {
        count_agreeing(other)
            .cmp(&count_agreeing(one))
            .then(deviation(one).total_cmp(&deviation(other)))
    });
    let Some((best_name, best)) = best else {
        return;
    };

    for (at, (name, scores)) in scored
        .iter()
        .enumerate()
        .filter(|(_, (name, _))| name != best_name)
    {
        // Replicas that share a numerics id other than that of `best` must be bit-identical too.
        let twin = scored[..at].iter().find(|(_, other)| {
            must_be_bit_identical(scores, other) && !must_be_bit_identical(best, other)
        });
        let (other_name, other) = match twin {
            Some((name, twin)) if twin != scores && agree(twin, best) == Some(true) => (name, twin),
            _ => (best_name, best),
        };
        let distance = NextTokenDivergence::between(scores, other);
        let (verdict, relation) = match agree(scores, other) {
            Some(true) if scores == other => (ModelCheckVerdict::Passed, "equals"),
            Some(true) => (ModelCheckVerdict::Passed, "is within rounding of"),
            Some(false) => (ModelCheckVerdict::Failed, "DIFFERS from"),
            None => (
                ModelCheckVerdict::NotJudged,
                "has too few positions in common with",
            ),
        };
        let measured = distance
            .as_ref()
            .filter(|_| scores != other)
            .map(|found| format!(": {found}"));
        part_result.add(
            verdict,
            format!(
                "{name} {relation} {other_name}{}",
                measured.unwrap_or_default()
            ),
        );
        let distance = distance.map(|found| found.distance);
        part_result.figures.push(json!({ "replica": name, "compared_with": other_name, "verdict": verdict, "distance": distance }));
    }
    if part_result.verdict == ModelCheckVerdict::Failed
        && 2 * count_agreeing(best) <= scored.len()
        && reference.is_none()
    {
        part_result
            .details
            .push("there is no majority, so either side may be wrong; --against can tell".into());
    }
}

#[cfg(test)]
mod tests {
    use super::super::scores::NextTokenLogprobs;
    use super::*;

    fn scores(fingerprint: &str, logprob: f32) -> TextLogprobs {
        let prediction = NextTokenLogprobs {
            actual: None,
            top: vec![("a".into(), logprob)],
        };
        TextLogprobs {
            fingerprint: fingerprint.into(),
            predictions: (0..20).map(|at| (at, prediction.clone())).collect(),
        }
    }

    fn blamed(replicas: &[(&str, f32)], reference: Option<&TextLogprobs>) -> String {
        let all = replicas.iter().map(|(id, logprob)| scores(id, *logprob));
        let scored = Vec::from_iter(["0", "1", "2"].into_iter().zip(all));
        let mut part_result = ModelCheckPartResult::default();
        compare_replicas(&scored, reference, 0.02, &mut part_result);
        let failed = part_result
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
