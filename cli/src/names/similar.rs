//! Finds the name that somebody probably meant. Pure.

/// A shorter name is one typo away from too many others.
const MIN_CHARS_FOR_ONE_TYPO: usize = 3;
/// From this length on, a name may have two typos.
const MIN_CHARS_FOR_TWO_TYPOS: usize = 8;

/// `; did you mean risk?`, or nothing if no name is close.
pub fn did_you_mean<'a>(typed: &str, names: impl Iterator<Item = &'a str>) -> String {
    closest_name(typed, names).map_or_else(String::new, |name| format!("; did you mean {name}?"))
}

/// Like [`did_you_mean`], for a name that was just created.
pub fn did_you_mean_for_new<'a>(typed: &str, names: impl Iterator<Item = &'a str>) -> String {
    did_you_mean(typed, meant_for_new(typed, names).into_iter())
}

/// The name that a new one may be a typo of. Neither `ward2` beside `ward1` nor `ward-b` beside `ward-a` is one.
pub fn meant_for_new<'a>(typed: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let stem = |name: &str| -> Vec<String> {
        name.split(|c: char| c.is_ascii_digit() || c.is_ascii_punctuation())
            .filter(|word| word.chars().count() >= MIN_CHARS_FOR_ONE_TYPO)
            .map(str::to_owned)
            .collect()
    };
    closest_name(typed, names.filter(|name| stem(name) != stem(typed)))
}

/// A typo is a wrong, missing or additional character, or two swapped ones. Case does not count.
fn closest_name<'a>(typed: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let length = typed.chars().count();
    let max_typos = match length {
        0..MIN_CHARS_FOR_ONE_TYPO => 0,
        MIN_CHARS_FOR_ONE_TYPO..MIN_CHARS_FOR_TWO_TYPOS => 1,
        _ => 2,
    };
    let lower = typed.to_lowercase();
    let (typos, _, name) = names
        .filter(|name| name.chars().count().abs_diff(length) <= max_typos)
        .map(|name| {
            (
                strsim::osa_distance(&lower, &name.to_lowercase()),
                name != typed,
                name,
            )
        })
        .min()?;
    (typos <= max_typos && name != typed).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 6] = ["risk", "risks", "hr", "cardiology", "ward1", "心内科指南"];

    #[test]
    fn only_a_close_name_is_suggested() {
        for (typed, meant) in [
            ("rsik", Some("risk")),
            ("HR", Some("hr")),
            ("kardiolgy", Some("cardiology")),
            ("心内科指男", Some("心内科指南")),
            ("ward2", Some("ward1")),
            ("risk", None),
            ("desk", None),
            ("pr", None),
            ("", None),
        ] {
            assert_eq!(closest_name(typed, NAMES.into_iter()), meant, "{typed}");
        }
    }

    #[test]
    fn a_new_name_may_differ_in_its_number() {
        let hints =
            ["ward2", "wardb", "wrad1"].map(|typed| did_you_mean_for_new(typed, NAMES.into_iter()));
        assert_eq!(
            hints,
            ["", "; did you mean ward1?", "; did you mean ward1?"]
        );
        assert_eq!(meant_for_new("ward-b", ["ward-a"].into_iter()), None);
    }
}
