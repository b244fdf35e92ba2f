//! The draft layers of the checkpoints in `tests/golden/drafts`, against other implementations. Whatever
//! a sequence has been through, they must propose the same, and leave the decoder's logits alone.

use izar_common::image::PreprocessedImage;
use izar_common::wire::agent::EngineOptions;
use izar_kernels::BLOCK_TOKENS;
use izar_models::images::ImageFeatures;
use izar_models::state::SequenceStateChange;
use izar_sizing::ModelFootprint;

use super::*;

#[derive(Deserialize)]
struct Reference {
    /// Only one of this many logits is stored.
    stride: usize,
    text: Vec<TokenId>,
    rounds: Vec<Round>,
}

/// The proposals after the first `length` tokens of the text.
#[derive(Deserialize)]
struct Round {
    length: usize,
    tokens: Vec<TokenId>,
    logits: Vec<Vec<f32>>,
}

/// What the engine knows about a sequence.
struct Sequence {
    id: u64,
    blocks: Vec<u32>,
    length: usize,
}

impl Sequence {
    fn new(id: u64) -> Self {
        Self {
            id,
            blocks: (0..8).map(|index| (index ^ 5) * 8 + id as u32).collect(),
            length: 0,
        }
    }

    /// Adds its next tokens to a batch.
    fn push(
        &mut self,
        batch: &mut ForwardBatch,
        tokens: &[TokenId],
        wants: LogitsSelection,
        needed_from: usize,
    ) {
        batch.push(self.length, tokens, wants, &self.blocks);
        let state = &mut batch.chunks.last_mut().unwrap().state;
        state.sequence = self.id;
        state.needed_from = needed_from;
        self.length += tokens.len();
    }
}

fn checkpoints_with_draft_layers() -> Vec<(PathBuf, Reference)> {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/drafts");
    let read = |entry: std::io::Result<std::fs::DirEntry>| {
        let folder = entry.unwrap().path();
        let text = std::fs::read(folder.join("draft.json")).ok()?;
        Some((folder, serde_json::from_slice(&text).unwrap()))
    };
    let found: Vec<_> = std::fs::read_dir(root).unwrap().filter_map(read).collect();
    assert!(!found.is_empty());
    found
}

fn kernels() -> ModelOptions {
    exact(izar_kernels::BackendPreference::Kernels(Isa::best()))
}

fn drafting(folder: &Path, options: &ModelOptions) -> Box<dyn CausalLm> {
    let options = ModelOptions {
        has_draft_tokens: true,
        loads_draft_layers: true,
        ..options.clone()
    };
    let loaded = load(folder, &options);
    assert!(loaded.max_draft_tokens >= 5 && loaded.max_state_checkpoints.is_some());
    loaded.model
}

/// Runs a round, and returns the rows of each sequence.
fn propose(model: &mut dyn CausalLm, rounds: &[(&Sequence, &[TokenId])]) -> Vec<Vec<Vec<f32>>> {
    let mut rows = vec![Vec::new(); rounds.len()];
    for depth in 0.. {
        let mut batch = ForwardBatch {
            draft_depth: Some(depth),
            ..ForwardBatch::default()
        };
        let mut staying = Vec::new();
        for ((sequence, tokens), rows) in rounds.iter().zip(&mut rows) {
            if let Some(token) = tokens.get(depth) {
                let start = sequence.length + depth;
                batch.push(start, &[*token], LogitsSelection::Last, &sequence.blocks);
                batch.chunks.last_mut().unwrap().state.sequence = sequence.id;
                staying.push(rows);
            }
        }
        if staying.is_empty() {
            break;
        }
        for (rows, row) in staying.into_iter().zip(model.forward(&batch).rows()) {
            rows.push(row.to_vec());
        }
    }
    rows
}

/// Computes the texts of all rounds in one step, and then the rounds together.
fn all_rounds(model: &mut dyn CausalLm, reference: &Reference) -> Vec<Vec<Vec<f32>>> {
    let mut batch = ForwardBatch::default();
    let mut sequences = Vec::new();
    for (id, round) in (0..).zip(&reference.rounds) {
        let mut sequence = Sequence::new(id);
        let text = &reference.text[..round.length];
        sequence.push(&mut batch, text, LogitsSelection::Last, round.length - 1);
        sequences.push(sequence);
    }
    model.forward(&batch);
    let tokens = reference.rounds.iter().map(|round| &round.tokens[..]);
    propose(model, &Vec::from_iter(sequences.iter().zip(tokens)))
}

