//! Finds passages by meaning and by words, in memory.
//!
//! Vectors are rounded to 8 bits, and a search compares the query with all of them. For 100,000 passages
//! that takes milliseconds. A graph such as HNSW would be faster for millions, but vectors reveal their
//! texts, so the index never goes to disk, and each controller would have to build the graph again after
//! every start. A graph also misses results under a filter, and keeps removed nodes.

mod fold;
mod words;

use std::collections::{BTreeMap, HashMap};

use wide::{i8x16, i16x16, i32x8};

use crate::passage::Passage;
use fold::fold;
use words::Words;

/// How many passages each kind of search contributes, or more if more results are wanted.
const CANDIDATES: usize = 100;

/// Beyond this many passages, a second thread scans half of the documents.
const PASSAGES_ALONE: usize = 20_000;

/// The passages of a document with their vectors.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Embedded {
    passages: Vec<Passage>,
    /// `[passages, dimensions]`. Only their directions matter.
    vectors: Vec<i8>,
    /// It is not stored.
    is_verbatim: bool,
}

/// Documents by a number that the caller chooses.
pub struct Index {
    documents: BTreeMap<u128, Document>,
    /// The documents by their numbers in `words`.
    slots: HashMap<u32, u128>,
    next_slot: u32,
    words: Words,
}

struct Document {
    slot: u32,
    embedded: Embedded,
    /// One over the length of each vector.
    scales: Vec<f32>,
}

/// What to search for.
pub struct Query<'a> {
    pub text: &'a str,
    pub vector: &'a [f32],
    /// The share of the words in the score, from 0 to 1. The rest is the vectors'.
    pub word_weight: f32,
    pub limit: usize,
    /// Restricts the search to some documents.
    pub only: Option<&'a [u128]>,
}

/// A passage that was found.
#[derive(Debug, Clone, PartialEq)]
pub struct Hit<'a> {
    pub document: u128,
    pub passage: &'a Passage,
    /// From 0 to 1. It mixes the cosine of the vectors with how well the words match.
    pub score: f32,
}

/// A failure of the word index, or stored passages that are damaged.
#[derive(Debug, thiserror::Error)]
#[error("the search index failed: {0}")]
pub struct Error(String);

/// A document, and the number of one of its passages.
type Place = (u128, usize);

impl Embedded {
    /// Adds a passage. All vectors must have the same length.
    pub fn push(&mut self, passage: Passage, vector: &[f32]) {
        self.passages.push(passage);
        let rounded = rounded(vector, i8::MAX.into());
        self.vectors.extend(rounded.map(|x| x as i8));
    }

    /// The length of the passages' JSON (u32, little-endian), that JSON, then the vectors.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = vec![0; 4];
        serde_json::to_writer(&mut bytes, &self.passages).expect("strings and numbers are JSON");
        let length = (bytes.len() - 4) as u32;
        bytes[..4].copy_from_slice(&length.to_le_bytes());
        bytes.extend(self.vectors.iter().map(|x| x.cast_unsigned()));
        bytes
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<Self, Error> {
        let read = || {
            let (length, rest) = bytes.split_first_chunk()?;
            let (json, vectors) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            Some(Self {
                passages: serde_json::from_slice(json).ok()?,
                vectors: vectors.iter().map(|x| x.cast_signed()).collect(),
                is_verbatim: false,
            })
        };
        read().ok_or_else(|| Error("stored passages are damaged".to_owned()))
    }

    /// Its passages, in the document's order.
    pub fn passages(&self) -> &[Passage] {
        &self.passages
    }

    /// Keeps its characters from being folded, so that it gets the scores that version 0.1.0 gave it.
    pub fn keep_verbatim(&mut self) {
        self.is_verbatim = true;
    }

    fn vectors(&self) -> std::slice::ChunksExact<'_, i8> {
        let dimensions = self.vectors.len() / self.passages.len().max(1);
        self.vectors.chunks_exact(dimensions.max(1))
    }
}

impl Index {
    pub fn new() -> Result<Self, Error> {
        Ok(Self {
            documents: BTreeMap::new(),
            slots: HashMap::new(),
            next_slot: 0,
            words: Words::new()?,
        })
    }

