//! Whole indexes on disk, with small sizes so that few passages make lists and many segments.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use rand::prelude::*;
use serde_json::json;
use tempfile::TempDir;

use crate::vectors::quantize;
use crate::{
    Filter, IndexDocument, IndexParams, IndexPassage, SearchHit, SearchIndex, SearchQuery,
    SegmentCache, folder,
};

const SIZES: IndexParams = IndexParams {
    max_segment_bytes: 1 << 20,
    min_clustered_passages: 100,
    mean_list_length: 16,
    max_exact_passages: 300,
};

struct Store {
    dir: TempDir,
    cache: SegmentCache,
    index: SearchIndex,
}

impl Store {
    fn with(documents: &[IndexDocument]) -> Self {
        let store = Self::open(tempfile::tempdir().unwrap(), 1 << 30);
        store.index.add(documents.to_vec(), None).unwrap();
        store.index.set_position(Some([1, 2]));
        store
    }

    fn open(dir: TempDir, cache_bytes: u64) -> Self {
        let manifest = folder::read_manifest(dir.path())
            .unwrap()
            .unwrap_or_default();
        let cache = SegmentCache::new(cache_bytes);
        let index =
            SearchIndex::open(dir.path().into(), None, &manifest, cache.clone(), SIZES).unwrap();
        Self { dir, cache, index }
    }

    fn save(&self) {
        if let Some(manifest) = self.index.unsaved_manifest() {
            folder::write_manifest(self.dir.path(), &manifest.bytes).unwrap();
            self.index.mark_saved(&manifest);
        }
        self.index.delete_unused().unwrap();
    }

    fn tidy(&self) {
        while self.index.compact(None).unwrap() {}
        self.save();
        assert!(self.index.is_fully_maintained(None));
    }

    fn hits(&self, query: SearchQuery<'_>) -> Vec<SearchHit> {
        self.index
            .search(&query)
            .unwrap()
            .top_hits(query.keyword_weight, query.limit)
    }

    fn found(&self, text: &str, word_weight: f32) -> Vec<u128> {
        let hits = self.hits(query(text, &[0.9, 0.2], word_weight));
        hits.iter().map(|hit| hit.document).collect()
    }
}

fn query<'a>(text: &'a str, vector: &'a [f32], keyword_weight: f32) -> SearchQuery<'a> {
    SearchQuery {
        text,
        vector,
        keyword_weight,
        limit: 10,
        filter: None,
    }
}

fn document(id: u128, passages: &[(&str, Vec<f32>)]) -> IndexDocument {
    let passage = |(start, (text, _)): (u32, &(&str, _))| IndexPassage {
        text: (*text).to_owned(),
        span: start..start + 1,
    };
    IndexDocument {
        id,
        source: !id,
        attributes: [("ward".to_owned(), json!(id as u64 % 10))]
            .into_iter()
            .collect(),
        is_verbatim: false,
        passages: (0..).zip(passages).map(passage).collect(),
        vectors: passages
            .iter()
            .flat_map(|(_, vector)| quantize(vector))
            .collect(),
    }
}

fn ward() -> Store {
    Store::with(&[
        document(1, &[("The nurses checked bed 4711.", vec![1.0, 0.0])]),
        document(2, &[("患者对青霉素过敏", vec![0.0, 1.0])]),
        document(3, &[("Lunch is at noon.", vec![0.9, 0.2])]),
    ])
}

/// A vector in one of 40 clusters.
fn vector(random: &mut StdRng) -> Vec<f32> {
    let mut centre = SmallRng::seed_from_u64(random.random_range(0..40));
    (0..18)
        .map(|_| centre.random_range(-1.0..1.0) + random.random_range(-0.5..0.5))
        .collect()
}

fn generated(id: u128, random: &mut StdRng) -> IndexDocument {
    let texts = [
        "fever",
        "fever and cough",
        "rash",
        "a cough at night",
        "pain",
    ];
    let passage = |_| (*texts.choose(random).unwrap(), vector(random));
    document(id, &(0..10).map(passage).collect::<Vec<_>>())
}

fn wards_below(end: u32) -> Filter {
    Filter::Lt {
        key: "ward".into(),
        value: json!(end),
    }
}

fn segment_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = folder::list(dir).unwrap();
    files.retain(|path| !path.ends_with("manifest"));
    files
}

