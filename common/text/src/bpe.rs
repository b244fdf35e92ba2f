//! Byte-level BPE, as introduced by GPT-2, from the metadata of a GGUF file.
//!
//! GGUF contains the tokens and merges, but only the name of the rule that splits text into words
//! (`tokenizer.ggml.pre`). With a wrong rule a model answers slightly worse without any visible
//! cause, so an unknown name is an error. Source: llama.cpp `src/llama-vocab.cpp` and the
//! `tokenizer.json` files of the models named below.

use izar_formats::gguf::GgufFile;
use serde_json::{Value, json};

use crate::Error;
use crate::ggml::{TokenizerComponents, malformed};

/// The metadata key that names the rule.
const GGUF_PRE_TOKENIZER_KEY: &str = "tokenizer.ggml.pre";

/// The supported rules, by the names that an operator may choose.
const PRE_TOKENIZER_NAMES: [&str; 14] = [
    "gpt-2",
    "smollm",
    "llama-bpe",
    "qwen2",
    "qwen35",
    "deepseek-r1-qwen",
    "deepseek-llm",
    "deepseek-coder",
    "deepseek-v3",
    "gpt-4o",
    "glm4",
    "chatglm-bpe",
    "kimi-k2",
    "minimax-m2",
];

/// Reads the components of a `tokenizer.json` that are specific to byte-level BPE. `override_name` overrides the
/// pre-tokenizer that the file names.
pub(super) fn read_components(
    file: &GgufFile,
    override_name: Option<&str>,
) -> Result<TokenizerComponents, Error> {
    let unknown = |reason: String| Error::PreTokenizer {
        reason,
        known: PRE_TOKENIZER_NAMES.join(", "),
    };
    let rule = match override_name {
        Some(name) => PreTokenizerRule::by_name(name)
            .ok_or_else(|| unknown(format!("there is no pre-tokenizer `{name}`")))?,
        // Converters write `default` if they do not know the model; older ones write nothing.
        None if file.value(GGUF_PRE_TOKENIZER_KEY).is_none() => {
            return Err(unknown(format!("`{GGUF_PRE_TOKENIZER_KEY}` is missing")));
        }
        None => {
            let name = file.str(GGUF_PRE_TOKENIZER_KEY)?;
            PreTokenizerRule::by_name(name).ok_or_else(|| {
                unknown(format!(
                    "`{GGUF_PRE_TOKENIZER_KEY}` is `{name}`, which is not supported"
                ))
            })?
        }
    };
    let mut merges = Vec::new();
    for merge in file.strings("tokenizer.ggml.merges")? {
        // Spaces within tokens are written as `Ġ`, so the only real space separates the two tokens.
        let (left, right) = merge
            .split_once(' ')
            .ok_or_else(|| malformed("merges", format!("`{merge}` is not two tokens")))?;
        merges.push(json!([left, right]));
    }
    Ok(rule.with_merges(merges))
}

/// The tokenizer components for Kimi's merges.
pub(super) fn kimi_components(merges: Vec<Value>) -> TokenizerComponents {
    PreTokenizerRule::by_name("kimi-k2")
        .expect("it is a known rule")
        .with_merges(merges)
}

/// How text is prepared before merges apply.
struct PreTokenizerRule {
    normalizer: Value,
    splits: Vec<Value>,
    /// A word that is itself a token is used directly, without applying merges.
    ignore_merges: bool,
}

/// Shared by Llama 3 and Qwen 2, which differ only in how many digits form a number.
const PRE_TOKENIZER_WORDS_REGEX: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|";
const PUNCTUATION_AND_SPACE_REGEX: &str = r"| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";

/// Qwen 2's rule, in which combining marks count as letters.
const QWEN35_SPLIT_REGEX: &str = concat!(
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}",
    r"| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
);

