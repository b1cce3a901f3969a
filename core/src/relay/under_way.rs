//! What is under way, by its number.
//!
//! Numbers rise, and answers nearly always come in the order of sending. So this is a queue, whose two ends stay in the
//! processor's cache. A hash map missed it for each flight (docs/adr/0005).

use std::collections::VecDeque;

/// Values in the order in which they were added. No number is given twice; the first is 1.
#[derive(Debug)]
pub struct UnderWay<T> {
    queue: VecDeque<(u64, T)>,
    last: u64,
}

impl<T> Default for UnderWay<T> {
    fn default() -> Self {
        Self { queue: VecDeque::new(), last: 0 }
    }
}

impl<T> UnderWay<T> {
    /// The number that [`UnderWay::add`] gives next.
    pub fn next_number(&self) -> u64 {
        self.last + 1
    }

    pub fn add(&mut self, value: T) -> u64 {
        self.last += 1;
        self.queue.push_back((self.last, value));
        self.last
    }

    pub fn get(&self, number: u64) -> Option<&T> {
        self.place(number).map(|at| &self.queue[at].1)
    }

    pub fn get_mut(&mut self, number: u64) -> Option<&mut T> {
        self.place(number).map(|at| &mut self.queue[at].1)
    }

    pub fn remove(&mut self, number: u64) -> Option<T> {
        self.queue.remove(self.place(number)?).map(|(_, value)| value)
    }

    /// The oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        self.queue.iter().map(|(number, value)| (*number, value))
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

    fn place(&self, number: u64) -> Option<usize> {
        let mut ends = [0, self.queue.len().checked_sub(1)?].into_iter();
        let search = || self.queue.binary_search_by_key(&number, |(number, _)| *number).ok();
        ends.find(|at| self.queue[*at].0 == number).or_else(search)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_is_a_map_in_whatever_order_answers_come(answers in prop::collection::vec(prop::option::of(0..30_u64), 0..80)) {
            let (mut ours, mut map) = (UnderWay::default(), BTreeMap::new());
            for (value, answer) in answers.into_iter().enumerate() {
                match answer {
                    Some(number) => {
                        prop_assert_eq!(ours.get(number), map.get(&number));
                        prop_assert_eq!(ours.remove(number), map.remove(&number));
                    }
                    None => prop_assert_eq!(map.insert(ours.add(value), value), None),
                }
                prop_assert!(ours.iter().eq(map.iter().map(|(number, value)| (*number, value))));
            }
        }
    }

    #[test]
    fn a_late_answer_finds_nothing() {
        let mut ours = UnderWay::default();
        let lost = ours.add("lost");
        assert!(ours.drain().eq(["lost"]));
        assert_eq!(ours.next_number(), ours.add("new"));
        assert_eq!(ours.get(lost), None);
    }
}
