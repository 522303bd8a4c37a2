//! A queue that stores its first item inline.
//!
//! A replica has several queues, and on a node with thousands of groups most of them hold at most one item. On the heap, each
//! would cost a cache miss at every access, and an allocation whenever its idle group becomes active.

use std::collections::VecDeque;
use std::ops::Index;

/// A queue whose methods behave like those of [`VecDeque`].
#[derive(Debug, Clone)]
pub(crate) struct SmallQueue<T> {
    /// The first item. It is `None` only in an empty queue.
    first: Option<T>,
    /// The items after the first. They are allocated when the queue first holds two items.
    #[expect(
        clippy::box_collection,
        reason = "one word in each replica instead of four"
    )]
    tail: Option<Box<VecDeque<T>>>,
}

impl<T> Default for SmallQueue<T> {
    fn default() -> Self {
        Self {
            first: None,
            tail: None,
        }
    }
}

impl<T> SmallQueue<T> {
    /// Returns the items after the first. For an empty queue, this does not touch the heap.
    fn tail(&self) -> Option<&VecDeque<T>> {
        self.first.as_ref().and(self.tail.as_deref())
    }

    pub fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    pub fn len(&self) -> usize {
        usize::from(self.first.is_some()) + self.tail().map_or(0, VecDeque::len)
    }

    pub fn front(&self) -> Option<&T> {
        self.first.as_ref()
    }

    pub fn back(&self) -> Option<&T> {
        self.tail().and_then(VecDeque::back).or(self.front())
    }

    pub fn get(&self, index: usize) -> Option<&T> {
        index
            .checked_sub(1)
            .map_or(self.front(), |index| self.tail()?.get(index))
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.first
            .iter()
            .chain(self.tail().map(VecDeque::iter).unwrap_or_default())
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.first.iter_mut().chain(
            self.tail
                .as_deref_mut()
                .map(VecDeque::iter_mut)
                .unwrap_or_default(),
        )
    }

    pub fn into_iter(mut self) -> impl Iterator<Item = T> {
        std::iter::from_fn(move || self.pop_front())
    }

    pub fn partition_point(&self, is_before: impl Fn(&T) -> bool) -> usize {
        if !self.front().is_some_and(&is_before) {
            return 0;
        }
        1 + self
            .tail()
            .map_or(0, |tail| tail.partition_point(is_before))
    }

    pub fn push_back(&mut self, item: T) {
        if self.first.is_none() {
            self.first = Some(item);
        } else {
            self.tail.get_or_insert_default().push_back(item);
        }
    }

    pub fn pop_front(&mut self) -> Option<T> {
        let next = self.tail.as_deref_mut().and_then(VecDeque::pop_front);
        std::mem::replace(&mut self.first, next)
    }

    pub fn pop_back(&mut self) -> Option<T> {
        self.tail
            .as_deref_mut()
            .and_then(VecDeque::pop_back)
            .or_else(|| self.first.take())
    }

    pub fn remove(&mut self, index: usize) -> Option<T> {
        match index.checked_sub(1) {
            Some(index) => self.tail.as_mut()?.remove(index),
            None => self.pop_front(),
        }
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Frees unused memory, including the whole heap allocation if at most one item is left.
    pub fn shrink_to_fit(&mut self) {
        self.tail.take_if(|tail| {
            tail.shrink_to_fit();
            tail.is_empty()
        });
    }
}

impl<T> Index<usize> for SmallQueue<T> {
    type Output = T;

    fn index(&self, index: usize) -> &T {
        self.get(index).expect("an index within the queue")
    }
}

impl<T> Extend<T> for SmallQueue<T> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, items: I) {
        for item in items {
            self.push_back(item);
        }
    }
}

impl<T> FromIterator<T> for SmallQueue<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut queue = Self::default();
        queue.extend(items);
        queue
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    #[test]
    fn it_behaves_as_a_deque() {
        let (mut small, mut model, mut rng) = (
            SmallQueue::default(),
            VecDeque::new(),
            SmallRng::seed_from_u64(1),
        );
        for item in 0..10_000 {
            let at = rng.random_range(0..4);
            match rng.random_range(0..6) {
                0 => assert_eq!(small.pop_front(), model.pop_front()),
                1 => assert_eq!(small.pop_back(), model.pop_back()),
                2 => assert_eq!(small.remove(at), model.remove(at)),
                3 => small.shrink_to_fit(),
                _ => {
                    small.push_back(item);
                    model.push_back(item);
                }
            }
            assert!(small.iter().eq(&model) && small.iter_mut().eq(&mut model));
            assert_eq!(
                (small.len(), small.is_empty()),
                (model.len(), model.is_empty())
            );
            assert_eq!(
                [small.front(), small.back(), small.get(at)],
                [model.front(), model.back(), model.get(at)]
            );
            let is_old = |other: &usize| other + 3 * at < item;
            assert_eq!(small.partition_point(is_old), model.partition_point(is_old));
        }
    }
}