fn check_round(folder: &Path, stride: usize, round: &Round, rows: &[Vec<f32>]) {
    assert!(!rows.is_empty());
    for (depth, (got, expected)) in rows.iter().zip(&round.logits).enumerate() {
        let got: Vec<_> = got.iter().copied().step_by(stride).collect();
        let name = folder.display();
        let off = distance(&got, expected);
        assert!(
            got.iter().all(|logit| logit.is_finite()) && off <= TOLERANCE,
            "{name} after {} tokens, depth {depth}: {off}",
            round.length
        );
    }
}

fn check_all_rounds(options: &ModelOptions) {
    for (folder, reference) in checkpoints_with_draft_layers() {
        let rows = all_rounds(drafting(&folder, options).as_mut(), &reference);
        for (round, rows) in reference.rounds.iter().zip(rows) {
            assert_eq!(rows.len(), round.logits.len());
            check_round(&folder, reference.stride, round, &rows);
        }
    }
}

/// Computes the text in steps of many sizes, each with proposals of which most are rejected.
fn check_rejections(options: &ModelOptions) {
    for (folder, reference) in checkpoints_with_draft_layers() {
        let with_drafts = ModelOptions {
            has_draft_tokens: true,
            ..options.clone()
        };
        let mut plain = load(&folder, &with_drafts).model;
        let mut model = drafting(&folder, options);
        let mut sequence = Sequence::new(0);
        let mut states = Vec::new();
        let mut sizes = [3, 1, 6, 2, 5].into_iter().cycle();
        for round in &reference.rounds {
            while sequence.length < round.length {
                let start = sequence.length;
                let end = round.length.min(start + sizes.next().unwrap());
                let tokens = [&reference.text[start..end], &[7, 8, 9]].concat();
                let mut batch = ForwardBatch {
                    state_changes: std::mem::take(&mut states),
                    ..ForwardBatch::default()
                };
                sequence.push(&mut batch, &tokens, LogitsSelection::All, start);
                batch.chunks[0].state.draft_token_count = tokens.len() - 1;
                let is_same = model.forward(&batch) == plain.forward(&batch);
                assert!(is_same, "{} at {start}", folder.display());
                sequence.length = end;
                states.push(SequenceStateChange::Keep(0, end));
            }
            let keep = ForwardBatch {
                state_changes: std::mem::take(&mut states),
                ..ForwardBatch::default()
            };
            plain.forward(&keep);
            model.forward(&keep);
            let rows = propose(model.as_mut(), &[(&sequence, &round.tokens)]);
            check_round(&folder, reference.stride, round, &rows[0]);
        }
    }
}

#[test]
fn proposals_agree_with_the_reference() {
    for kernel_choice in [
        izar_kernels::BackendPreference::Reference,
        kernels().kernel_choice,
    ] {
        check_all_rounds(&exact(kernel_choice));
    }
}

#[test]
fn rejected_tokens_leave_no_trace_and_the_decoder_keeps_its_bits() {
    check_rejections(&kernels());
}

#[cfg(feature = "wgpu-tests")]
#[test]
fn proposals_on_a_gpu_agree_with_the_reference() {
    let (_turn, options) = gpu::gpu();
    check_all_rounds(&options);
    check_rejections(&options);
}

/// Two sequences differ from the first token after their shared blocks. The second continues from a
/// checkpoint, as after preemption, and is computed in chunks that may skip layers.
#[test]
fn sequences_that_share_blocks_each_get_their_own_proposals() {
    const SHARED: usize = 2 * BLOCK_TOKENS;
    for (folder, reference) in checkpoints_with_draft_layers() {
        let mut model = drafting(&folder, &kernels());
        let text = &reference.text;
        let other = [&text[..SHARED], &[5; 20]].concat();
        let mut first = Sequence::new(0);
        let mut batch = ForwardBatch::default();
        first.push(&mut batch, &other, LogitsSelection::Last, SHARED);
        batch.chunks[0].state.checkpoints_to_save = vec![(SHARED, [1; 16])];
        model.forward(&batch);
        let before = propose(model.as_mut(), &[(&first, &[6, 7])]);

        let mut second = Sequence::new(1);
        second.blocks[..2].copy_from_slice(&first.blocks[..2]);
        second.length = SHARED;
        let mut states = vec![SequenceStateChange::Restore(1, [1; 16])];
        for piece in text[SHARED..].chunks(9) {
            let mut batch = ForwardBatch {
                state_changes: std::mem::take(&mut states),
                ..ForwardBatch::default()
            };
            second.push(&mut batch, piece, LogitsSelection::Nothing, text.len() - 1);
            model.forward(&batch);
        }
        // The first sequence leaves the round early.
        let round = reference.rounds.last().unwrap();
        let rounds = [(&first, &[6, 7][..]), (&second, &round.tokens[..])];
        let rows = propose(model.as_mut(), &rounds);
        assert!(rows[0] == before[0], "{}", folder.display());
        check_round(&folder, reference.stride, round, &rows[1]);
    }
}

