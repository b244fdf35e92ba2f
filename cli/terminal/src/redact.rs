//! Removes everything that looks like a secret from a text: values of settings with names like
//! `password`, API keys and bearer tokens, private keys, passwords in URLs, and 64 hexadecimal
//! digits unless they are clearly a hash. Pure.
//!
//! If in doubt, it removes too much: everything after the name of a secret, up to the end of the
//! quotes, brackets or line. Names, paths and counts remain.

const REDACTED_PLACEHOLDER: &str = "(redacted)";
/// The value of a setting is secret if its name contains one of these, unless the value is a path.
const SECRET_NAME_PARTS: [&str; 8] = [
    "secret",
    "password",
    "passwd",
    "passphrase",
    "token",
    "apikey",
    "api_key",
    "authorization",
];
/// Beginnings of paths. Other values with a slash may be secrets, because one in 64 base64 texts
/// begins with one.
const UNREDACTED_FILE_PATH_PREFIXES: [&str; 12] = [
    "/etc/", "/var/", "/run/", "/srv/", "/opt/", "/usr/", "/home/", "/root/", "/tmp/", "/mnt/",
    "/data/", "/dev/",
];
/// The prefix of Izar's API keys.
const API_KEY_PREFIX: &str = "sk-izar-";
/// A number after a name that contains this is a count, such as `prompt_tokens`.
const UNREDACTED_COUNT_NAME_SUBSTRING: &str = "token";
/// JSON keys in listings whose values are public hashes.
const PUBLIC_HASH_JSON_KEYS: [&str; 3] = ["revision", "hash", "digest"];
/// Number of digits in a key file.
const KEY_FILE_HEX_DIGITS: usize = 64;
/// Characters that end a value without quotes.
const UNQUOTED_SECRET_TERMINATORS: [char; 8] = [' ', '\t', '\n', ',', ';', '}', ']', ')'];

/// Returns the text without anything that looks like a secret.
pub fn redact(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    // Private keys and open values hide every line until they end.
    let mut in_key = false;
    let mut open = None;
    for mut line in text.split_inclusive('\n') {
        if line.contains("-----BEGIN ") && line.contains("PRIVATE KEY") {
            in_key = true;
            out += REDACTED_PLACEHOLDER;
            out.push('\n');
        }
        if !in_key {
            if let Some(value) = &mut open {
                match find_value_end(value, line) {
                    Some(at) => line = &line[at..],
                    None => continue,
                }
            }
            open = self::redact_line(line, &mut out);
        }
        if line.contains("-----END ") {
            in_key = false;
        }
    }
    out
}

