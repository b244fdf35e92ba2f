//! Finds the mail address around an `@`.

use std::ops::Range;

use crate::view::{ZeroPaddedPartialText, is_word_byte};

/// The most labels of a domain that are read.
const MAX_DOMAIN_LABELS: usize = 8;
/// With spaces around the `@` or after `。`, only these count: `x @ self.weight` is a product of matrices.
const COMMON_TOP_LEVEL_DOMAINS: [&str; 6] = ["com", "cn", "net", "org", "edu", "gov"];

pub fn find_around(view: &ZeroPaddedPartialText<'_>, at: usize) -> Option<Range<usize>> {
    let mut local_part = local_part_before(view, at);
    let is_spaced = local_part.end < at;
    let start = local_part.find(|offset| view.at(*offset).is_ascii_alphanumeric())?;
    if is_spaced && view.at(at + 1) != b' ' {
        return None;
    }

    let mut label = at + 1 + usize::from(is_spaced);
    let mut end = None;
    for _ in 1..MAX_DOMAIN_LABELS {
        let dot = view.run_end(label, |byte| {
            byte.is_ascii_alphanumeric() || b"-_".contains(&byte)
        });
        // A Chinese keyboard types `。` for a dot, but it also ends the sentence after an address.
        let is_wide = view.matches_at(dot, "。");
        if dot == label || !is_wide && view.at(dot) != b'.' {
            break;
        }
        label = dot + if is_wide { "。".len() } else { 1 };
        let letters = view.run_end(label, |byte| byte.is_ascii_alphabetic()) - label;
        let is_ending = |ending: &&str| ending.len() == letters && view.matches_at(label, ending);
        if COMMON_TOP_LEVEL_DOMAINS.iter().any(is_ending) || letters > 1 && !is_spaced && !is_wide {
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

/// What would be the local part of an address, if an `@` stood at this offset.
pub fn local_part_before(view: &ZeroPaddedPartialText<'_>, at: usize) -> Range<usize> {
    let end = at - usize::from(view.before(at) == b' ');
    view.run_start(end, is_word_byte)..end
}