#[test]
fn a_removed_document_affects_no_score_before_or_after_its_rewrite() {
    let random = &mut StdRng::seed_from_u64(1);
    let documents: Vec<_> = (0..9).map(|id| generated(id, random)).collect();
    let probe = vector(random);
    let hits = |store: &Store| store.hits(query("fever at night", &probe, 1.0));
    for removed in [vec![0], vec![2, 3, 8], (0..9).collect()] {
        let mut kept = documents.clone();
        kept.retain(|document| !removed.contains(&document.id));
        let expected = hits(&Store::with(&kept));

        let store = Store::with(&documents);
        store.index.hide(&removed.into_iter().collect()).unwrap();
        assert_eq!(hits(&store), expected);
        store.tidy();
        assert_eq!(hits(&store), expected);
    }
}

#[test]
fn words_are_found_in_english_and_in_chinese() {
    let store = ward();
    assert_eq!(store.found("Nurse checking", 1.0), [1]);
    assert_eq!(store.found("青霉素能用吗", 1.0), [2]);
    assert!(store.found("?", 1.0).is_empty());
    assert!(Store::with(&[]).found("bed", 0.4).is_empty());
    assert_eq!(
        Store::with(&[document(1, &[("?", vec![0.0; 2])])]).found("bed", 0.4),
        [1]
    );
}

#[test]
fn other_spellings_are_found_except_in_verbatim_documents() {
    let mut documents = [1, 2].map(|id| document(id, &[("ＢＸ７ 的風險", vec![1.0, 0.0])]));
    documents[0].is_verbatim = true;
    let store = Store::with(&documents);
    assert_eq!(store.found("bx7", 1.0), [2]);
    assert_eq!(store.found("风险", 1.0), [2]);
    assert_eq!(store.found("風險", 1.0).len(), 2);
}

#[test]
fn an_exact_word_outweighs_a_slightly_closer_vector() {
    let store = ward();
    assert_eq!(store.found("4711", 0.0), [3, 1, 2]);
    assert_eq!(store.found("4711", 0.3), [1, 3, 2]);
}

#[test]
fn after_any_changes_and_restarts_a_small_index_answers_like_a_new_one() {
    for seed in 0..3 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut store = Store::with(&[]);
        let all: Vec<_> = (0..30).map(|id| generated(id, random)).collect();
        let mut live = BTreeMap::new();
        for _ in 0..80 {
            let one = all.choose(random).unwrap();
            match random.random_range(0..8) {
                0 => {
                    store.save();
                    // Its result is not saved, as in a crash.
                    store.index.compact(None).unwrap();
                    store = Store::open(store.dir, 1 << 20);
                    assert_eq!(
                        segment_files(store.dir.path()).len(),
                        store.index.segments().len()
                    );
                }
                1 => store.tidy(),
                2 | 3 => {
                    store.index.hide(&[one.id].into()).unwrap();
                    live.remove(&one.id);
                }
                _ => {
                    store.index.add(vec![one.clone()], None).unwrap();
                    live.insert(one.id, one.clone());
                }
            }
            assert!(
                store.index.document_ids().unwrap().iter().eq(live.keys()),
                "seed {seed}"
            );
        }
        store.tidy();
        let fresh = Store::with(&live.into_values().collect::<Vec<_>>());
        for filter in [None, Some(&wards_below(5))] {
            for weight in [0.0, 0.4, 1.0] {
                let vector = vector(random);
                let query = SearchQuery {
                    filter,
                    ..query("fever cough", &vector, weight)
                };
                assert_eq!(store.hits(query), fresh.hits(query), "seed {seed}");
            }
        }
    }
}

#[test]
fn a_large_index_reads_little_and_finds_what_an_exact_search_finds() {
    let random = &mut StdRng::seed_from_u64(1);
    let all: Vec<_> = (0..200).map(|id| generated(id, random)).collect();
    // Until it is rewritten, a segment has no lists.
    let exact = Store::with(&all);
    let store = Store::with(&[]);
    for some in all.chunks(25) {
        store.index.add(some.to_vec(), None).unwrap();
    }
    for removed in [0..0, 40..50] {
        exact.index.hide(&removed.clone().collect()).unwrap();
        store.index.hide(&removed.collect()).unwrap();
        store.tidy();
    }

    let store = Store::open(store.dir, 1 << 30);
    assert_eq!(
        (store.cache.trim(), store.index.position()),
        (0, Some([1, 2]))
    );
    let first = vector(random);
    assert_eq!(
        store.hits(query("", &first, 0.0)),
        exact.hits(query("", &first, 0.0))
    );
    assert!(store.cache.trim() < exact.cache.trim() * 2 / 3);

    let store = Store::open(store.dir, 30_000);
    for (wards, least) in [(10, 190), (7, 190), (1, 200)] {
        let filter = wards_below(wards);
        let mut same = 0;
        for _ in 0..20 {
            let vector = vector(random);
            let query = SearchQuery {
                filter: Some(&filter),
                ..query("", &vector, 0.0)
            };
            let hits = store.hits(query);
            let expected = exact.hits(query);
            assert!(hits.iter().all(|hit| hit.document % 10 < wards.into()));
            same += hits.iter().filter(|hit| expected.contains(hit)).count();
        }
        assert!(same >= least, "{same} of 200 in {wards} wards");
    }
    assert!(store.cache.trim() <= 30_000);
}