const DEEPSEEK_V3_SPLIT_REGEX: &str = concat!(
    r##"[!"#$%&'()*+,\-./:;<=>?@\[\\\]^_`{|}~][A-Za-z]+|[^"##,
    "\r\n",
    r"\p{L}\p{P}\p{S}]?[\p{L}\p{M}]+| ?[\p{P}\p{S}]+[",
    "\r\n",
    r"]*|\s*[",
    "\r\n",
    r"]+|\s+(?!\S)|\s+"
);

/// Chinese, Japanese and Korean characters, as DeepSeek's first tokenizers define them.
const CJK_RUN_REGEX: &str = "[\u{4E00}-\u{9FA5}\u{800}-\u{4E00}\u{AC00}-\u{D7FF}]+";

/// Letters with upper and lower case, as DeepSeek's first tokenizers list them.
const CASED_LETTER_RANGES: &str = concat!(
    "A-Za-z\u{B5}\u{C0}-\u{D6}\u{D8}-\u{F6}\u{F8}-\u{1BA}\u{1BC}-\u{1BF}\u{1C4}-\u{293}\u{295}-\u{2AF}",
    "\u{370}-\u{373}\u{376}\u{377}\u{37B}-\u{37D}\u{37F}\u{386}\u{388}-\u{38A}\u{38C}\u{38E}-\u{3A1}",
    "\u{3A3}-\u{3F5}\u{3F7}-\u{481}\u{48A}-\u{52F}\u{531}-\u{556}\u{10A0}-\u{10C5}\u{13A0}-\u{13F5}",
    "\u{13F8}-\u{13FD}\u{1C90}-\u{1CBA}\u{1CBD}-\u{1CBF}\u{1D00}-\u{1D2B}\u{1D6B}-\u{1D77}\u{1D79}-\u{1D9A}",
    "\u{1E00}-\u{1F15}\u{1F18}-\u{1F1D}\u{1F20}-\u{1F45}\u{1F48}-\u{1F4D}\u{1F50}-\u{1F57}\u{1F59}\u{1F5B}",
    "\u{1F5D}\u{1F5F}-\u{1F7D}\u{1F80}-\u{1FB4}\u{1FB6}-\u{1FBC}\u{1FBE}\u{1FC2}-\u{1FC4}\u{1FC6}-\u{1FCC}",
    "\u{1FD0}-\u{1FD3}\u{1FD6}-\u{1FDB}\u{1FE0}-\u{1FEC}\u{1FF2}-\u{1FF4}\u{1FF6}-\u{1FFC}\u{2102}\u{2107}",
    "\u{210A}-\u{2113}\u{2115}\u{2119}-\u{211D}\u{2124}\u{2126}\u{2128}\u{212A}-\u{212D}\u{212F}-\u{2134}",
    "\u{2139}\u{213C}-\u{213F}\u{2145}-\u{2149}\u{214E}\u{2183}\u{2184}\u{2C00}-\u{2C7B}\u{2C7E}-\u{2CE4}",
    "\u{2CEB}-\u{2CEE}\u{2CF2}\u{2CF3}\u{A640}-\u{A66D}\u{A680}-\u{A69B}\u{A722}-\u{A76F}\u{A771}-\u{A787}",
    "\u{A78B}-\u{A78E}\u{AB70}-\u{ABBF}\u{FB00}-\u{FB06}\u{FB13}-\u{FB17}\u{FF21}-\u{FF3A}\u{FF41}-\u{FF5A}",
    "\u{10400}-\u{1044F}\u{104B0}-\u{104D3}\u{104D8}-\u{104FB}\u{10C80}-\u{10CB2}\u{10CC0}-\u{10CF2}",
    "\u{118A0}-\u{118DF}\u{1E900}-\u{1E943}",
);

