//! Brings a batch's input file to its `reader`, one part at a time and off the async runtime.

use izar_inference::error::Error;
use izar_inference::memory::Charge;
use izar_state::items::{Item, PART_BYTES};

use super::job::Job;
use super::reader::{Reader, Request};
use super::stored::Fault;

pub struct Input<'a> {
    job: &'a Job,
    file: Item,
    next_part: u16,
    reader: Reader,
    /// Pays for the reader, and for the requests that it has returned last.
    memory: Option<Charge>,
}

impl<'a> Input<'a> {
    pub fn open(job: &'a Job) -> Result<Self, Error> {
        Ok(Self {
            job,
            file: file(job)?,
            next_part: 1,
            reader: Reader::new(
                &job.order.endpoint,
                job.order.line_bytes,
                job.order.image_line_bytes,
            ),
            memory: None,
        })
    }

    /// Returns the requests that end in the next part, or `None` at the end of the file.
    pub async fn read(&mut self) -> Result<Option<Vec<Request>>, Error> {
        self.memory = None;
        if self.next_part == self.file.parts {
            return Ok(None);
        }
        let bytes = self
            .reader
            .memory_bytes(PART_BYTES.min(self.file.bytes as usize));
        self.memory = Some(self.job.wait_for_memory(bytes).await?);
        let part = self
            .job
            .batches
            .items
            .part(&self.file, self.next_part)
            .await?;
        self.next_part += 1;

        let is_last = self.next_part == self.file.parts;
        let mut reader = std::mem::take(&mut self.reader);
        let (requests, reader) = self
            .job
            .compute(move || (reader.push(&part, is_last), reader))
            .await?;
        self.reader = reader;
        Ok(Some(requests))
    }

    /// Reads the whole file. Returns the number of its valid requests, and what is wrong with the others.
    pub async fn check(mut self) -> Result<(usize, Vec<Fault>), Error> {
        let mut count = 0;
        while let Some(requests) = self.read().await? {
            count += requests.len();
        }
        Ok((count, self.reader.faults))
    }
}

/// The input file, unless it was deleted.
pub fn file(job: &Job) -> Result<Item, Error> {
    job.batches
        .items
        .find(&job.item.project, job.order.input, |_| true)
}