#[test]
fn a_filter_that_excludes_all_near_lists_still_finds_the_nearest() {
    let at = |id: u128| {
        let angle = (id % 10 * 300 + id / 10) as f32 / 1000.0;
        document(id, &vec![("x", vec![angle.cos(), angle.sin()]); 10])
    };
    let store = Store::with(&(0..100).map(at).collect::<Vec<_>>());
    let filter = wards_below(6);
    let query = SearchQuery {
        filter: Some(&filter),
        ..query("", &[-1.0, 0.0], 0.0)
    };
    let expected = store.hits(query);
    store.tidy();
    let params = IndexParams {
        max_exact_passages: 20,
        ..SIZES
    };
    let found = crate::search::run(&store.index.segments(), &query, &[], &params).unwrap();
    assert_eq!(found.top_hits(0.0, 10), expected);
}

#[test]
fn a_filter_that_excludes_the_topic_of_the_query_does_not_read_all_vectors() {
    let at = |id: u128| {
        let angle = (id % 10 * 300 + id / 10 * 10) as f32 / 1000.0;
        // Long vectors, so that they are most of what the cache holds.
        let mut vector = vec![0.0; 256];
        (vector[1], vector[0]) = angle.sin_cos();
        document(id, &vec![("x", vector); 10])
    };
    let store = Store::with(&(0..200).map(at).collect::<Vec<_>>());
    let filter = wards_below(9);
    let mut vector = [0.0; 256];
    vector[0] = -1.0;
    let query = SearchQuery {
        filter: Some(&filter),
        ..query("", &vector, 0.0)
    };
    let expected = store.hits(query);
    let scanned_bytes = store.cache.trim();
    store.tidy();

    let store = Store::open(store.dir, 1 << 30);
    let params = IndexParams {
        max_exact_passages: 10,
        ..SIZES
    };
    let found = crate::search::run(&store.index.segments(), &query, &[], &params).unwrap();
    assert_eq!(found.top_hits(0.0, 10), expected);
    assert!(store.cache.trim() < scanned_bytes / 2);
}

#[test]
fn nothing_of_a_removed_document_is_left_even_for_those_with_the_key() {
    let random = &mut StdRng::seed_from_u64(2);
    let mut secret = document(u128::MAX / 7, &[("pemphigus", vector(random))]);
    secret
        .attributes
        .insert("surname".into(), json!("Halvorsen"));
    let mut all: Vec<_> = (0..12).map(|id| generated(id, random)).collect();
    all.insert(5, secret.clone());
    let store = Store::with(&all);
    store.tidy();

    let id = secret.id.to_le_bytes();
    let traces: [&[u8]; 4] = [
        b"surname",
        b"Halvorsen",
        &id,
        bytemuck::cast_slice(&secret.vectors),
    ];
    let count = |bytes: Vec<u8>| {
        let is_there = |trace: &&&[u8]| bytes.windows(trace.len()).any(|some| some == **trace);
        traces.iter().filter(is_there).count()
    };
    let left = || {
        let segment = store.index.segments().remove(0).segment;
        assert_eq!(segment_files(store.dir.path()), [&*segment.file.path]);
        assert_eq!(count(fs::read(&segment.file.path).unwrap()), 0);
        count(
            segment
                .file
                .read_uncached(0..segment.meta.attributes.end)
                .unwrap(),
        ) + usize::from(segment.keyword_index.dictionary().contains("pemphig"))
    };
    assert_eq!(left(), 5);

    let links = tempfile::tempdir().unwrap();
    let old_manifest = links.path().join("manifest");
    fs::hard_link(store.dir.path().join("manifest"), &old_manifest).unwrap();
    let running_search = store.index.segments();
    store.index.hide(&[secret.id].into()).unwrap();
    assert!(store.found("pemphigus", 1.0).is_empty() && store.index.has_unpurged_documents());
    store.index.compact(None).unwrap();
    store.save();
    assert!(store.index.has_unpurged_documents());
    drop(running_search);
    store.tidy();
    assert_eq!((left(), store.index.has_unpurged_documents()), (0, false));
    assert!(
        fs::read(old_manifest)
            .unwrap()
            .iter()
            .all(|byte| *byte == 0)
    );
}