/// The split regex of GPT-4o, where a capital letter begins a word. `except` narrows the classes of letters, and
/// `after_punctuation` may follow punctuation.
fn cased_words_regex(except: &str, after_punctuation: &str) -> String {
    let upper = format!(r"[^\r\n\p{{L}}\p{{N}}]?[\p{{Lu}}\p{{Lt}}\p{{Lm}}\p{{Lo}}\p{{M}}{except}]");
    let lower = format!(r"[\p{{Ll}}\p{{Lm}}\p{{Lo}}\p{{M}}{except}]");
    let suffix = "(?i:'s|'t|'re|'ve|'m|'ll|'d)?";
    let rest = PUNCTUATION_AND_SPACE_REGEX.replacen(r"\r\n", after_punctuation, 1);
    format!(r"{upper}*{lower}+{suffix}|{upper}+{lower}*{suffix}|\p{{N}}{{1,3}}{rest}")
}

impl PreTokenizerRule {
    fn with_merges(self, merges: Vec<Value>) -> TokenizerComponents {
        TokenizerComponents {
            normalizer: self.normalizer,
            pre_tokenizer: json!({"type": "Sequence", "pretokenizers": self.splits}),
            decoder: json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": true}),
            merges,
            ignore_merges: self.ignore_merges,
            byte_fallback: false,
            unk_token: None,
        }
    }