    /// Removes documents and adds others. After an error, the index must be dropped.
    pub fn update(&mut self, removed: &[u128], added: Vec<(u128, Embedded)>) -> Result<(), Error> {
        let mut writer = self.words.writer()?;
        for document in removed.iter().filter_map(|id| self.documents.remove(id)) {
            self.slots.remove(&document.slot);
            writer.remove(document.slot);
        }
        for (id, embedded) in added {
            let slot = self.next_slot;
            self.next_slot += 1;
            for (number, passage) in (0..).zip(&embedded.passages) {
                let text = passage.titled();
                match embedded.is_verbatim {
                    true => writer.add(slot, number, &text)?,
                    false => writer.add(slot, number, &fold(&text))?,
                }
            }
            let scale = |vector: &[i8]| inverse_length(vector.iter().map(|x| f32::from(*x)));
            let scales = embedded.vectors().map(scale).collect();
            self.slots.insert(slot, id);
            self.documents.insert(
                id,
                Document {
                    slot,
                    embedded,
                    scales,
                },
            );
        }
        writer.commit()
    }

    /// Returns the best passages, best first.
    pub fn search(&self, query: &Query<'_>) -> Result<Vec<Hit<'_>>, Error> {
        let documents: Vec<_> = match query.only {
            Some(ids) => ids
                .iter()
                .filter_map(|id| self.documents.get_key_value(id))
                .collect(),
            None => self.documents.iter().collect(),
        };
        let probe = Probe::new(query.vector);
        let wanted = CANDIDATES.max(query.limit);

        let mut matches = HashMap::<Place, f32>::new();
        if query.word_weight < 1.0 {
            let nearest = probe.nearest(&documents, wanted);
            matches.extend(nearest.into_iter().map(|(_, place)| (place, 0.0)));
        }
        if query.word_weight > 0.0 {
            let slots = || {
                documents
                    .iter()
                    .map(|(_, document)| document.slot)
                    .collect()
            };
            let only: Option<Vec<u32>> = query.only.map(|_| slots());
            let text = self.spellings(query.text);
            for (slot, number, score) in self.words.search(&text, only.as_deref(), wanted)? {
                matches.insert((self.slots[&slot], number as usize), score);
            }
        }

        let mixed = |((id, number), words): (Place, f32)| {
            let document = &self.documents[&id];
            let vector = document.embedded.vectors().nth(number).unwrap_or_default();
            let cosine = probe
                .cosine(vector, document.scales[number])
                .clamp(0.0, 1.0);
            (cosine + query.word_weight * (words - cosine), (id, number))
        };
        let mut scored: Vec<_> = matches.into_iter().map(mixed).collect();
        keep_best(&mut scored, query.limit);
        let hit = |(score, (document, number)): (f32, Place)| Hit {
            document,
            passage: &self.documents[&document].embedded.passages[number],
            score,
        };
        Ok(scored.into_iter().map(hit).collect())
    }

    /// A query in each way in which the documents are indexed. A word that is in both counts once.
    fn spellings(&self, text: &str) -> String {
        let verbatim = self
            .documents
            .values()
            .filter(|document| document.embedded.is_verbatim);
        match verbatim.count() {
            0 => fold(text).into_owned(),
            count if count == self.documents.len() => text.to_owned(),
            _ => format!("{text}\n{}", fold(text)),
        }
    }
}

/// The vector of a query, in 12 bits: sums of up to 8,192 products fit into 32 bits.
struct Probe {
    vector: Vec<i16>,
    scale: f32,
}

impl Probe {
    fn new(vector: &[f32]) -> Self {
        Self {
            vector: rounded(vector, 2047.0).map(|x| x as i16).collect(),
            scale: inverse_length(rounded(vector, 2047.0)),
        }
    }

    fn cosine(&self, vector: &[i8], scale: f32) -> f32 {
        let ((ours, our_rest), (theirs, their_rest)) =
            (self.vector.as_chunks::<16>(), vector.as_chunks::<16>());
        let mut sums = i32x8::ZERO;
        for (a, b) in ours.iter().zip(theirs) {
            sums += i16x16::new(*a).dot(i16x16::from_i8x16(i8x16::new(*b)));
        }
        let rest = our_rest.iter().zip(their_rest);
        let sum = sums.reduce_add()
            + rest
                .map(|(a, b)| i32::from(*a) * i32::from(*b))
                .sum::<i32>();
        sum as f32 * self.scale * scale
    }

    fn nearest(&self, documents: &[(&u128, &Document)], count: usize) -> Vec<(f32, Place)> {
        let passages: usize = documents
            .iter()
            .map(|(_, document)| document.scales.len())
            .sum();
        if passages <= PASSAGES_ALONE {
            return self.scan(documents, count);
        }
        let (first, second) = documents.split_at(documents.len() / 2);
        let mut best = std::thread::scope(|scope| {
            let other = scope.spawn(|| self.scan(second, count));
            [
                self.scan(first, count),
                other.join().expect("a scan does not panic"),
            ]
            .concat()
        });
        keep_best(&mut best, count);
        best
    }