/// A value that spans several lines.
enum MultilineRedactionState {
    Quotes(&'static str),
    /// Number of open brackets.
    Brackets(usize),
    /// A list of arguments has a line for each.
    NextLine,
}

impl MultilineRedactionState {
    /// Detects the beginning of such a value, and returns its length.
    fn detect_start(value: &str) -> Option<(Self, usize)> {
        let quotes = ["\"\"\"", "'''"]
            .into_iter()
            .find(|quotes| value.starts_with(quotes));
        match quotes {
            Some(quotes) => Some((Self::Quotes(quotes), quotes.len())),
            None => value
                .starts_with(['[', '{'])
                .then_some((Self::Brackets(0), 0)),
        }
    }
}

/// Where a value from an earlier line ends.
fn find_value_end(open: &mut MultilineRedactionState, text: &str) -> Option<usize> {
    let depth = match open {
        MultilineRedactionState::Quotes(quotes) => {
            return text.find(*quotes).map(|at| at + quotes.len());
        }
        MultilineRedactionState::NextLine => return Some(text.trim_end().len()),
        MultilineRedactionState::Brackets(depth) => depth,
    };
    let mut quote = None;
    let mut escaped = false;
    for (at, c) in text.char_indices() {
        match quote {
            Some(_) if escaped => escaped = false,
            Some('"') if c == '\\' => escaped = true,
            Some(q) if q == c => quote = None,
            Some(_) => {}
            None if c == '"' || c == '\'' => quote = Some(c),
            None if c == '[' || c == '{' => *depth += 1,
            None if c == ']' || c == '}' => {
                *depth = depth.saturating_sub(1);
                if *depth == 0 {
                    return Some(at + 1);
                }
            }
            None => {}
        }
    }
    None
}

/// Adds the public part of a line to `out`. Returns a value that continues on the next line.
fn redact_line(line: &str, out: &mut String) -> Option<MultilineRedactionState> {
    let line = redact_url_credentials(line);
    let has_public_hash = PUBLIC_HASH_JSON_KEYS.iter().any(|key| {
        line.trim_start()
            .to_ascii_lowercase()
            .starts_with(&format!("\"{key}\""))
    });
    let mut rest = &line[..];
    while let Some(SecretFieldMatch { value_start, name }) = find_secret_name(rest) {
        *out += &redact_words(&rest[..value_start], has_public_hash);
        rest = &rest[value_start..];
        if name.starts_with("__") && rest.trim().is_empty() {
            *out += REDACTED_PLACEHOLDER;
            return Some(MultilineRedactionState::NextLine);
        }
        if let Some((mut open, opener_len)) = MultilineRedactionState::detect_start(rest) {
            *out += REDACTED_PLACEHOLDER;
            match find_value_end(&mut open, &rest[opener_len..]) {
                Some(at) => rest = &rest[opener_len + at..],
                None => return Some(open),
            }
            continue;
        }
        let quote = rest.chars().next().filter(|c| ['"', '\''].contains(c));
        let value = match quote {
            Some(quote) => quoted_prefix(rest, quote),
            None => Some(&rest[..rest.find(UNQUOTED_SECRET_TERMINATORS).unwrap_or(rest.len())]),
        };
        match value {
            Some(value) if is_public(value, &name) => *out += value,
            Some(value) if quote.is_some() => {
                let quote = &value[..1];
                *out += &format!("{quote}{REDACTED_PLACEHOLDER}{quote}");
            }
            _ => {
                *out += REDACTED_PLACEHOLDER;
                rest = if rest.ends_with('\n') { "\n" } else { "" };
                break;
            }
        }
        rest = &rest[value.map_or(0, str::len)..];
    }
    *out += &redact_words(rest, has_public_hash);
    None
}

/// The name of a secret in a line.
struct SecretFieldMatch {
    /// The byte offset at which the secret's value begins.
    value_start: usize,
    /// In lower case, with underscores for dashes.
    name: String,
}

/// Finds the name of a secret followed by `=` or `:`, or a flag for one.
fn find_secret_name(text: &str) -> Option<SecretFieldMatch> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    let lower = text.to_ascii_lowercase();
    let mut rest = &lower[..];
    while let Some(start) = rest.find(is_name) {
        rest = &rest[start..];
        let (name, after) = rest.split_at(rest.find(|c| !is_name(c)).unwrap_or(rest.len()));
        rest = after;
        // Names in headers have dashes.
        let name = name.replace('-', "_");
        if SECRET_NAME_PARTS.iter().any(|secret| name.contains(secret)) {
            let value = after.trim_start_matches(['"', '\'', '\\', ' ', '\t']);
            if value.starts_with(['=', ':']) {
                let value = value.trim_start_matches(['=', ':', '>', ' ', '\t']);
                return Some(SecretFieldMatch {
                    value_start: text.len() - value.len(),
                    name,
                });
            }
            if name.starts_with("__")
                && SECRET_NAME_PARTS
                    .iter()
                    .any(|secret| name.ends_with(secret))
            {
                let value = after
                    .trim_start_matches(['"', '\''])
                    .trim_start_matches([',', ' ']);
                return Some(SecretFieldMatch {
                    value_start: text.len() - value.len(),
                    name,
                });
            }
        }
    }
    None
}

/// The quoted string at the beginning of a text, with its quotes, or `None` if it does not end
/// there.
fn quoted_prefix(text: &str, quote: char) -> Option<&str> {
    let mut escaped = false;
    for (at, c) in text.char_indices().skip(1) {
        match c {
            _ if escaped => escaped = false,
            '\\' if quote == '"' => escaped = true,
            c if c == quote => {
                let (value, after) = text.split_at(at + 1);
                // In a shell, text right after the quotes belongs to the value.
                return (after.is_empty() || after.starts_with(UNQUOTED_SECRET_TERMINATORS))
                    .then_some(value);
            }
            _ => {}
        }
    }
    None
}

/// Values that are not secret: paths, counts, and empty values in JSON.
fn is_public(value: &str, name: &str) -> bool {
    let bare = value.trim_matches(['"', '\'']);
    let is_count = name.contains(UNREDACTED_COUNT_NAME_SUBSTRING) && value.parse::<f64>().is_ok();
    is_count || is_path(bare) || ["null", "true", "false", ""].contains(&bare)
}

