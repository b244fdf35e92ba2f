//! Searches a follow-up question, such as "And for children?", with the subject of its conversation. Pure.
//!
//! The question is searched alone, and together with each of the last few questions. Those joint scores
//! multiply its own, so they only decide among passages that fit the question. A new subject therefore
//! still wins, and no list of words is needed to tell a follow-up in any language.
//! `tests/python/test_follow_ups.py` measures it.

use std::collections::HashMap;

use izar_search::Hit;

/// How many earlier questions count.
pub const QUESTIONS: usize = 3;

/// A longer question names its own subject. Of a longer earlier one, only this much counts.
const QUESTION_BYTES: usize = 512;

/// How much the joint score with the previous question counts, and how that falls for each older one.
const WEIGHT: f32 = 1.5;
const DECAY: f32 = 0.8;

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

/// Sorts the question's own hits, which are best first. The best keeps the highest score, so that a threshold
/// means what it means without a conversation. Also returns which of the [`texts`] fits that hit best.
pub fn rank(own: Vec<Hit>, joint: &[Vec<Hit>]) -> (Vec<Hit>, usize) {
    let Some(highest) = own.first().map(|hit| hit.score) else {
        return (own, 0);
    };
    let place = |hit: &Hit| (hit.document, hit.span.start);
    let by_place = |hits: &Vec<Hit>| hits.iter().map(|hit| (place(hit), hit.score)).collect();
    let joint: Vec<HashMap<_, _>> = joint.iter().map(by_place).collect();
    let joint_scores = |hit: &Hit| -> Vec<f32> {
        let scores = joint.iter().map(|scores| scores.get(&place(hit)));
        scores.map(|score| *score.unwrap_or(&0.0)).collect()
    };

    let lift = |hit: Hit| {
        let oldest_first = joint_scores(&hit).into_iter().rev();
        let sum = oldest_first.fold(0.0, |older, score| score + DECAY * older);
        (hit.score * (1.0 + WEIGHT * sum), hit)
    };
    let mut lifted: Vec<_> = own.into_iter().map(lift).collect();
    lifted.sort_by(|a, b| b.0.total_cmp(&a.0));

    let (top, best) = &lifted[0];
    let scale = if *top > highest { highest / top } else { 1.0 };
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
        assert_eq!(order(&[(1, 0.5), (2, 0.48), (3, 0.1)]), (vec![2, 1, 3], 1));
        assert_eq!(order(&[(1, 0.5), (2, 0.2), (3, 0.1)]), (vec![1, 2, 3], 0));
    }

    #[test]
    fn a_first_question_keeps_its_scores() {
        let own = hits(&[(1, 0.31), (2, 0.0)]);
        assert_eq!(rank(own.clone(), &[]), (own, 0));
    }
}
