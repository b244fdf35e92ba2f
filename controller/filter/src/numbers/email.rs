//! Finds the mail address around an `@`.

use std::ops::Range;

use crate::view::{View, is_in_word};

/// The most labels of a domain that are read.
const LABELS: usize = 8;
/// With spaces around the `@` or after `。`, only these count: `x @ self.weight` is a product of matrices.
const COMMON_ENDINGS: [&str; 6] = ["com", "cn", "net", "org", "edu", "gov"];

pub fn around(view: &View<'_>, at: usize) -> Option<Range<usize>> {
    let mut name = name_before(view, at);
    let is_spaced = name.end < at;
    let start = name.find(|place| view.at(*place).is_ascii_alphanumeric())?;
    if is_spaced && view.at(at + 1) != b' ' {
        return None;
    }

    let (mut label, mut end) = (at + 1 + usize::from(is_spaced), None);
    for _ in 1..LABELS {
        let dot = view.forward(label, |byte| {
            byte.is_ascii_alphanumeric() || b"-_".contains(&byte)
        });
        // A Chinese keyboard types `。` for a dot, but it also ends the sentence after an address.
        let is_wide = view.has(dot, "。");
        if dot == label || !is_wide && view.at(dot) != b'.' {
            break;
        }
        label = dot + if is_wide { "。".len() } else { 1 };
        let letters = view.forward(label, |byte| byte.is_ascii_alphabetic()) - label;
        let is_ending = |ending: &&str| ending.len() == letters && view.has(label, ending);
        if COMMON_ENDINGS.iter().any(is_ending) || letters > 1 && !is_spaced && !is_wide {
            end = Some(label + letters);
        } else if is_wide && end.is_some() {
            break;
        }
    }
    Some(start..end?)
}

/// One spelling for all ways to write the same address.
pub fn normalize(address: &[u8]) -> String {
    let address = String::from_utf8_lossy(address).to_ascii_lowercase();
    address.replace(' ', "").replace('。', ".")
}

/// What would be the name of an address, if an `@` stood at this place.
pub fn name_before(view: &View<'_>, at: usize) -> Range<usize> {
    let end = at - usize::from(view.before(at) == b' ');
    view.back(end, is_in_word)..end
}