#[test]
fn split_draft_layers_agree_with_the_reference_and_have_the_same_bits_in_every_member() {
    for (folder, reference) in checkpoints_with_draft_layers() {
        let rounds = |tp_group| {
            let options = ModelOptions {
                tp_group,
                ..kernels()
            };
            all_rounds(drafting(&folder, &options).as_mut(), &reference)
        };
        let all: Vec<_> = std::thread::scope(|scope| {
            let members = group(3).map(|member| scope.spawn(|| rounds(member)));
            let members: Vec<_> = members.collect();
            members.into_iter().map(|one| one.join().unwrap()).collect()
        });
        assert!(all.iter().all(|one| *one == all[0]), "{}", folder.display());
        for (round, rows) in reference.rounds.iter().zip(&all[0]) {
            check_round(&folder, reference.stride, round, rows);
        }
    }
}

#[test]
fn an_image_in_the_prompt_keeps_the_logits_and_leaves_proposals_finite() {
    let image = PreprocessedImage::new(Vec::new(), 20, Default::default());
    for (folder, reference) in checkpoints_with_draft_layers() {
        let config = WeightSource::open(&folder).unwrap().config().unwrap();
        // Such a model cannot have images.
        if config.moe().is_some_and(|experts| experts.is_hashed) {
            continue;
        }
        let text = &reference.text[..5];
        let prompt = [text, &Vec::from_iter(image.placeholders()), text].concat();
        let mut sequence = Sequence::new(0);
        let mut batch = ForwardBatch::default();
        sequence.push(&mut batch, &prompt, LogitsSelection::Last, prompt.len() - 1);
        batch.chunks[0].images.features = ImageFeatures {
            width: config.hidden_size,
            values: Vec::from_iter((0..20 * config.hidden_size).map(|at| (at as f32).sin())),
        };
        let mut model = drafting(&folder, &kernels());
        let plain = load(&folder, &kernels()).model.forward(&batch);
        assert!(model.forward(&batch) == plain, "{}", folder.display());
        let logits = propose(model.as_mut(), &[(&sequence, &[6, 7])]).concat();
        assert!(logits.concat().iter().all(|logit| logit.is_finite()));
    }
}

#[test]
fn draft_layers_take_the_calculated_memory_and_only_when_they_are_used() {
    for (folder, _) in checkpoints_with_draft_layers() {
        let footprint = ModelFootprint::read(&WeightSource::open(&folder).unwrap()).unwrap();
        let plain = EngineOptions {
            quant: izar_common::wire::agent::WeightQuantization::F16,
            cache_bytes: 1 << 20,
            ..EngineOptions::default()
        };
        let drafting = EngineOptions {
            draft: Some(izar_common::draft::DraftMethod::Mtp),
            ..plain.clone()
        };
        assert_eq!(footprint.check_draft_layers(), Ok(()));
        let [without, with] = [&plain, &drafting].map(|engine| {
            let loaded = load(&folder, &ModelOptions::from_engine_options(engine).unwrap());
            let blocks = footprint.kv_cache(engine).blocks(engine.cache_bytes);
            assert_eq!(loaded.kv_blocks as u64, blocks, "{}", folder.display());
            loaded
        });
        let calculated = footprint.weight_bytes(&drafting) - footprint.weight_bytes(&plain);
        let loaded = with.model.weight_bytes() - without.model.weight_bytes();
        // In such small layers, norms and the padding of narrow matrices are noticeable.
        let ratio = calculated as f64 / loaded as f64;
        assert!((0.8..1.2).contains(&ratio), "{}: {ratio}", folder.display());
        assert!(with.max_draft_tokens > 0 && without.max_draft_tokens == 0);
    }
}
