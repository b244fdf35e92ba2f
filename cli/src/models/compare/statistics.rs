//! The confidence interval and the significance test for counts of right answers. Pure.

/// The normal distribution's quantile for 95% confidence.
const Z_SCORE_95: f64 = 1.959_964;

/// Wilson's interval for a share, which also holds for few questions and near 0 or 1.
pub fn wilson_interval(met: usize, judged: usize) -> [f64; 2] {
    let met = met as f64;
    let judged = judged as f64;
    let centre = met + Z_SCORE_95 * Z_SCORE_95 / 2.0;
    let spread =
        Z_SCORE_95 * (met * (judged - met) / judged + Z_SCORE_95 * Z_SCORE_95 / 4.0).sqrt();
    [centre - spread, centre + spread]
        .map(|bound| (bound / (judged + Z_SCORE_95 * Z_SCORE_95)).clamp(0.0, 1.0))
}

/// McNemar's exact test: how likely equally good models would divide the questions that only one of them
/// meets at least this unevenly.
pub fn mcnemar_p_value(only_a: usize, only_b: usize) -> f64 {
    let total = (only_a + only_b) as f64;
    // In logarithms, because 2^-10000 is no f64.
    let mut term = -total * std::f64::consts::LN_2;
    let mut tail = 0.0;
    for count in 0..=only_a.min(only_b) {
        tail += term.exp();
        term += ((total - count as f64) / (count + 1) as f64).ln();
    }
    (2.0 * tail).min(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_values_are_met() {
        for (found, known) in [
            (wilson_interval(5, 10)[0], 0.2366),
            (wilson_interval(0, 10)[1], 0.2775),
            (mcnemar_p_value(0, 0), 1.0),
            (mcnemar_p_value(9, 1), 22.0 / 1024.0),
            (mcnemar_p_value(4900, 5100), 0.0466),
        ] {
            assert!((found - known).abs() < 1e-4, "{found} is not {known}");
        }
    }
}
