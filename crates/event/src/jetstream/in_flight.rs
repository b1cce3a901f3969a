//! A map for in-flight requests, keyed by increasing IDs.
//!
//! Replies nearly always arrive in the order of the requests, so the map is a queue whose two ends stay in the CPU
//! cache. A hash map has a cache miss for every request (docs/design.md).

use std::collections::VecDeque;

/// Values in insertion order, each with a generated ID. IDs start at 1 and are never reused.
#[derive(Debug)]
pub struct InFlightMap<T> {
    queue: VecDeque<(u64, T)>,
    last_id: u64,
}

impl<T> Default for InFlightMap<T> {
    fn default() -> Self {
        Self { queue: VecDeque::new(), last_id: 0 }
    }
}

impl<T> InFlightMap<T> {
    /// Returns the ID that the next [`InFlightMap::insert`] will assign.
    pub fn next_id(&self) -> u64 {
        self.last_id + 1
    }

    /// Adds a value and returns its ID.
    pub fn insert(&mut self, value: T) -> u64 {
        self.last_id += 1;
        self.queue.push_back((self.last_id, value));
        self.last_id
    }

    pub fn get(&self, id: u64) -> Option<&T> {
        self.position(id).map(|index| &self.queue[index].1)
    }

    pub fn get_mut(&mut self, id: u64) -> Option<&mut T> {
        self.position(id).map(|index| &mut self.queue[index].1)
    }

    pub fn remove(&mut self, id: u64) -> Option<T> {
        self.queue.remove(self.position(id)?).map(|(_, value)| value)
    }

    /// Iterates from the oldest value to the newest.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        self.queue.iter().map(|(id, value)| (*id, value))
    }

    pub fn drain(&mut self) -> impl Iterator<Item = T> {
        self.queue.drain(..).map(|(_, value)| value)
    }

    pub fn len(&self) -> usize {
        self.queue.len()
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    fn position(&self, id: u64) -> Option<usize> {
        let mut ends = [0, self.queue.len().checked_sub(1)?].into_iter();
        let search = || self.queue.binary_search_by_key(&id, |(id, _)| *id).ok();
        ends.find(|index| self.queue[*index].0 == id).or_else(search)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_map(removals in prop::collection::vec(prop::option::of(0..30_u64), 0..80)) {
            let mut in_flight = InFlightMap::default();
            let mut model = BTreeMap::new();
            for (value, removal) in removals.into_iter().enumerate() {
                match removal {
                    Some(id) => {
                        prop_assert_eq!(in_flight.get(id), model.get(&id));
                        prop_assert_eq!(in_flight.remove(id), model.remove(&id));
                    }
                    None => prop_assert_eq!(model.insert(in_flight.insert(value), value), None),
                }
                prop_assert!(in_flight.iter().eq(model.iter().map(|(id, value)| (*id, value))));
            }
        }
    }

    #[test]
    fn ids_are_not_reused_after_a_drain() {
        let mut in_flight = InFlightMap::default();
        let lost = in_flight.insert("lost");
        assert!(in_flight.drain().eq(["lost"]));
        assert_eq!(in_flight.next_id(), in_flight.insert("new"));
        assert_eq!(in_flight.get(lost), None);
    }
}
