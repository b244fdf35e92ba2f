//! Searches a follow-up question, such as "And for children?", with the subject of its conversation. Pure.
//!
//! The question is searched alone, and together with each of the last few questions. Those joint scores
//! are added to its own, and count the more the better they match than the question alone. A new subject
//! matches well by itself, so it still wins, and no list of words is needed to tell a follow-up in any
//! language. The constants were fitted to the conversations of `tests/python/test_follow_ups.py`.

use std::collections::HashMap;

use izar_search::Hit;

/// How many earlier questions count.
pub const QUESTIONS: usize = 3;

/// A longer question names its own subject. Of a longer earlier one, only this much counts.
const QUESTION_BYTES: usize = 512;

/// A joint search counts with the ratio of its best score to the question's own, to this power.
const POWER: i32 = 4;

/// Each older question counts this much less.
const DECAY: f32 = 0.8;

/// A passage gains less if it has under this share of the best score for the question itself.
const FITTING_SHARE: f32 = 0.4;

/// A question needs no subject if its best passage has this score, and this many times that of the next.
const CLEAR_SCORE: f32 = 0.5;
const CLEAR_LEAD: f32 = 1.3;

/// What to search for: the question, and then the same after each earlier one, newest first.
pub fn texts(question: &str, earlier: &[String]) -> Vec<String> {
    let mut texts = vec![question.to_owned()];
    if question.len() <= QUESTION_BYTES {
        let joint = |text: &String| {
            let beginning = &text[..text.floor_char_boundary(QUESTION_BYTES)];
            format!("{beginning}\n{question}")
        };
        texts.extend(earlier.iter().take(QUESTIONS).map(joint));
    }
    texts
}

/// Sorts the question's own hits, which are best first, like the joint ones. The best keeps the highest score, so that a threshold
/// means what it means without a conversation. Also returns which of the [`texts`] fits that hit best.
pub fn rank(own: Vec<Hit>, joint: &[Vec<Hit>]) -> (Vec<Hit>, usize) {
    let score_at = |hits: &[Hit], at: usize| hits.get(at).map_or(0.0, |hit| hit.score);
    let highest = score_at(&own, 0);
    let is_clear = highest >= CLEAR_SCORE.max(CLEAR_LEAD * score_at(&own, 1));
    if joint.is_empty() || highest == 0.0 || is_clear {
        return (own, 0);
    }
    let weight = |(age, hits): (i32, &Vec<Hit>)| {
        DECAY.powi(age) * (score_at(hits, 0) / highest).min(100.0).powi(POWER)
    };
    let weights: Vec<_> = (0..).zip(joint).map(weight).collect();
    let place = |hit: &Hit| (hit.document, hit.span.start);
    let by_place = |hits: &Vec<Hit>| hits.iter().map(|hit| (place(hit), hit.score)).collect();
    let joint: Vec<HashMap<_, _>> = joint.iter().map(by_place).collect();
    let joint_scores = |hit: &Hit| -> Vec<f32> {
        let scores = joint.iter().map(|scores| scores.get(&place(hit)));
        scores.map(|score| *score.unwrap_or(&0.0)).collect()
    };

    let lift = |hit: Hit| {
        let weighted = joint_scores(&hit).into_iter().zip(&weights);
        let gain: f32 = weighted.map(|(score, weight)| score * weight).sum();
        let fit = (hit.score / (FITTING_SHARE * highest)).min(1.0);
        (hit.score + fit * gain, hit)
    };
    let mut lifted: Vec<_> = own.into_iter().map(lift).collect();
    lifted.sort_by(|a, b| b.0.total_cmp(&a.0));

    let (top, best) = &lifted[0];
    let scale = highest / top;
    let scores = [vec![best.score], joint_scores(best)].concat();
    let text = (0..scores.len())
        .rev()
        .max_by(|a, b| scores[*a].total_cmp(&scores[*b]));
    let hits = lifted.into_iter().map(|(score, hit)| Hit {
        score: score * scale,
        ..hit
    });
    (hits.collect(), text.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hits(scores: &[(u128, f32)]) -> Vec<Hit> {
        let hit = |&(document, score)| Hit {
            document,
            source: 0,
            span: 0..1,
            score,
        };
        scores.iter().map(hit).collect()
    }

    #[test]
    fn the_subject_decides_only_among_passages_that_fit_the_question() {
        let joint = [hits(&[(3, 0.9), (2, 0.7), (1, 0.4)])];
        let order = |own| {
            let (ranked, text) = rank(hits(own), &joint);
            assert!((ranked[0].score - 0.5).abs() < 1e-6);
            (Vec::from_iter(ranked.iter().map(|hit| hit.document)), text)
        };
        assert_eq!(order(&[(1, 0.5), (2, 0.48), (3, 0.02)]), (vec![2, 1, 3], 1));
        assert_eq!(order(&[(1, 0.5), (2, 0.2), (3, 0.1)]), (vec![1, 2, 3], 0));
    }

    #[test]
    fn a_first_question_keeps_its_scores() {
        let own = hits(&[(1, 0.31), (2, 0.0)]);
        assert_eq!(rank(own.clone(), &[]), (own, 0));
    }
}
