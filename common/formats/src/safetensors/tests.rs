//! Tests of valid, invalid and mutated safetensors files, and of checkpoints that contradict their
//! index.

use proptest::prelude::*;
use safetensors::SafeTensors;
use safetensors::tensor::{TensorView, serialize};
use serde_json::{Value, json};

use super::*;

/// Builds a file with any header and data.
fn file(header: &Value, data: &[u8]) -> Vec<u8> {
    let text = header.to_string();
    [
        &(text.len() as u64).to_le_bytes()[..],
        text.as_bytes(),
        data,
    ]
    .concat()
}

fn entry(dtype: &str, shape: &[u64], begin: u64, end: u64) -> Value {
    json!({"dtype": dtype, "shape": shape, "data_offsets": [begin, end]})
}

fn refused(bytes: Vec<u8>, words: &str) {
    let error = SafetensorsFile::from_bytes(bytes)
        .expect_err("this file is wrong")
        .to_string();
    assert!(error.contains(words), "`{error}` does not say `{words}`");
}

#[test]
fn files_written_by_the_formats_own_library_are_read() {
    let a: Vec<u8> = (0..16).collect();
    let b: Vec<u8> = (0..6).collect();
    let view = |kind, shape, bytes| TensorView::new(kind, shape, bytes).unwrap();
    let tensors = [
        ("a", view(safetensors::Dtype::F32, vec![2, 2], &a)),
        ("b", view(safetensors::Dtype::BF16, vec![3], &b)),
        ("empty", view(safetensors::Dtype::I64, vec![0, 4], &[])),
        (
            "halves of bytes",
            view(safetensors::Dtype::F4, vec![2, 6], &b),
        ),
    ];
    let metadata = [("format".to_owned(), "pt".to_owned())].into();
    let bytes = serialize(tensors, Some(metadata)).unwrap();
    let file = SafetensorsFile::from_bytes(bytes.clone()).unwrap();
    let tensor = file.tensor("a").unwrap();
    assert_eq!(
        (tensor.dtype, &tensor.shape[..], tensor.elements()),
        (Dtype::F32, &[2, 2][..], 4)
    );
    assert_eq!(
        (
            file.read_tensor("a").unwrap(),
            file.read_tensor("b").unwrap(),
            file.read_tensor("empty").unwrap()
        ),
        (a, b, vec![])
    );
    let small = file.tensor("halves of bytes").unwrap();
    assert_eq!(
        (small.dtype, small.elements(), small.bytes),
        (Dtype::F4, 12, 6)
    );
    assert_eq!(
        (file.tensors().len(), file.tensor("__metadata__")),
        (4, None)
    );
    assert_eq!(
        file.read_tensor("c").unwrap_err().to_string(),
        "there is no tensor `c`"
    );
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("m.safetensors");
    std::fs::write(&path, bytes).unwrap();
    assert_eq!(
        SafetensorsFile::open(&path, None)
            .unwrap()
            .read_tensor("b")
            .unwrap(),
        file.read_tensor("b").unwrap()
    );
}

