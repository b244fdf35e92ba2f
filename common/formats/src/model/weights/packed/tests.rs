//! Changes the checkpoints of `tests/golden/quantized`, in ways that must be refused or understood.

use std::collections::BTreeMap;
use std::path::Path;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use safetensors::tensor::{TensorView, serialize};
use safetensors::{Dtype, SafeTensors};
use serde_json::{Value, json};

use crate::model::weights::{MatrixReader, WeightSource};

const LAYER: &str = "model.layers.0.self_attn.o_proj";
const NAMES: [&str; 7] = [
    "awq",
    "gptq-act-order",
    "w4a16-act-order",
    "w8a8",
    "fp8-tensor",
    "r1-block-int8",
    "r1-channel-int8",
];

type Tensor = (Dtype, Vec<usize>, Vec<u8>);

#[derive(Clone)]
struct Model {
    config: Value,
    tensors: BTreeMap<String, Tensor>,
}

impl Model {
    fn golden(name: &str) -> Self {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/quantized");
        let read = |file| std::fs::read(root.join(name).join(file)).unwrap();
        let bytes = read("model.safetensors");
        let views = SafeTensors::deserialize(&bytes)
            .unwrap()
            .tensors()
            .into_iter();
        Self {
            config: serde_json::from_slice(&read("config.json")).unwrap(),
            tensors: views
                .map(|(name, view)| {
                    (
                        name,
                        (view.dtype(), view.shape().into(), view.data().into()),
                    )
                })
                .collect(),
        }
    }

    fn set(mut self, path: &str, value: Value) -> Self {
        *path
            .split('.')
            .fold(&mut self.config["quantization_config"], |object, key| {
                &mut object[key]
            }) = value;
        self
    }

    fn tensor(&mut self, part: &str) -> &mut Tensor {
        self.tensors.get_mut(&format!("{LAYER}.{part}")).unwrap()
    }

    /// What an import does.
    fn check(&self) -> Result<WeightSource, String> {
        let dir = tempfile::tempdir().unwrap();
        let views = self.tensors.iter().map(|(name, (kind, shape, bytes))| {
            (name, TensorView::new(*kind, shape.clone(), bytes).unwrap())
        });
        std::fs::write(
            dir.path().join("model.safetensors"),
            serialize(views, None).unwrap(),
        )
        .unwrap();
        std::fs::write(dir.path().join("config.json"), self.config.to_string()).unwrap();
        let source = WeightSource::open(dir.path()).unwrap();
        source
            .check()
            .and_then(|config| source.check_scales(&config.tensors()))
            .map_err(|error| error.to_string())?;
        Ok(source)
    }

    /// What a worker does with one matrix.
    fn load(&self) -> Result<Vec<f32>, String> {
        let source = self.check()?;
        let config = source.config().unwrap();
        let size = config.hidden_size;
        let matrix = MatrixReader::open(&source, &config, &format!("{LAYER}.weight"), [size; 2])
            .and_then(|reader| reader.read_quantized(0..size, 0..size))
            .map_err(|error| error.to_string())?;
        Ok(matrix.unwrap().dequantize())
    }
}

#[test]
fn an_unsupported_setting_is_refused_by_name() {
    for (name, key, value) in [
        ("awq", "version", json!("gemv")),
        ("awq", "backend", json!("llm-awq")),
        ("awq", "zero_point", json!(false)),
        ("awq", "moe_quant_algo", json!("NVFP4")),
        ("awq", "group_size", json!(0)),
        ("gptq-int8", "bits", json!(3)),
        ("gptq-int8", "checkpoint_format", json!("marlin")),
        ("gptq-int8", "dynamic.mlp.bits", json!(2)),
        ("w8a8", "format", json!("nvfp4-pack-quantized")),
        ("w8a8", "sparsity_config.format", json!("sparse-24-bitmask")),
        ("w8a8", "transform_config", json!({"config_groups": {}})),
        ("w8a8", "config_groups", json!({})),
        (
            "fp8-tensor",
            "config_groups.group_0.weights.num_bits",
            json!(4),
        ),
        ("r1-block-int8", "weight_block_size", json!([0, 32])),
    ] {
        let error = Model::golden(name)
            .set(key, value)
            .check()
            .err()
            .expect(key);
        assert!(
            error.contains(&format!("`quantization_config.{key}`")),
            "{error}"
        );
    }
}

