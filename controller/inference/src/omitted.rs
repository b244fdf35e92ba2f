//! What Izar left out of a request in order to answer it.
//!
//! Agent frameworks send things that their users cannot switch off, so a refusal would end the
//! session. Each omission is named in a response header and in the trace instead, by its field and
//! its kind, never by its content. Pure.

/// The most omissions that are named; others are counted. Proxies allow about 4 KB for all headers.
const NAMED: usize = 24;

/// The most of one kind, so that the images of a long session leave room for the others.
const NAMED_OF_KIND: usize = 8;

/// The longest kind. It may be a `type` that the client wrote.
const KIND_CHARS: usize = 40;

/// The omissions of one request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Omitted {
    /// Fields and kinds.
    named: Vec<(String, String)>,
    more: usize,
}

impl Omitted {
    /// Notes an omission. `field` is a path of our own words and indexes.
    pub fn add(&mut self, field: &str, kind: &str) {
        let plain = |c: char| {
            if c.is_ascii_alphanumeric() || "$-.".contains(c) {
                c
            } else {
                '_'
            }
        };
        let kind = izar_common::key_text::redact(kind);
        let kind: String = kind.chars().take(KIND_CHARS).map(plain).collect();
        let same = self
            .named
            .iter()
            .filter(|(_, other)| *other == kind)
            .count();
        if self.named.len() < NAMED && same < NAMED_OF_KIND {
            self.named.push((field.to_owned(), kind));
        } else {
            self.more += 1;
        }
    }

    /// Each omission as `field=kind`, and `more=N` if not all are named.
    pub fn entries(&self) -> Vec<String> {
        let named = self
            .named
            .iter()
            .map(|(field, kind)| format!("{field}={kind}"));
        let more = (self.more > 0).then(|| format!("more={}", self.more));
        named.chain(more).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_is_short_and_plain_whatever_the_client_sends() {
        let mut omitted = Omitted::default();
        assert!(omitted.entries().is_empty());

        (0..100).for_each(|_| omitted.add("input[0]", "image"));
        (0..100).for_each(|i| omitted.add("tools[0]", &format!("{i}\r\n,=图").repeat(50)));
        let header = omitted.entries().join(", ");
        assert!(header.chars().all(|c| c == ' ' || c.is_ascii_graphic()));
        assert_eq!(header.matches("=image").count(), NAMED_OF_KIND);
        assert_eq!(header.matches(',').count(), NAMED);
        assert!(
            header.ends_with(", more=176") && header.len() < 2048,
            "{header}"
        );
    }
}
