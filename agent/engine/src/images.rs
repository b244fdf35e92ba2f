//! The images of sequences: where they are, which one must be encoded next, and the features of recent
//! ones. Pure, except for [`Encoder`], which runs on the executor.
//!
//! An image is encoded only when a prompt reaches a placeholder that the prefix cache does not have. The
//! features are kept, so another question about the same image is quick even if it comes before the image.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use izar_common::chat::{Job, Token};
use izar_common::id::Hash;
use izar_common::image::{Image, is_placeholder};
use izar_models::images::{ChunkImages, Encoding, FEATURE_BYTES, Features, Place, Tower};

/// How long a step without tokens encodes. A new job waits for its end.
const SLICE: Duration = Duration::from_millis(50);

/// Identifies features. With the salt, response times do not reveal another tenant's images.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Key {
    salt: [u8; 16],
    image: Hash,
}

/// Tells the executor to begin or continue an encoding.
#[derive(Debug, Clone)]
pub struct Order {
    pub key: Key,
    pub image: Image,
}

/// A finished encoding.
pub type Encoded = (Key, Result<Arc<Features>, String>);

/// The images of one sequence.
#[derive(Debug, Default)]
pub struct Images {
    places: Vec<Place>,
    orders: Vec<Order>,
    /// The features of one image, by its index. They stay here even if the cache drops them.
    held: Option<(usize, Arc<Features>)>,
}

/// The features of recent images, the least recently used first.
#[derive(Debug, Default)]
pub struct Cache(VecDeque<(Key, Arc<Features>)>);

/// A model's tower, and the image that it is encoding.
pub struct Encoder {
    tower: Arc<dyn Tower>,
    running: Option<(Key, Encoding)>,
}

impl Images {
    /// Finds the images of a job in its prompt, or says why they do not fit it.
    pub fn of(job: &Job) -> Result<Self, String> {
        const MISFIT: &str = "the prompt does not match its images";
        let mut found =
            (job.prompt.iter().copied().enumerate()).filter(|(_, t)| is_placeholder(*t));
        let mut images = Self::default();
        for image in job.task.images() {
            let mut positions = Vec::new();
            for placeholder in image.placeholders() {
                let (position, _) = found
                    .next()
                    .filter(|(_, t)| *t == placeholder)
                    .ok_or(MISFIT)?;
                positions.push(position);
            }
            let (Some(&start), Some(&last)) = (positions.first(), positions.last()) else {
                return Err(MISFIT.into());
            };
            if last + 1 == job.prompt.len() || image.pixels.len() != image.bytes() {
                return Err(MISFIT.into());
            }
            images.places.push(Place {
                start,
                end: last + 1,
                views: image.views.clone(),
            });
            images.orders.push(Order {
                key: Key {
                    salt: job.cache_salt,
                    image: image.id,
                },
                image: image.clone(),
            });
        }
        if found.next().is_some() {
            return Err(MISFIT.into());
        }
        if job.sampling.echo && !images.is_empty() {
            return Err("a prompt with images has no log-probabilities".into());
        }
        Ok(images)
    }

    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// Holds the features of the first image that ends after `position`, if the cache has them.
    pub fn prepare(&mut self, position: usize, cache: &mut Cache) {
        let index = self.next(position);
        if self.held.as_ref().is_none_or(|(held, _)| *held != index) {
            let features = self
                .orders
                .get(index)
                .and_then(|order| cache.get(order.key));
            self.held = features.map(|features| (index, features));
        }
    }

    /// How many tokens from `position` on can be computed with the features that are held.
    pub fn ready(&self, position: usize) -> usize {
        let lacking = self.next(position) + usize::from(self.held.is_some());
        let place = self.places.get(lacking);
        place.map_or(usize::MAX, |place| place.start.saturating_sub(position))
    }

    /// The image that must be encoded before the token at `position` can be computed.
    pub fn wanted(&self, position: usize) -> Option<&Order> {
        (self.ready(position) == 0).then(|| &self.orders[self.next(position)])
    }

    /// The images for a chunk that is [`ready`](Self::ready). `tokens` end with the chunk, which begins at
    /// `start`.
    pub fn chunk(&self, tokens: &[Token], start: usize) -> ChunkImages {
        let mut chunk = ChunkImages {
            places: self.places.clone(),
            features: Features::default(),
        };
        if let Some((index, Features { width, values })) =
            self.held.as_ref().map(|(i, f)| (*i, &**f))
        {
            let values_before = |end: usize| {
                let passed = tokens
                    .get(self.places[index].start..end)
                    .unwrap_or_default();
                width * passed.iter().filter(|t| is_placeholder(**t)).count()
            };
            chunk.features = Features {
                width: *width,
                values: values[values_before(start)..values_before(tokens.len())].to_vec(),
            };
        }
        chunk
    }

    fn next(&self, position: usize) -> usize {
        self.places.partition_point(|place| place.end <= position)
    }
}

impl Cache {
    /// The newest features always stay, however large they are.
    pub fn insert(&mut self, key: Key, features: Arc<Features>) {
        let size = |features: &Features| size_of_val(&features.values[..]);
        let mut bytes = size(&features) + self.0.iter().map(|(_, f)| size(f)).sum::<usize>();
        while bytes > FEATURE_BYTES
            && let Some((_, oldest)) = self.0.pop_front()
        {
            bytes -= size(&oldest);
        }
        self.0.push_back((key, features));
    }

    fn get(&mut self, key: Key) -> Option<Arc<Features>> {
        let at = self.0.iter().position(|(other, _)| *other == key)?;
        let (_, features) = self.0.remove(at)?;
        self.0.push_back((key, features.clone()));
        Some(features)
    }
}

impl Encoder {
    pub fn new(tower: Arc<dyn Tower>) -> Self {
        Self {
            tower,
            running: None,
        }
    }

    /// Encodes a part of an image, and forgets any other. `beside` is how long the tokens of the same step
    /// took. Encoding takes at most as long again, so answers slow down no more than beside a long prompt.
    pub fn advance(
        &mut self,
        order: Order,
        beside: Option<Duration>,
        stop: &AtomicBool,
    ) -> Option<Encoded> {
        let until = Instant::now() + beside.unwrap_or(SLICE);
        let Order { key, image } = order;
        let rows = image.tokens as usize;
        let mut encoding = match self.running.take() {
            Some((running, encoding)) if running == key => encoding,
            _ => self.tower.clone().encode(image),
        };
        let mut context = Context::from_waker(Waker::noop());
        loop {
            let begun = Instant::now();
            if let Poll::Ready(result) = encoding.as_mut().poll(&mut context) {
                let fits = |features: Features| match features.values.len() == rows * features.width
                {
                    true => Ok(Arc::new(features)),
                    false => Err("the image was prepared for another model".to_owned()),
                };
                return Some((key, result.and_then(fits)));
            }
            // The next piece would take about as long as this one.
            if stop.load(Relaxed) || Instant::now() + begun.elapsed() >= until {
                self.running = Some((key, encoding));
                return None;
            }
        }
    }
}

#[cfg(test)]
mod tests;