#[test]
fn each_tensor_of_a_matrix_must_exist_and_have_its_shape_at_import() {
    for model in NAMES.map(Model::golden) {
        for name in model
            .tensors
            .keys()
            .filter(|name| name.starts_with(LAYER) && !name.ends_with("_shape"))
        {
            let mut changed = model.clone();
            let (kind, mut shape, bytes) = changed.tensors.remove(name).unwrap();
            let error = changed.check().err().expect(name);
            assert!(
                error.contains(LAYER) && error.contains("is missing"),
                "{error}"
            );

            shape[0] *= 2;
            changed
                .tensors
                .insert(name.clone(), (kind, shape, bytes.repeat(2)));
            let error = changed.check().err().expect(name);
            assert!(error.contains(&format!("`{name}` has shape")), "{error}");
        }
    }
}

#[test]
fn impossible_factors_are_refused_at_import() {
    for (name, part, byte, reason) in [
        ("awq", "scales", 0xff, "is not finite"),
        ("gptq-act-order", "g_idx", 0xff, "names group -1"),
        ("gptq-act-order", "g_idx", 0, "has more inputs in group 0"),
    ] {
        let mut model = Model::golden(name);
        model.tensor(part).2.fill(byte);
        let error = model.check().err().unwrap();
        assert!(
            error.contains(&format!("{LAYER}.{part}` {reason}")),
            "{error}"
        );
    }
}

#[test]
fn zero_points_in_bytes_must_fit_the_codes() {
    let mut model = Model::golden("w4a16-act-order");
    let shape = model.tensor("weight_scale").1.clone();
    for (zero, fits) in [(-9_i8, false), (-8, true), (7, true), (8, false)] {
        let bytes = vec![zero.cast_unsigned(); shape.iter().product()];
        model.tensors.insert(
            format!("{LAYER}.weight_zero_point"),
            (Dtype::I8, shape.clone(), bytes),
        );
        assert_eq!(model.check().is_ok(), fits, "{zero}");
    }
}

#[test]
fn impossible_codes_are_refused_at_loading() {
    let mut model = Model::golden("fp8-tensor");
    model.tensor("weight").2[0] = 0xff;
    assert!(model.load().unwrap_err().contains("not finite"));
}

#[test]
fn settings_are_found_in_older_spellings_and_named_if_missing() {
    let mut model = Model::golden("awq");
    let expected = model.load();
    let mut settings = model
        .config
        .as_object_mut()
        .unwrap()
        .remove("quantization_config")
        .unwrap();
    assert!(
        model
            .load()
            .unwrap_err()
            .contains("no `quantization_config`")
    );
    settings["quant_method"] = "AWQ".into();
    model.config["compression_config"] = settings;
    assert!(model.load() == expected);
}

#[test]
fn the_variants_of_gptq_give_the_same_weights() {
    let model = Model::golden("gptq-int8");
    let expected = model.load().unwrap();
    let mut second = model.clone().set("checkpoint_format", json!("gptq_v2"));
    second
        .tensor("qzeros")
        .2
        .iter_mut()
        .for_each(|zero| *zero += 1);
    let mixed = model
        .set("bits", json!(4))
        .set("dynamic.proj.bits", json!(8));
    assert!(second.load().unwrap() == expected && mixed.load().unwrap() == expected);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn any_settings_and_bytes_give_finite_weights_or_an_error(
        name in prop::sample::select(&NAMES[..6]),
        key in prop::sample::select(&["bits", "group_size", "config_groups.group_0.weights.group_size", "config_groups.group_0.weights.num_bits"][..]),
        value in prop::sample::select(&[-1, 0, 1, 4, 8, 33, 64, 65, i64::MAX][..]),
        (at, byte) in any::<(prop::sample::Index, u8)>(),
    ) {
        let mut model = Model::golden(name).set(key, value.into());
        for (_, _, bytes) in model.tensors.values_mut() {
            *at.get_mut(bytes) = byte;
        }
        prop_assert!(model.load().unwrap_or_default().iter().all(|weight| weight.is_finite()));
    }
}
