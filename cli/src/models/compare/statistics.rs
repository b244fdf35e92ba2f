//! How much a count of right answers says about other questions of the same kind. Pure.

/// The normal distribution's quantile for 95% confidence.
const Z: f64 = 1.959_964;

/// Wilson's interval for a share, which also holds for few questions and near 0 or 1.
pub fn interval(met: usize, judged: usize) -> [f64; 2] {
    let met = met as f64;
    let judged = judged as f64;
    let centre = met + Z * Z / 2.0;
    let spread = Z * (met * (judged - met) / judged + Z * Z / 4.0).sqrt();
    [centre - spread, centre + spread].map(|bound| (bound / (judged + Z * Z)).clamp(0.0, 1.0))
}

/// McNemar's exact test: how likely equally good models would divide the questions that only one of them
/// meets at least this unevenly.
pub fn p_value(only_a: usize, only_b: usize) -> f64 {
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
            (interval(5, 10)[0], 0.2366),
            (interval(0, 10)[1], 0.2775),
            (p_value(0, 0), 1.0),
            (p_value(9, 1), 22.0 / 1024.0),
            (p_value(4900, 5100), 0.0466),
        ] {
            assert!((found - known).abs() < 1e-4, "{found} is not {known}");
        }
    }
}