    fn scan(&self, documents: &[(&u128, &Document)], count: usize) -> Vec<(f32, Place)> {
        let (mut best, mut least) = (Vec::new(), f32::NEG_INFINITY);
        for (id, document) in documents {
            let vectors = document.embedded.vectors().zip(&document.scales);
            for (number, (vector, scale)) in vectors.enumerate() {
                let cosine = self.cosine(vector, *scale);
                if cosine > least {
                    best.push((cosine, (**id, number)));
                }
                if best.len() == 2 * count {
                    keep_best(&mut best, count);
                    least = best[count - 1].0;
                }
            }
        }
        keep_best(&mut best, count);
        best
    }
}

/// Among equals the order is that of the documents, so that it is the same on every controller.
fn keep_best(scored: &mut Vec<(f32, Place)>, count: usize) {
    scored.sort_unstable_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
    scored.truncate(count);
}

/// Scales a vector so that its largest magnitude is `largest`, and rounds it.
fn rounded(vector: &[f32], largest: f32) -> impl Iterator<Item = f32> {
    let now = vector.iter().fold(1e-20_f32, |most, x| most.max(x.abs()));
    vector.iter().map(move |x| (x / now * largest).round())
}

fn inverse_length(vector: impl Iterator<Item = f32>) -> f32 {
    1.0 / vector.map(|x| x * x).sum::<f32>().sqrt().max(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index() -> Index {
        let document = |id, text: &str, vector: [f32; 2]| {
            let (mut embedded, text) = (Embedded::default(), text.to_owned());
            embedded.push(
                Passage {
                    heading: String::new(),
                    page: None,
                    read_by: None,
                    text,
                },
                &vector,
            );
            (id, Embedded::from_bytes(&embedded.to_bytes()).unwrap())
        };
        let documents = vec![
            document(1, "The nurses checked bed 4711.", [1.0, 0.0]),
            document(2, "患者对青霉素过敏", [0.0, 1.0]),
            document(3, "Lunch is at noon.", [0.9, 0.2]),
        ];
        let mut index = Index::new().unwrap();
        index.update(&[], documents).unwrap();
        index
    }

    fn found(index: &Index, text: &str, word_weight: f32, only: Option<&[u128]>) -> Vec<u128> {
        let query = Query {
            text,
            vector: &[0.9, 0.2],
            word_weight,
            limit: 3,
            only,
        };
        let hits = index.search(&query).unwrap();
        hits.iter().map(|hit| hit.document).collect()
    }

    #[test]
    fn words_are_found_in_english_and_in_chinese() {
        let index = index();
        assert_eq!(found(&index, "Nurse checking", 1.0, None), [1]);
        assert_eq!(found(&index, "青霉素能用吗", 1.0, None), [2]);
    }

    #[test]
    fn other_spellings_are_found_except_in_verbatim_documents() {
        let mut folded = Embedded::default();
        let passage = Passage {
            heading: String::new(),
            page: None,
            read_by: None,
            text: "ＢＸ７ 的風險".to_owned(),
        };
        folded.push(passage, &[1.0, 0.0]);
        let mut verbatim = folded.clone();
        verbatim.keep_verbatim();
        let mut index = Index::new().unwrap();
        index.update(&[], vec![(1, verbatim), (2, folded)]).unwrap();
        assert_eq!(found(&index, "bx7", 1.0, None), [2]);
        assert_eq!(found(&index, "风险", 1.0, None), [2]);
        assert_eq!(found(&index, "風險", 1.0, None).len(), 2);
    }

    #[test]
    fn an_exact_word_outweighs_a_slightly_closer_vector() {
        let index = index();
        assert_eq!(found(&index, "4711", 0.0, None), [3, 1, 2]);
        assert_eq!(found(&index, "4711", 0.3, None), [1, 3, 2]);
    }

    #[test]
    fn excluded_and_removed_documents_are_found_neither_way() {
        let mut index = index();
        assert_eq!(found(&index, "4711", 0.3, Some(&[2, 3])), [3, 2]);
        index.update(&[1], Vec::new()).unwrap();
        assert_eq!(found(&index, "4711", 0.3, None), [3, 2]);
    }
}