#[test]
fn impossible_ranges_are_refused_by_tensor() {
    let one = |e: Value, data: usize| file(&json!({"t": e}), &vec![0; data]);
    refused(
        one(entry("F32", &[4], 0, 16), 12),
        "tensor `t` reaches past the end",
    );
    refused(
        one(entry("F32", &[4], 0, 12), 12),
        "tensor `t` has a range of 12 bytes; [4] of F32 take 16",
    );
    refused(
        one(entry("F32", &[4], 16, 0), 16),
        "tensor `t` ends at 0, before it begins at 16",
    );
    refused(
        one(entry("F32", &[1 << 40, 1 << 40], 0, 16), 16),
        "tensor `t` has the impossible shape",
    );
    refused(
        one(entry("F32", &[u64::MAX], 0, 16), 16),
        "tensor `t` has the impossible shape",
    );
    refused(
        one(entry("F32", &[1], u64::MAX - 3, u64::MAX), 16),
        "tensor `t`",
    );
    refused(one(entry("F32", &[1; 9], 0, 4), 4), "tensor `t` has 9 axes");
    refused(
        one(entry("F32", &[4], 0, 16), 17),
        "1 bytes at the end belong to no tensor",
    );
    refused(
        one(entry("F32", &[4], 4, 20), 20),
        "4 bytes before tensor `t` belong to none",
    );
    refused(
        one(entry("F5", &[4], 0, 16), 16),
        "tensor `t` is stored as F5, which is not supported",
    );
    refused(
        one(entry("F4", &[3], 0, 2), 2),
        "tensor `t` has the impossible shape [3]",
    );
    refused(
        one(
            json!({"dtype": "F32", "shape": [-1], "data_offsets": [0, 4]}),
            4,
        ),
        "tensor `t`",
    );
    refused(
        one(json!({"dtype": "F32", "shape": [1]}), 4),
        "tensor `t`: missing field `data_offsets`",
    );
    let two = |begin: u64| json!({"a": entry("F32", &[4], 0, 16), "b": entry("F32", &[4], begin, begin + 16)});
    refused(file(&two(12), &[0; 28]), "tensors `a` and `b` overlap");
    assert!(SafetensorsFile::from_bytes(file(&two(16), &[0; 32])).is_ok());
}

