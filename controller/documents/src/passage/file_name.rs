//! Finds the words of a file's name that are worth searching.
//!
//! What scanners and office programs call a file says nothing. If it counted, `scan0012.pdf` would match a
//! question about a CT scan with all of its passages.

/// More of a name is ignored.
const MAX_FILE_NAME_BYTES: usize = 255;

/// Without a word beside it, a shorter number is a counter.
const MIN_FILE_NAME_NUMBER_DIGITS: usize = 3;

const GENERIC_FILE_NAME_WORDS: &str = "scan scanned img image dsc photo picture screenshot doc document file untitled unnamed new copy of \
    final draft tmp temp download upload attachment export output data text page book sheet presentation microsoft \
    word excel docx xlsx pdf";

/// Longer ones come first.
const GENERIC_CHINESE_FILE_NAME_WORDS: &str = "扫描全能王 演示文稿 扫描件 工作簿 工作表 未命名 无标题 扫描 新建 文本 文档 文件 副本 附件 微信 图片 照片 截图";

/// Returns the words of a name and its folders, with spaces between them. A meaningless name has none.
pub fn words(path: &str) -> String {
    let names = path.split('/').map(words_of_name);
    Vec::from_iter(names.filter(|words| !words.is_empty())).join(" ")
}

fn words_of_name(filename: &str) -> String {
    let is_extension = |extension: &str| {
        extension.len() <= 8 && extension.bytes().all(|byte| byte.is_ascii_alphabetic())
    };
    let stem = match filename.rsplit_once('.') {
        Some((stem, extension)) if is_extension(extension) => stem,
        _ => filename,
    };
    let stem = &stem[..stem.floor_char_boundary(MAX_FILE_NAME_BYTES)];
    let mut words: Vec<_> = stem.split(|c: char| !c.is_alphanumeric()).collect();
    if words.iter().all(|word| is_generic(word)) {
        let is_number = |word: &&str| {
            word.matches(char::is_numeric).count() >= MIN_FILE_NAME_NUMBER_DIGITS
                && word.matches(char::is_alphabetic).count() <= 1
        };
        words.retain(is_number);
        if words.is_empty() {
            return String::new();
        }
    } else {
        // As it is written, because a question may quote `ZY-0417`, and Chinese is segmented in context.
        let parts = words.iter().flat_map(|word| split_compound(word));
        words = [stem].into_iter().chain(parts).collect();
    }
    words.join(" ")
}

fn is_generic(word: &str) -> bool {
    let letters = word.to_lowercase().replace(char::is_numeric, "");
    let rest = GENERIC_CHINESE_FILE_NAME_WORDS
        .split(' ')
        .fold(letters, |rest, generic| rest.replace(generic, ""));
    rest.len() <= 1
        || GENERIC_FILE_NAME_WORDS
            .split(' ')
            .any(|generic| generic == rest)
}

/// The parts of `LeedsBranch` or `case4701`. A plain word has none, and neither has a hash.
fn split_compound(word: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut start = 0;
    for (last, (at, next)) in word.chars().zip(word.char_indices().skip(1)) {
        if (last.is_lowercase() && next.is_uppercase()) || last.is_numeric() != next.is_numeric() {
            parts.push(&word[start..at]);
            start = at;
        }
    }
    parts.push(&word[start..]);
    let is_hash = word.bytes().all(|byte| byte.is_ascii_hexdigit());
    if parts.len() == 1 || is_hash || !word.is_ascii() {
        parts.clear();
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_that_says_something_has_words() {
        for (name, expected) in [
            ("CT scan.pdf", "CT scan"),
            (
                "LeedsBranch_case4701.csv",
                "LeedsBranch_case4701 Leeds Branch case 4701",
            ),
            ("出院记录4701.docx", "出院记录4701"),
            ("doc-4701.md", "4701"),
            ("A4701.md", "A4701"),
            ("9f3a12c0.pdf", "9f3a12c0"),
            ("scan0012.pdf", ""),
            ("retail/new/scan0012.pdf", "retail"),
            ("Copy of Document (12).docx", ""),
            ("新建 Microsoft Word 文档 - 副本.docx", ""),
            ("", ""),
        ] {
            assert_eq!(words(name), expected);
        }
    }
}
