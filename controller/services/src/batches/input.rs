//! Feeds a batch's input file to its `parser`, one part at a time and off the async runtime.

use izar_inference::error::Error;
use izar_inference::memory::MemoryReservation;
use izar_state::items::{MAX_ITEM_PART_BYTES, ProjectItem};

use super::job::RunningBatch;
use super::labels::BatchErrorDetail;
use super::parser::{BatchInputParser, BatchInputRequest};

pub struct BatchInputReader<'a> {
    job: &'a RunningBatch,
    file: ProjectItem,
    next_part: u16,
    parser: BatchInputParser,
    /// Covers the parser, and the requests that it returned last.
    memory: Option<MemoryReservation>,
}

impl<'a> BatchInputReader<'a> {
    pub fn open(batch: &'a RunningBatch) -> Result<Self, Error> {
        Ok(Self {
            job: batch,
            file: find_input_file(batch)?,
            next_part: 1,
            parser: BatchInputParser::new(
                &batch.spec.endpoint,
                batch.spec.line_bytes,
                batch.spec.image_line_bytes,
            ),
            memory: None,
        })
    }

    /// Returns the requests that end in the next part, or `None` at the end of the file.
    pub async fn next_requests(&mut self) -> Result<Option<Vec<BatchInputRequest>>, Error> {
        self.memory = None;
        if self.next_part == self.file.parts {
            return Ok(None);
        }
        let bytes = self
            .parser
            .memory_bytes(MAX_ITEM_PART_BYTES.min(self.file.bytes as usize));
        self.memory = Some(self.job.wait_for_memory(bytes).await?);
        let part = self
            .job
            .service
            .items
            .read_part(&self.file, self.next_part)
            .await?;
        self.next_part += 1;

        let is_last = self.next_part == self.file.parts;
        let mut parser = std::mem::take(&mut self.parser);
        let (requests, parser) = self
            .job
            .offload(move || (parser.push(&part, is_last), parser))
            .await?;
        self.parser = parser;
        Ok(Some(requests))
    }

    /// Reads the whole file. Returns the number of its valid requests, and what is wrong with the others.
    pub async fn validate(mut self) -> Result<(usize, Vec<BatchErrorDetail>), Error> {
        let mut count = 0;
        while let Some(requests) = self.next_requests().await? {
            count += requests.len();
        }
        Ok((count, self.parser.errors))
    }
}

/// The input file, unless it was deleted.
pub fn find_input_file(batch: &RunningBatch) -> Result<ProjectItem, Error> {
    batch
        .service
        .items
        .find(&batch.item.project, batch.spec.input, |_| true)
}
