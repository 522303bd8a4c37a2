//! A queue that stores its first items inline.
//!
//! A replica has several queues, and on a node with thousands of groups most of them hold at most one item. On the heap, each
//! would cost a cache miss at every access, and an allocation whenever its idle group becomes active.

use std::collections::VecDeque;
use std::ops::Index;

/// A queue whose methods behave like those of [`VecDeque`]. Its first `INLINE` items need no allocation.
#[derive(Debug, Clone)]
pub(crate) struct SmallQueue<T, const INLINE: usize = 1> {
    /// The first items. No item follows a `None`.
    head: [Option<T>; INLINE],
    /// The items after a full `head`. They are allocated when the queue first needs them.
    #[expect(
        clippy::box_collection,
        reason = "one word in each replica instead of four"
    )]
    tail: Option<Box<VecDeque<T>>>,
}

impl<T, const INLINE: usize> Default for SmallQueue<T, INLINE> {
    fn default() -> Self {
        Self {
            head: [const { None }; INLINE],
            tail: None,
        }
    }
}

impl<T, const INLINE: usize> SmallQueue<T, INLINE> {
    fn head(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.head.iter().filter_map(Option::as_ref)
    }

    /// Returns the items after the head. This does not touch the heap unless the head is full.
    fn tail(&self) -> Option<&VecDeque<T>> {
        self.head[INLINE - 1].as_ref().and(self.tail.as_deref())
    }

    fn tail_mut(&mut self) -> Option<&mut VecDeque<T>> {
        self.head[INLINE - 1].as_ref().and(self.tail.as_deref_mut())
    }

    pub fn is_empty(&self) -> bool {
        self.front().is_none()
    }

    pub fn len(&self) -> usize {
        self.head().count() + self.tail().map_or(0, VecDeque::len)
    }

    pub fn front(&self) -> Option<&T> {
        self.head[0].as_ref()
    }

    pub fn back(&self) -> Option<&T> {
        (self.tail().and_then(VecDeque::back)).or_else(|| self.head().next_back())
    }

    pub fn get(&self, index: usize) -> Option<&T> {
        match self.head.get(index) {
            Some(item) => item.as_ref(),
            None => self.tail()?.get(index - INLINE),
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        let tail = self.tail().map(VecDeque::iter);
        self.head().chain(tail.unwrap_or_default())
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        let head = self.head.iter_mut().filter_map(Option::as_mut);
        let tail = self.tail.as_deref_mut().map(VecDeque::iter_mut);
        head.chain(tail.unwrap_or_default())
    }

    pub fn into_iter(mut self) -> impl Iterator<Item = T> {
        std::iter::from_fn(move || self.pop_front())
    }

    pub fn partition_point(&self, is_before: impl Fn(&T) -> bool) -> usize {
        let in_head = self.head().take_while(|item| is_before(item)).count();
        let tail = self.tail().filter(|_| in_head == INLINE);
        in_head + tail.map_or(0, |tail| tail.partition_point(is_before))
    }

    pub fn push_back(&mut self, item: T) {
        match self.head.iter_mut().find(|place| place.is_none()) {
            Some(place) => *place = Some(item),
            None => self.tail.get_or_insert_default().push_back(item),
        }
    }

    pub fn pop_front(&mut self) -> Option<T> {
        self.remove(0)
    }

    pub fn pop_back(&mut self) -> Option<T> {
        let from_tail = self.tail_mut().and_then(VecDeque::pop_back);
        from_tail.or_else(|| self.head.iter_mut().rev().find_map(Option::take))
    }

    #[inline]
    pub fn remove(&mut self, index: usize) -> Option<T> {
        if index >= INLINE {
            return self.tail_mut()?.remove(index - INLINE);
        }
        // Each later item moves one place forward, which pushes the removed one out.
        let first_of_tail = self.tail_mut().and_then(VecDeque::pop_front);
        let places = self.head[index..].iter_mut().rev();
        places.fold(first_of_tail, |next, place| std::mem::replace(place, next))
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Frees unused memory, including the whole heap allocation if all items are inline.
    pub fn shrink_to_fit(&mut self) {
        self.tail.take_if(|tail| {
            tail.shrink_to_fit();
            tail.is_empty()
        });
    }
}

impl<T, const INLINE: usize> Index<usize> for SmallQueue<T, INLINE> {
    type Output = T;

    fn index(&self, index: usize) -> &T {
        self.get(index).expect("an index within the queue")
    }
}

impl<T, const INLINE: usize> Extend<T> for SmallQueue<T, INLINE> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, items: I) {
        for item in items {
            self.push_back(item);
        }
    }
}

impl<T, const INLINE: usize> FromIterator<T> for SmallQueue<T, INLINE> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut queue = Self::default();
        queue.extend(items);
        queue
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn it_behaves_as_a_deque() {
        compare_with_deque::<1>();
        compare_with_deque::<2>();
    }

    fn compare_with_deque<const INLINE: usize>() {
        let (mut small, mut model, mut rng) = (
            SmallQueue::<usize, INLINE>::default(),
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