fn is_path(value: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
    UNREDACTED_FILE_PATH_PREFIXES
        .iter()
        .any(|root| value.starts_with(root))
        && value.chars().all(plain)
}

/// The length of an escape sequence at the beginning of a text, such as `\n` in a JSON string. The
/// text after it is a new word.
fn escape_len(text: &str) -> Option<usize> {
    let after = text.strip_prefix('\\')?;
    match after.chars().next()? {
        'u' => (after.len() >= 5 && after.is_char_boundary(5)).then_some(6),
        c => "nrtbf\"\\/".contains(c).then_some(2),
    }
}

/// Removes user names and passwords from URLs.
fn redact_url_credentials(line: &str) -> String {
    let mut out = String::with_capacity(line.len());
    let mut rest = line;
    while let Some(at) = rest.find("://") {
        let (before, after) = rest.split_at(at + 3);
        out += before;
        let host = after
            .find(|c: char| c.is_whitespace() || "/\"'<>".contains(c))
            .unwrap_or(after.len());
        rest = match after[..host].rfind('@') {
            Some(user) => {
                out += REDACTED_PLACEHOLDER;
                &after[user..]
            }
            None => after,
        };
    }
    out + rest
}

/// Removes words that are secrets by themselves. With `has_public_hash`, a word of hexadecimal digits is public.
fn redact_words(text: &str, has_public_hash: bool) -> String {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    let mut follows_bearer = false;
    while let Some(c) = rest.chars().next() {
        if !is_word(c) {
            let (sign, after) = rest.split_at(escape_len(rest).unwrap_or(c.len_utf8()));
            out.push_str(sign);
            rest = after;
            continue;
        }
        let mut word = &rest[..rest.find(|c| !is_word(c)).unwrap_or(rest.len())];
        if follows_bearer {
            // A token may contain any character that does not end a value.
            word = &rest[..rest
                .find(|c: char| c.is_whitespace() || "\"',;".contains(c))
                .unwrap_or(rest.len())];
        }
        let is_hex_key =
            word.len() == KEY_FILE_HEX_DIGITS && word.bytes().all(|b| b.is_ascii_hexdigit());
        let is_secret = word.starts_with("sk-")
            || word.starts_with("SK_")
            || word.contains(API_KEY_PREFIX)
            || (is_hex_key && !has_public_hash)
            || follows_bearer;
        out += if is_secret {
            REDACTED_PLACEHOLDER
        } else {
            word
        };
        follows_bearer = word.eq_ignore_ascii_case("bearer");
        rest = &rest[word.len()..];
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, expected: &str) {
        assert_eq!(redact(text), expected);
    }

    #[test]
    fn the_argument_after_a_flag_for_a_secret_is_removed() {
        for text in [
            "vllm --max-tokens 8 --api-key hunter2",
            "['--max-tokens 8', '--hf-token', 'hunter2']",
            "[\n \"--api-key\",\n \"hunter2\",\n \"--max-tokens 8\"\n]",
        ] {
            let public = redact(text);
            assert!(
                !public.contains("hunter2") && public.contains("--max-tokens 8"),
                "{public}"
            );
        }
    }

    #[test]
    fn texts_that_look_like_secrets_are_removed() {
        let digits = "0a".repeat(32);
        check("key sk-izar-AbC_9-x failed\n", "key (redacted) failed\n");
        check(
            "Authorization: Bearer abc.def\n",
            "Authorization: (redacted)\n",
        );
        check(
            "sent bearer abcdef, then left",
            "sent bearer (redacted), then left",
        );
        check(
            "# password = \"hunter2\"\n",
            "# password = \"(redacted)\"\n",
        );
        check(
            "12:00:00 login password=hunter2, user=bob\n",
            "12:00:00 login password=(redacted)\n",
        );
        check(
            "{\"a\": 1, \"token\": \"x.y/z\"}\n",
            "{\"a\": 1, \"token\": \"(redacted)\"}\n",
        );
        check(
            "password = \"hunter2\"\nnode = \"c1\"\n",
            "password = \"(redacted)\"\nnode = \"c1\"\n",
        );
        check(&format!("pepper {digits}.\n"), "pepper (redacted).\n");
        let pem = "a\n-----BEGIN PRIVATE KEY-----\nMIIC\n-----END PRIVATE KEY-----\nb\n";
        check(pem, "a\n(redacted)\nb\n");
    }

    #[test]
    fn a_secret_is_found_by_its_name_anywhere_in_a_line() {
        check(
            "labels = { hf_token = \"hf_abcDEF\" }\n",
            "labels = { hf_token = \"(redacted)\" }\n",
        );
        let logged = "2026-11-27T12:00:00 host x: password = ";
        check(
            &format!("{logged}hunter2\n"),
            &format!("{logged}(redacted)\n"),
        );
        check(
            "Authorization: Basic dXNlcjpwYXNz\n",
            "Authorization: (redacted)\n",
        );
        check("{\"token\" : \"x9\"}\n", "{\"token\" : \"(redacted)\"}\n");
        check(
            "{\"a\": \"{\\\"token\\\":\\\"x9\\\"}\"}",
            "{\"a\": \"{\\\"token\\\":(redacted)",
        );
        check("password=correct horse\nb\n", "password=(redacted)\nb\n");
        check(
            "password = \"a\\\"b\" # c\n",
            "password = \"(redacted)\" # c\n",
        );
        check("password='it'\\''s' x\n", "password=(redacted)\n");
        check(
            "password = \"12345\"\nsecret = 12\n",
            "password = \"(redacted)\"\nsecret = (redacted)\n",
        );
        check("password = \"no end\nb\n", "password = (redacted)\nb\n");
        check(
            "http_proxy=http://bob:hunter2@proxy\n",
            "http_proxy=http://(redacted)@proxy\n",
        );
        check(
            "see https://a.b/c and http://u:p@d@e/f@g",
            "see https://a.b/c and http://(redacted)@e/f@g",
        );
    }

    #[test]
    fn values_that_only_look_like_paths_are_removed() {
        check(
            "AWS_SECRET_ACCESS_KEY=/wJalrXUtnFEMI/K7MDENG\n",
            "AWS_SECRET_ACCESS_KEY=(redacted)\n",
        );
        check(
            "secret = \".x9\"\npassword=/etc/a+b=\n",
            "secret = \"(redacted)\"\npassword=(redacted)\n",
        );
        check(
            "passphrase: x y\nX-Api-Key: abc\n",
            "passphrase: (redacted)\nX-Api-Key: (redacted)\n",
        );
    }

    #[test]
    fn text_after_an_escape_sequence_is_a_new_word() {
        let digits = "0a".repeat(32);
        check(
            "\"said: a\\nsk-izar-AbC\\n\"",
            "\"said: a\\n(redacted)\\n\"",
        );
        check(
            &format!("\"x\\n{digits}\\u000a{digits}\""),
            "\"x\\n(redacted)\\u000a(redacted)\"",
        );
        check("SK_AbC9", "(redacted)");
        check("prefix_sk-izar-AbC", "(redacted)");
        check("C:\\dir \\u1 \\", "C:\\dir \\u1 \\");
    }

    #[test]
    fn a_secret_with_several_lines_is_removed_completely() {
        check(
            "tokens = [\n  \"a]b\",\n  \"c\"\n]\nnode = 1\n",
            "tokens = (redacted)\nnode = 1\n",
        );
        check(
            "secrets = { a = [1], b = 2 }\nc\n",
            "secrets = (redacted)\nc\n",
        );
        check(
            "\"token\": {\n\"a\": [\n1]\n},\n\"b\": 1\n",
            "\"token\": (redacted),\n\"b\": 1\n",
        );
        for quotes in ["'''", "\"\"\""] {
            let text = format!("password = {quotes}\nhunter2\n{quotes}\nb\n");
            check(&text, "password = (redacted)\nb\n");
            check(
                &format!("password = {quotes}x{quotes} # b\n"),
                "password = (redacted) # b\n",
            );
        }
    }

    #[test]
    fn useful_information_remains() {
        let digits = "0a".repeat(32);
        let hash = format!("  \"revision\": \"{digits}\",\n");
        for text in [
            "[secrets]\npepper = \"/etc/izar/pepper\"\nmaster_key = \"master.key\"\n",
            "\"prompt_tokens\": 31,\n",
            "{\"prompt_tokens\": 31, \"token\": null, \"b\": 1}\n",
            "2026-11-27T12:00:00 c1 a step; tokens=5 ms=7 at https://c1:8443/x\n",
            "api_key_file = \"/etc/izar/pki/api.key\"\n",
            "izar_tokens_total{agent=\"a1\"} 7\n",
            &hash,
            "",
        ] {
            check(text, text);
        }
    }
}