#[test]
fn documents_that_are_hidden_during_a_merge_stay_hidden() {
    let random = &mut StdRng::seed_from_u64(3);
    let store = Store::with(&(0..30).map(|id| generated(id, random)).collect::<Vec<_>>());
    std::thread::scope(|scope| {
        scope.spawn(|| while store.index.compact(None).unwrap() {});
        for id in 0..20 {
            store.index.hide(&[id].into()).unwrap();
            store
                .index
                .add(vec![generated(30 + id, random)], None)
                .unwrap();
        }
    });
    store.tidy();
    assert_eq!(
        store.index.document_ids().unwrap(),
        (20..50).collect::<BTreeSet<_>>()
    );
}

#[test]
fn only_a_damaged_segment_is_dropped_and_searches_wait_for_its_documents() {
    let damages: [fn(&Path) -> std::io::Result<()>; 3] = [
        |path| fs::remove_file(path),
        |path| fs::write(path, b"short"),
        |path| fs::write(path, [&fs::read(path)?[1..], b"x"].concat()),
    ];
    for damage in damages {
        let store = ward();
        damage(&segment_files(store.dir.path())[0]).unwrap();
        store
            .index
            .add(vec![document(4, &[("bed", vec![1.0, 0.0])])], None)
            .unwrap();
        let search = || store.index.search(&query("bed", &[1.0, 0.0], 0.4));
        assert!(search().is_err() && store.index.is_damaged());
        store.index.drop_damaged();
        assert!(search().is_err() && store.index.position().is_none());
        assert_eq!(store.index.document_ids().unwrap(), [4].into());
    }
}

#[test]
fn segments_wait_at_home_until_their_storage_is_mounted() {
    let store = Store::with(&[]);
    let volume = tempfile::tempdir().unwrap();
    let storage = volume.path().join("c1/search/store");
    store
        .index
        .add(
            vec![document(4, &[("bed", vec![1.0, 0.0])])],
            Some(&storage),
        )
        .unwrap();
    assert!(store.index.compact(Some(&storage)).is_err());
    fs::create_dir(volume.path().join("c1")).unwrap();
    store.index.compact(Some(&storage)).unwrap();
    store.save();
    assert_eq!(
        [store.dir.path(), &storage].map(|dir| segment_files(dir).len()),
        [0, 1]
    );
    assert_eq!(store.found("bed", 1.0), [4]);
}

#[test]
fn another_space_empties_the_index_and_a_passage_without_a_vector_is_found_by_its_words() {
    let store = ward();
    store.index.set_embedding_space(Some(7));
    assert!(store.index.document_ids().unwrap().is_empty() && store.index.position().is_none());

    let moved = document(4, &[("Lunch is at noon.", vec![1.0, 0.0, 0.0])]);
    let mut waiting: Vec<_> = (5..200)
        .map(|id| document(id, &[("Dinner is at six.", vec![0.0; 3])]))
        .collect();
    waiting.extend([moved, document(200, &[("Bed 4711.", vec![0.0; 3])])]);
    store.index.add(waiting, None).unwrap();
    store.index.set_position(Some([1, 2]));
    store.tidy();

    let store = Store::open(store.dir, 1 << 30);
    assert_eq!(store.index.embedding_space(), Some(7));
    let best = |text, vector: [f32; 3]| store.hits(query(text, &vector, 0.4))[0].document;
    assert_eq!(
        (best("4711", [0.1, 1.0, 0.0]), best("food", [1.0, 0.0, 0.0])),
        (200, 4)
    );
}

#[test]
fn what_another_query_finds_gets_a_score_although_many_passages_rank_above_it() {
    let mut all: Vec<_> = (1..200)
        .map(|id| document(id, &[("children", vec![1.0, 0.0])]))
        .collect();
    all.push(document(200, &[("velotrin children", vec![0.8, 0.6])]));
    let store = Store::with(&all);
    let own = query("children", &[1.0, 0.0], 0.4);
    let joint = query("velotrin", &[0.0, 1.0], 0.4);
    let score = |others: &[SearchQuery<'_>]| {
        let hits = store
            .index
            .search_with_others(&own, others)
            .unwrap()
            .0
            .top_hits(0.0, usize::MAX);
        let last = hits.into_iter().find(|hit| hit.document == 200);
        last.map(|hit| (hit.score * 10.0).round())
    };
    assert_eq!((score(&[]), score(&[joint])), (None, Some(8.0)));
}
