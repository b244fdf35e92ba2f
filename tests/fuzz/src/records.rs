//! Files of lines that a controller reads in its own process: batches, training data and word lists.

use std::collections::BTreeSet;
use std::sync::Arc;

use izar_documents::training::{self, TrainingRecord};
use izar_documents::word_list;
use izar_filter::{FilterDirection, FilterFindings, TextFilter, TextSyntax, WordList};

use crate::borrowed::batch::{self, BatchInputRequest};
use crate::borrowed::labels::BatchErrorDetail;
use crate::{first_line, parts};

/// The longest line of a batch, without its images and with them. Small, so that inputs reach them.
const LINE_BYTES: usize = 200;
const IMAGE_LINE_BYTES: usize = 400;

/// The first line names the kind of file.
pub fn records(input: &[u8]) {
    match first_line(input) {
        (b"batch", file) => batch(file),
        (b"train", file) => training(file),
        (b"words", rest) => {
            let mut parts = parts(rest);
            let list = parts.next().unwrap_or_default();
            words(list, &String::from_utf8_lossy(parts.next().unwrap_or(list)));
        }
        _ => {}
    }
}

fn batch(file: &[u8]) {
    let whole = read_batch(file, usize::MAX);
    assert_eq!(read_batch(file, 1 + file.len() % 13), whole);

    let (requests, faults) = whole;
    assert!(!requests.is_empty() || !faults.is_empty());
    let mut ids = BTreeSet::new();
    for (index, request) in (0..).zip(&requests) {
        assert!(request.index == index && ids.insert(&request.custom_id));
        assert!(request.body.starts_with('{') && !request.body.contains(['\r', '\n']));
    }
}

fn read_batch(file: &[u8], piece_bytes: usize) -> (Vec<BatchInputRequest>, Vec<BatchErrorDetail>) {
    let mut reader = batch::BatchInputParser::new("/v1/embeddings", LINE_BYTES, IMAGE_LINE_BYTES);
    let mut requests = Vec::new();
    for piece in file.chunks(piece_bytes) {
        requests.extend(reader.push(piece, false));
    }
    requests.extend(reader.push(&[], true));
    (requests, reader.errors)
}

fn training(bytes: &[u8]) {
    let Ok(file) = training::TrainingFileText::new(bytes, |_| Ok::<_, training::Error>(())) else {
        return;
    };
    let read = file.for_each_record(&mut |record| {
        if let TrainingRecord::Conversation(messages) = record {
            assert!(!messages[0].is_target);
            assert!(messages.iter().any(|message| message.is_target));
        }
        Ok(())
    });
    assert!(file.longest_record_bytes().is_ok() || read.is_err());
}

/// A list, and a text that is screened with it. The verdict must not depend on how the text is cut.
fn words(file: &[u8], text: &str) {
    let Ok(original) = word_list::decode(file, None) else {
        return;
    };
    let tidy = word_list::normalize(&original);
    // Every ambiguity is either a warning or a reason to refuse the list.
    assert_eq!(
        tidy.check_doubts().is_ok(),
        tidy.warnings().len() == tidy.describe_ambiguities().len()
    );
    let Ok(list) = WordList::parse_with_line_numbers(&tidy.text, &tidy.source_lines).map(Arc::new)
    else {
        return;
    };
    for syntax in [TextSyntax::Plain, TextSyntax::Json] {
        let screen = || TextFilter::new(list.clone(), FilterDirection::Output, syntax);
        let mut expected = FilterFindings::default();
        let whole = screen().check(text, &mut expected);

        let mut screen = screen();
        let mut findings = FilterFindings::default();
        let mut shown = String::new();
        for character in text.split_inclusive(|_| true) {
            shown += &screen.push(character, &mut findings);
        }
        shown += &screen.finish(&mut findings);
        assert_eq!((shown, findings), (whole, expected));
    }
}