    fn by_name(name: &str) -> Option<Self> {
        let split = |regex: &str| json!({"type": "Split", "pattern": {"Regex": regex}, "behavior": "Isolated", "invert": false});
        let bytes = |use_regex: bool| json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": use_regex});
        let digits = json!({"type": "Digits", "individual_digits": true});
        let rule = |splits| Self {
            normalizer: Value::Null,
            splits,
            ignore_merges: false,
        };
        Some(match name {
            "gpt-2" | "gpt2" => rule(vec![bytes(true)]),
            "smollm" => rule(vec![digits, bytes(true)]),
            "llama-bpe" | "llama-v3" | "llama3" | "glm4" | "glm5" | "chatglm-bpe" => Self {
                ignore_merges: true,
                ..rule(vec![
                    split(&format!(
                        r"{PRE_TOKENIZER_WORDS_REGEX}\p{{N}}{{1,3}}{PUNCTUATION_AND_SPACE_REGEX}"
                    )),
                    bytes(false),
                ])
            },
            "qwen2" | "deepseek-r1-qwen" => Self {
                normalizer: json!({"type": "NFC"}),
                ..rule(vec![
                    split(&format!(
                        r"{PRE_TOKENIZER_WORDS_REGEX}\p{{N}}{PUNCTUATION_AND_SPACE_REGEX}"
                    )),
                    bytes(false),
                ])
            },
            "qwen35" => Self {
                splits: vec![split(QWEN35_SPLIT_REGEX), bytes(false)],
                ..Self::by_name("qwen2")?
            },
            "gpt-4o" => Self {
                ignore_merges: true,
                ..rule(vec![split(&cased_words_regex("", r"\r\n/")), bytes(false)])
            },
            "minimax-m2" => rule(Self::by_name("gpt-4o")?.splits),
            "kimi-k2" => {
                let words = cased_words_regex(r"&&[^\p{Han}]", r"\r\n");
                Self {
                    ignore_merges: true,
                    ..rule(vec![split(&format!(r"\p{{Han}}+|{words}")), bytes(false)])
                }
            }
            "deepseek-llm" => rule(vec![
                split(r"[\r\n]"),
                split(&format!(r"\s?[{CASED_LETTER_RANGES}]+")),
                split(
                    "\\s?[!-/:-~\u{FF01}-\u{FF0F}\u{FF1A}-\u{FF5E}\u{2018}-\u{201F}\u{3000}-\u{3002}]+",
                ),
                split(r"\s+$"),
                split(CJK_RUN_REGEX),
                digits,
                bytes(false),
            ]),
            "deepseek-coder" => rule(vec![
                split(r"[\r\n]"),
                split(r"\s?\p{L}+"),
                split(r"\s?\p{P}+"),
                split(CJK_RUN_REGEX),
                digits,
                bytes(false),
            ]),
            // llama.cpp's converter gives the tokenizer of DeepSeek-V4 the second name.
            "deepseek-v3" | "joyai-llm" => rule(vec![
                split(r"\p{N}{1,3}"),
                split("[一-龥぀-ゟ゠-ヿ]+"),
                split(DEEPSEEK_V3_SPLIT_REGEX),
                bytes(false),
            ]),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use tokenizers::{OffsetReferential, OffsetType, PreTokenizedString, PreTokenizer};

    use super::*;

    fn check(rule: &str, text: &str, expected: &[&str]) {
        let json = json!({"type": "Sequence", "pretokenizers": PreTokenizerRule::by_name(rule).unwrap().splits});
        let splitter: tokenizers::PreTokenizerWrapper = serde_json::from_value(json).unwrap();
        let mut split = PreTokenizedString::from(text);
        splitter.pre_tokenize(&mut split).unwrap();
        let words: Vec<String> = split
            .get_splits(OffsetReferential::Original, OffsetType::Byte)
            .into_iter()
            .map(|(word, ..)| word.replace('Ġ', " ").replace('Ċ', "\n"))
            .collect();
        assert_eq!(words, expected, "{rule}: {text}");
    }

    #[test]
    fn each_rule_splits_words_and_numbers_its_own_way() {
        check(
            "gpt2",
            "It's 1234 ok\n\n x",
            &["It", "'s", " 1234", " ok", "\n\n", " x"],
        );
        check("smollm", "a 12 b", &["a", " ", "1", "2", " b"]);
        check(
            "llama-bpe",
            "It's 1234!\n x",
            &["It", "'s", " ", "123", "4", "!\n", " x"],
        );
        check("qwen2", "12 (a)", &["1", "2", " (", "a", ")"]);
        // A vowel sign stays with its letter. Words are shown as bytes.
        check("qwen35", "हि 12", &["à¤¹à¤¿", " ", "1", "2"]);
        // This rule's punctuation includes ASCII letters next to other characters.
        check(
            "deepseek-llm",
            "It 12, a\n!",
            &["It", " ", "1", "2", ",", " a", "\n", "!"],
        );
        check(
            "deepseek-coder",
            "x += 12;\n",
            &["x", " += ", "1", "2", ";", "\n"],
        );
        check("glm4", "getId 1234", &["getId", " ", "123", "4"]);
        for rule in ["gpt-4o", "minimax-m2"] {
            check(
                rule,
                "it's getId;\n/1",
                &["it's", " get", "Id", ";\n/", "1"],
            );
        }
        check("kimi-k2", "a中b;\n/", &["a", "ä¸Ń", "b", ";\n", "/"]);
        check("joyai-llm", "12345 a.b", &["123", "45", " a", ".b"]);
        check(
            "deepseek-v3",
            "12345 a.b\n",
            &["123", "45", " a", ".b", "\n"],
        );
    }

    #[test]
    fn a_file_without_a_known_rule_is_refused_until_one_is_chosen() {
        let file = |pre: Option<&str>| {
            let writer =
                izar_formats::gguf::GgufWriter::default().key("tokenizer.ggml.merges", ["a b"]);
            let writer = if let Some(pre) = pre {
                writer.key(GGUF_PRE_TOKENIZER_KEY, pre)
            } else {
                writer
            };
            GgufFile::from_bytes(writer.finish()).unwrap()
        };
        for (pre, said) in [
            (None, "is missing"),
            (Some("default"), "`default`"),
            (Some("tekken"), "`tekken`"),
        ] {
            let error = read_components(&file(pre), None).err().unwrap().to_string();
            let wanted = [said, "--pre-tokenizer", "llama-bpe, qwen2"];
            assert!(wanted.iter().all(|part| error.contains(part)), "{error}");
            assert!(read_components(&file(pre), Some("qwen2")).is_ok());
        }
        let error = read_components(&file(None), Some("tekken"))
            .err()
            .unwrap()
            .to_string();
        assert!(
            error.contains("there is no pre-tokenizer `tekken`"),
            "{error}"
        );
        assert!(
            PRE_TOKENIZER_NAMES
                .iter()
                .all(|name| PreTokenizerRule::by_name(name).is_some())
        );
    }
}
