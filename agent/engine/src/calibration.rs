//! The step of a worker's start that provides the importance matrix for calibrated rounding.
//!
//! It runs once for the whole replica, on the CPU, before anything is loaded. [`izar_models::calibration`] computes the
//! matrix, and a file keeps it for the next start. Replicas that start together each compute it, and write equal
//! matrices: none waits for another one, which may hang.

mod file;
mod process;
mod progress;

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use izar_common::chat::TokenId;
use izar_common::wire::worker::{CalibrationFile, LOADING_STEP};
use izar_kernels::startup::{self, ModelStartupEvent};
use izar_models::Error;
use izar_models::calibration::{self, ImportanceMatrix};
use izar_text::ModelTokenizer;

use crate::split::ModelLoadSpec;
use file::ImportanceFile;
pub use process::run_child;

/// Provides the importance matrix of one replica. Clones share its digest. The default keeps nothing on disk.
#[derive(Debug, Clone, Default)]
pub struct Calibrator {
    file: Option<CalibrationFile>,
    digest: Arc<OnceLock<String>>,
}

impl Calibrator {
    pub fn new(file: Option<CalibrationFile>) -> Self {
        Self {
            file,
            digest: Arc::default(),
        }
    }

    /// Returns the kept matrix, or else calibrates. Returns `None` if the model is rounded plainly, or not at all.
    pub fn importance_matrix(
        &self,
        spec: &ModelLoadSpec,
        load_tokenizer: impl FnOnce() -> anyhow::Result<ModelTokenizer>,
    ) -> Result<Option<Arc<ImportanceMatrix>>, Error> {
        if !spec.engine.is_calibrated
            || !calibration::is_needed(&spec.open_weights()?, &spec.model_options()?)
        {
            return Ok(None);
        }
        let file = self.file.as_ref();
        let file = file.map(|file| ImportanceFile::new(file, &spec.manifest, spec.key.as_ref()));
        let matrix = match file.as_ref().and_then(read_kept) {
            Some(matrix) => matrix,
            None => {
                let matrix = calibrate(spec, load_tokenizer)?;
                if let Some(Err(error)) = file.map(|file| file.write(&matrix.to_bytes())) {
                    log::warn!(error:% = format!("{error:#}"); "cannot keep the calibration; the next start repeats it");
                }
                startup::report(ModelStartupEvent::Began(LOADING_STEP.into()));
                matrix
            }
        };
        self.digest.get_or_init(|| matrix.digest());
        Ok(Some(Arc::new(matrix)))
    }

    /// The digest of the matrix, once there is one.
    pub fn digest(&self) -> Option<&str> {
        self.digest.get().map(String::as_str)
    }
}

fn read_kept(file: &ImportanceFile<'_>) -> Option<ImportanceMatrix> {
    let bytes = file.read().transpose()?;
    match bytes.and_then(|bytes| Ok(ImportanceMatrix::from_bytes(&bytes)?)) {
        Ok(matrix) => {
            log::info!(digest = matrix.digest(); "reusing the kept calibration");
            Some(matrix)
        }
        Err(error) => {
            log::warn!(error:% = format!("{error:#}"); "cannot use the kept calibration; computing it again");
            None
        }
    }
}

fn calibrate(
    spec: &ModelLoadSpec,
    load_tokenizer: impl FnOnce() -> anyhow::Result<ModelTokenizer>,
) -> Result<ImportanceMatrix, Error> {
    let started_at = Instant::now();
    let passages = load_tokenizer()
        .map(|tokenizer| encode_passages(|passage| tokenizer.encode(passage).ok()))
        .map_err(|error| Error::Calibration(format!("{error:#}")))?;
    let tokens = calibration::token_count(&spec.open_weights()?.config()?, &passages);
    let matrix = if spec.process_count() > 1 {
        process::calibrate_in_child(spec, passages)
            .map_err(|error| Error::Calibration(format!("{error:#}")))?
    } else {
        progress::calibrate_and_report(spec, &passages)?
    };
    let seconds = started_at.elapsed().as_secs_f64();
    log::info!(tokens, seconds:% = format!("{seconds:.1}"), digest = matrix.digest(); "calibrated the model");
    Ok(matrix)
}

/// Skips the passages that cannot be encoded, as Chinese ones cannot by a Unigram tokenizer without an unknown token.
fn encode_passages(encode: impl Fn(&str) -> Option<Vec<TokenId>>) -> Vec<Vec<TokenId>> {
    calibration::TEXT.split("\n\n").filter_map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passages_that_cannot_be_encoded_are_skipped() {
        let all = encode_passages(|_| Some(vec![1]));
        let english = encode_passages(|passage| passage.is_ascii().then(|| vec![1]));
        assert!((1..all.len()).contains(&english.len()));
    }
}