#[test]
fn invalid_headers_are_refused() {
    refused(Vec::new(), "ends within the length of its header");
    refused(vec![0xff; 64], "not a safetensors file");
    refused(
        file(&json!({}), &[])[..9].to_vec(),
        "ends within its header",
    );
    refused(file(&json!([]), &[]), "its header");
    let twice = r#"{"t":{"dtype":"U8","shape":[1],"data_offsets":[0,1]},"t":{"dtype":"U8","shape":[1],"data_offsets":[0,1]}}"#;
    refused(
        [
            &(twice.len() as u64).to_le_bytes()[..],
            twice.as_bytes(),
            &[0],
        ]
        .concat(),
        "tensor `t` occurs twice",
    );
    let nested = "[".repeat(100_000);
    let deep = format!(r#"{{"__metadata__":{nested}"#);
    refused(
        [&(deep.len() as u64).to_le_bytes()[..], deep.as_bytes()].concat(),
        "its header",
    );
}

/// A folder with two files: `a` and `b` in the first, `c` in the second.
struct Shards {
    dir: tempfile::TempDir,
}

impl Shards {
    fn new() -> Self {
        let shards = Self {
            dir: tempfile::tempdir().unwrap(),
        };
        let two = json!({"a": entry("U8", &[2], 0, 2), "b": entry("U8", &[1], 2, 3)});
        shards.put("one.safetensors", &file(&two, &[1, 2, 3]));
        shards.put(
            "two.safetensors",
            &file(&json!({"c": entry("U8", &[1], 0, 1)}), &[4]),
        );
        shards
    }
    fn put(&self, name: &str, bytes: &[u8]) {
        std::fs::write(self.dir.path().join(name), bytes).unwrap();
    }
    fn open(&self, names: &[&str], map: Option<Value>) -> Result<ShardedCheckpoint, String> {
        let paths: Vec<_> = names
            .iter()
            .map(|name| self.dir.path().join(name))
            .collect();
        let files: Vec<_> = names
            .iter()
            .copied()
            .zip(paths.iter().map(ModelFileLocation::from))
            .collect();
        let index =
            map.map(|map| json!({"metadata": {"total_size": 4}, "weight_map": map}).to_string());
        ShardedCheckpoint::open(&files, index.as_ref().map(String::as_bytes), None)
            .map_err(|fault| format!("{fault}: {}", fault.source))
    }
    fn refused(&self, names: &[&str], map: Option<Value>, words: &str) {
        let error = self.open(names, map).expect_err("these files do not agree");
        assert!(error.contains(words), "`{error}` does not say `{words}`");
    }
}

const BOTH: [&str; 2] = ["one.safetensors", "two.safetensors"];

#[test]
fn several_files_are_read_as_one_checkpoint() {
    let shards = Shards::new();
    let map = json!({"a": "one.safetensors", "b": "one.safetensors", "c": "two.safetensors"});
    for map in [None, Some(map.clone())] {
        let checkpoint = shards.open(&BOTH, map).unwrap();
        assert_eq!(checkpoint.tensors().count(), 3);
        assert_eq!(
            (
                checkpoint.read_tensor("a").unwrap(),
                checkpoint.read_tensor("c").unwrap()
            ),
            (vec![1, 2], vec![4])
        );
        assert_eq!(checkpoint.tensor("c").unwrap().0, "two.safetensors");
        assert!(checkpoint.read_tensor("d").is_err());
    }
    // Files that the index does not name are ignored, even if they repeat every tensor.
    std::fs::copy(
        shards.dir.path().join(BOTH[0]),
        shards.dir.path().join("all.safetensors"),
    )
    .unwrap();
    assert!(
        shards
            .open(&[BOTH[0], BOTH[1], "all.safetensors"], Some(map))
            .is_ok()
    );
}

#[test]
fn the_index_must_match_the_files() {
    let shards = Shards::new();
    let map = |c: &str| Some(json!({"a": "one.safetensors", "b": "one.safetensors", "c": c}));
    shards.refused(
        &BOTH[..1],
        map(BOTH[1]),
        "tensor `c` should be in two.safetensors according to the index, which is missing",
    );
    shards.refused(
        &BOTH,
        map(BOTH[0]),
        "tensor `c` should be in one.safetensors according to the index, which does not contain it",
    );
    let swapped = json!({"a": "two.safetensors", "b": "one.safetensors", "c": "two.safetensors"});
    shards.refused(
        &BOTH,
        Some(swapped),
        "tensor `a` should be in two.safetensors according to the index, but is in one.safetensors",
    );
    let more = json!({"a": "one.safetensors", "d": "two.safetensors"});
    shards.refused(
        &BOTH,
        Some(more),
        "tensor `d` should be in two.safetensors according to the index, which does not contain it",
    );
    shards.refused(
        &BOTH,
        map("../two.safetensors"),
        "`../two.safetensors` is not the name of a safetensors file",
    );
    shards.refused(&BOTH, Some(json!([1])), "not an index of tensors");
}

#[test]
fn a_tensor_in_two_files_is_refused() {
    let shards = Shards::new();
    std::fs::copy(
        shards.dir.path().join(BOTH[1]),
        shards.dir.path().join("three.safetensors"),
    )
    .unwrap();
    let all = [BOTH[0], BOTH[1], "three.safetensors"];
    shards.refused(
        &all,
        None,
        "three.safetensors cannot be used: tensor `c` is in two.safetensors too",
    );
    let twice = br#"{"weight_map": {"a": "one.safetensors", "a": "two.safetensors"}}"#;
    assert!(
        ShardedCheckpoint::open(&[], Some(twice), None)
            .unwrap_err()
            .source
            .to_string()
            .contains("`a` occurs twice")
    );
}

proptest! {
    /// Mutated files never cause a panic, and everything accepted here is also accepted by the
    /// format's own library.
    #[test]
    fn mutated_files_never_panic_and_the_library_agrees(
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        cut in any::<prop::sample::Index>(),
        shorten in any::<bool>(),
    ) {
        let two = json!({"a": entry("F32", &[2, 2], 0, 16), "b": entry("BF16", &[3], 16, 22)});
        let mut bytes = file(&two, &[7; 22]);
        for (at, to) in changes {
            let at = at.index(bytes.len());
            bytes[at] = to;
        }
        if shorten {
            bytes.truncate(cut.index(bytes.len()));
        }
        if let Ok(file) = SafetensorsFile::from_bytes(bytes.clone()) {
            for tensor in file.tensors() {
                file.read_tensor(&tensor.name).expect("its range was checked");
            }
            prop_assert!(SafeTensors::deserialize(&bytes).is_ok(), "ours takes more than the library");
        }
    }
}
