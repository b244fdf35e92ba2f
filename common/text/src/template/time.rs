//! `strftime_now`: the date in a prompt, in the forms of Python's `strftime`.

use jiff::Timestamp;
use jiff::fmt::strtime;

/// The directives that mean the same to jiff as to Python.
const COMPATIBLE_STRFTIME_DIRECTIVES: &str = "YymdejHIpMSbhBaAuwFDTRUWVG%";

/// Formats a time (UTC) with the directives of Python's `strftime`.
pub(super) fn strftime(format: &str, now_ms: u64) -> Result<String, String> {
    let mut translated = String::new();
    let mut chars = format.chars().peekable();
    while let Some(c) = chars.next() {
        if c != '%' {
            translated.push(c);
            continue;
        }
        // `%-d` is `%d` without padding.
        let flag = chars.next_if_eq(&'-');
        match chars.next() {
            Some(directive) if COMPATIBLE_STRFTIME_DIRECTIVES.contains(directive) => {
                translated.push('%');
                translated.extend(flag);
                translated.push(directive);
            }
            Some('f') => translated += "%6f",
            Some('c') => translated += "%a %b %e %T %Y",
            Some('x') => translated += "%D",
            Some('X') => translated += "%T",
            // Python's naive times have no time zone.
            Some('Z' | 'z') => {}
            other => {
                let directive = String::from_iter(other);
                return Err(format!("strftime_now does not support %{directive}"));
            }
        }
    }
    Timestamp::from_millisecond(now_ms as i64)
        .and_then(|now| strtime::format(translated, now))
        .map_err(|error| format!("strftime_now: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_directive_gives_what_python_gives() {
        for (format, expected) in [
            (
                "%Y %y %m %d %e %j %H %I %p %M %S %f",
                "2024 24 03 03  3 063 00 12 AM 05 09 040000",
            ),
            (
                "%b %h %B %a %A %u %w %U %W %V %G",
                "Mar Mar March Sun Sunday 7 0 09 09 09 2024",
            ),
            (
                "%F %D %T %R %c %x %X%z%Z %%f",
                "2024-03-03 03/03/24 00:05:09 00:05 Sun Mar  3 00:05:09 2024 03/03/24 00:05:09 %f",
            ),
            (
                "%Y年%-m月%-d日 %-e %-j %-H %-I %-B",
                "2024年3月3日 3 63 0 12 March",
            ),
        ] {
            assert_eq!(strftime(format, 1_709_424_309_040).unwrap(), expected);
        }
        assert!(strftime("100 %", 0).is_err());
    }
}
