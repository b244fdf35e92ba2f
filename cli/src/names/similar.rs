//! Finds the name that somebody probably meant. Pure.

/// A shorter name is one typo away from too many others.
const MIN_CHARS_FOR_ONE_TYPO: usize = 3;
/// From this length on, a name may have two typos.
const MIN_CHARS_FOR_TWO_TYPOS: usize = 8;

/// `; did you mean risk?`, or nothing if no name is close.
pub fn did_you_mean<'a>(typed: &str, names: impl Iterator<Item = &'a str>) -> String {
    closest_name(typed, names).map_or_else(String::new, |name| format!("; did you mean {name}?"))
}

/// Like [`did_you_mean`], for a name that was just created. `ward2` beside `ward1` is no typo.
pub fn did_you_mean_for_new<'a>(typed: &str, names: impl Iterator<Item = &'a str>) -> String {
    let stem = |name: &str| name.replace(|c: char| c.is_ascii_digit(), "");
    did_you_mean(typed, names.filter(|name| stem(name) != stem(typed)))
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
        let hints = ["ward2", "wrad1"].map(|typed| did_you_mean_for_new(typed, NAMES.into_iter()));
        assert_eq!(hints, ["", "; did you mean ward1?"]);
    }
}
