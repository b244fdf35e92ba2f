//! The vectors that a worker returns for the inputs of a request, instead of text.

/// Collects the embedding or ranking vectors that arrive, in the order of the inputs.
#[derive(Debug, Default)]
pub struct VectorCollector {
    expected: usize,
    received: Vec<Vec<f32>>,
}

impl VectorCollector {
    /// `expected`: the number of inputs, or 0 if the answer is text.
    pub fn new(expected: usize) -> Self {
        Self {
            expected,
            received: Vec::new(),
        }
    }

    /// How many have arrived. A retried job continues after them.
    pub fn len(&self) -> usize {
        self.received.len()
    }

    /// Returns all of them.
    pub fn take(&mut self) -> Vec<Vec<f32>> {
        std::mem::take(&mut self.received)
    }

    /// Adds the vectors of the next inputs. Returns what is wrong with them, if anything is.
    pub fn push(&mut self, first_index: u32, vectors: Vec<Vec<f32>>) -> Result<(), String> {
        let received = self.received.len();
        let expected = self.expected;
        if first_index as usize != received || vectors.len() > expected - received {
            return Err(format!(
                "the worker sent {} vectors from input {first_index}, after {received} of {expected}",
                vectors.len()
            ));
        }
        self.received.extend(vectors);
        Ok(())
    }

    /// Checks at the end that none is missing.
    pub fn check_complete(&self) -> Result<(), String> {
        let received = self.received.len();
        let expected = self.expected;
        if received == expected {
            Ok(())
        } else {
            Err(format!(
                "the worker ended after {received} of {expected} vectors"
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vectors_arrive_in_order_and_none_is_missing_or_too_many() {
        let mut vectors = VectorCollector::new(3);
        assert_eq!(vectors.push(0, vec![vec![1.0], vec![2.0]]), Ok(()));
        assert!(vectors.push(0, vec![vec![1.0]]).is_err(), "again");
        assert!(vectors.push(2, vec![vec![3.0]; 2]).is_err(), "too many");
        assert!(vectors.check_complete().unwrap_err().contains("2 of 3"));
        assert_eq!(vectors.push(2, vec![vec![3.0]]), Ok(()));
        assert_eq!((vectors.len(), vectors.check_complete()), (3, Ok(())));
        assert_eq!(vectors.take(), [[1.0], [2.0], [3.0]]);
    }

    #[test]
    fn text_has_no_vectors() {
        let mut none = VectorCollector::new(0);
        assert_eq!(none.check_complete(), Ok(()));
        assert!(none.push(0, vec![vec![1.0]]).is_err());
    }
}
