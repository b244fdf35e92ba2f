//! Searches a follow-up question, such as "And for children?", with the subject of its conversation. Pure.
//!
//! The question is searched alone, and together with each of the last few questions. Those joint scores are added to
//! the question's own, with a weight that grows the better they match than the question alone. A new subject matches
//! well by itself, so it still wins, and no list of words is needed to recognize a follow-up in any language. The
//! constants were fitted to the conversations of `tests/python/test_follow_ups.py`.

use std::collections::HashMap;

use izar_search::SearchHit;

/// How many earlier questions count.
pub const MAX_EARLIER_QUESTIONS: usize = 3;

/// A longer question names its own subject. Of a longer earlier one, only this much counts.
const MAX_FOLLOW_UP_QUESTION_BYTES: usize = 512;

/// The weight of a joint search is the ratio of its best score to the question's own, raised to this power.
const FOLLOW_UP_SEARCH_WEIGHT_EXPONENT: i32 = 4;

/// Each older question counts this much less.
const QUESTION_AGE_DECAY: f32 = 0.8;

/// A passage gains less if it has under this share of the best score for the question itself.
const FOLLOW_UP_FULL_BOOST_MIN_SCORE_RATIO: f32 = 0.4;

/// A question needs no subject if its best passage has this score, and this many times that of the next.
const STANDALONE_QUESTION_MIN_SCORE: f32 = 0.5;
const STANDALONE_QUESTION_MIN_SCORE_RATIO: f32 = 1.3;

/// What to search for: the question, and then the same after each earlier one, newest first.
pub fn query_texts(question: &str, earlier: &[String]) -> Vec<String> {
    let mut texts = vec![question.to_owned()];
    if question.len() <= MAX_FOLLOW_UP_QUESTION_BYTES {
        let joint = |text: &String| {
            let beginning = &text[..text.floor_char_boundary(MAX_FOLLOW_UP_QUESTION_BYTES)];
            format!("{beginning}\n{question}")
        };
        texts.extend(earlier.iter().take(MAX_EARLIER_QUESTIONS).map(joint));
    }
    texts
}

/// Reorders the question's own hits, which are best first, by their scores in the joint searches. The best keeps the
/// highest score, so that a threshold means what it means without a conversation. Also returns which of the
/// [`query_texts`] matches that hit best.
pub fn rank(own_hits: Vec<SearchHit>, joint: &[Vec<SearchHit>]) -> (Vec<SearchHit>, usize) {
    let score_at = |hits: &[SearchHit], at: usize| hits.get(at).map_or(0.0, |hit| hit.score);
    let highest = score_at(&own_hits, 0);
    let is_standalone = highest
        >= STANDALONE_QUESTION_MIN_SCORE
            .max(STANDALONE_QUESTION_MIN_SCORE_RATIO * score_at(&own_hits, 1));
    if joint.is_empty() || highest == 0.0 || is_standalone {
        return (own_hits, 0);
    }
    let weight = |(age, hits): (i32, &Vec<SearchHit>)| {
        QUESTION_AGE_DECAY.powi(age)
            * (score_at(hits, 0) / highest)
                .min(100.0)
                .powi(FOLLOW_UP_SEARCH_WEIGHT_EXPONENT)
    };
    let weights: Vec<_> = (0..).zip(joint).map(weight).collect();
    let passage_key = |hit: &SearchHit| (hit.document, hit.span.start);
    let scores_by_passage = |hits: &Vec<SearchHit>| {
        hits.iter()
            .map(|hit| (passage_key(hit), hit.score))
            .collect()
    };
    let joint: Vec<HashMap<_, _>> = joint.iter().map(scores_by_passage).collect();
    let joint_scores = |hit: &SearchHit| -> Vec<f32> {
        let scores = joint.iter().map(|scores| scores.get(&passage_key(hit)));
        scores.map(|score| *score.unwrap_or(&0.0)).collect()
    };

    let boost = |hit: SearchHit| {
        let weighted = joint_scores(&hit).into_iter().zip(&weights);
        let gain: f32 = weighted.map(|(score, weight)| score * weight).sum();
        let relevance = (hit.score / (FOLLOW_UP_FULL_BOOST_MIN_SCORE_RATIO * highest)).min(1.0);
        (hit.score + relevance * gain, hit)
    };
    let mut boosted: Vec<_> = own_hits.into_iter().map(boost).collect();
    boosted.sort_by(|a, b| b.0.total_cmp(&a.0));

    let (top, best) = &boosted[0];
    let scale = highest / top;
    let scores = [vec![best.score], joint_scores(best)].concat();
    let best_query = (0..scores.len())
        .rev()
        .max_by(|a, b| scores[*a].total_cmp(&scores[*b]));
    let hits = boosted.into_iter().map(|(score, hit)| SearchHit {
        score: score * scale,
        ..hit
    });
    (hits.collect(), best_query.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hits(scores: &[(u128, f32)]) -> Vec<SearchHit> {
        let hit = |&(document, score)| SearchHit {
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
