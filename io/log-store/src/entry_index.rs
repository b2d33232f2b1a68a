//! A compact in-memory index of where a log's entries are stored: eight bytes per entry, plus a
//! small overhead per extent.

use std::collections::{BTreeMap, VecDeque};

use quorate_raft::ids::Term;
use quorate_raft::{Index, Membership, Payload};

use super::item::EntryMeta;
use super::state::ItemLocation;

/// A run of consecutive entries that have the same term and are in the same segment.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Extent {
    segment: u64,
    term: Term,
    /// The offset and length of each entry. Segments are much smaller than 4 GiB.
    slots: VecDeque<(u32, u32)>,
}

impl Extent {
    fn location(&self, slot: usize) -> Option<ItemLocation> {
        let (offset, len) = *self.slots.get(slot)?;
        Some(ItemLocation { segment: self.segment, offset: u64::from(offset), len })
    }
}

/// Maps the indexes of one log to the locations of their entries.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct EntryIndex {
    /// Extents by their first index. They are non-empty and do not overlap.
    extents: BTreeMap<u64, Extent>,
    /// The contents of the entries that are not a shard's data, by index. [`EntryMeta::restated`]
    /// explains why they are kept.
    restated: BTreeMap<Index, Payload>,
}

fn distance(from: u64, to: u64) -> usize {
    usize::try_from(to - from).unwrap_or(usize::MAX)
}

impl EntryIndex {
    /// Appends an entry, first removing all entries at or after its index.
    pub(super) fn append(&mut self, meta: &EntryMeta, location: ItemLocation) {
        self.truncate(meta.index);
        self.insert(meta, location);
    }

    /// Sets the location of one entry without affecting the others.
    pub(super) fn set(&mut self, meta: &EntryMeta, location: ItemLocation) {
        let index = meta.index.0;
        self.split_at(index + 1);
        self.split_at(index);
        self.extents.remove(&index);
        self.restated.remove(&meta.index);
        self.insert(meta, location);
    }

    /// Inserts an entry at an unoccupied index.
    fn insert(&mut self, meta: &EntryMeta, location: ItemLocation) {
        let Ok(offset) = u32::try_from(location.offset) else {
            unreachable!("segments are smaller than 4 GiB")
        };
        let index = meta.index.0;
        if let Some(payload) = &meta.restated {
            self.restated.insert(meta.index, (**payload).clone());
        }
        if let Some((first, last)) = self.extents.range_mut(..index).next_back() {
            let end = *first + last.slots.len() as u64;
            assert!(end <= index, "extents must not overlap");
            let follows = end == index;
            if follows && last.segment == location.segment && last.term == meta.term {
                last.slots.push_back((offset, location.len));
                return;
            }
        }
        let slots = VecDeque::from([(offset, location.len)]);
        let extent = Extent { segment: location.segment, term: meta.term, slots };
        let replaced = self.extents.insert(index, extent);
        assert!(replaced.is_none(), "extents must not overlap");
    }

    /// Splits the extent that contains `index`, so that `index` starts an extent.
    fn split_at(&mut self, index: u64) {
        let Some((first, extent)) = self.extents.range_mut(..index).next_back() else { return };
        let before = distance(*first, index);
        if before < extent.slots.len() {
            let slots = extent.slots.split_off(before);
            let rest = Extent { segment: extent.segment, term: extent.term, slots };
            self.extents.insert(index, rest);
        }
    }

    /// Removes the entries at and after `from`.
    pub(super) fn truncate(&mut self, from: Index) {
        if self.last().is_none_or(|last| last < from) {
            return;
        }
        self.split_at(from.0);
        self.extents.split_off(&from.0);
        self.restated.split_off(&from);
    }

    /// Removes the entries up to and including `index`.
    pub(super) fn compact_to(&mut self, index: Index) {
        self.split_at(index.0 + 1);
        self.extents = self.extents.split_off(&(index.0 + 1));
        self.restated = self.restated.split_off(&index.next());
        if let Some(mut first) = self.extents.first_entry() {
            first.get_mut().slots.shrink_to_fit();
        }
    }

    /// Returns the location of the entry at `index`.
    pub(super) fn get(&self, index: Index) -> Option<ItemLocation> {
        let (first, extent) = self.extents.range(..=index.0).next_back()?;
        extent.location(distance(*first, index.0))
    }

    /// Returns the last index.
    pub(super) fn last(&self) -> Option<Index> {
        let (first, extent) = self.extents.last_key_value()?;
        Some(Index(first + extent.slots.len() as u64 - 1))
    }

    /// Iterates over the entries from `from` onwards.
    pub(super) fn iter_from(&self, from: Index) -> impl Iterator<Item = (Index, ItemLocation)> {
        let first = self.extents.range(..=from.0).next_back().map_or(from.0, |(first, _)| *first);
        let all = self.extents.range(first..).flat_map(|(first, extent)| {
            let locations = (0..extent.slots.len()).filter_map(|slot| extent.location(slot));
            (*first..).map(Index).zip(locations)
        });
        all.skip_while(move |(index, _)| *index < from)
    }

    /// Returns the last index of the gap-free sequence that follows `base`, or `base` if there is
    /// none.
    pub(super) fn last_contiguous(&self, base: Index) -> Index {
        let mut next = base.next();
        for (first, extent) in &self.extents {
            if *first != next.0 {
                break;
            }
            next = Index(first + extent.slots.len() as u64);
        }
        next.previous()
    }

    /// Returns the first index and the term of each run of entries with the same term.
    pub(super) fn runs(&self) -> Vec<(Index, Term)> {
        let mut runs: Vec<_> =
            self.extents.iter().map(|(first, e)| (Index(*first), e.term)).collect();
        runs.dedup_by_key(|(_, term)| *term);
        runs
    }

    /// Returns what the manifest records about the entry at `index`.
    pub(super) fn meta(&self, index: Index) -> Option<EntryMeta> {
        let (first, extent) = self.extents.range(..=index.0).next_back()?;
        let restated = self.restated.get(&index).cloned().map(Box::new);
        let is_stored = distance(*first, index.0) < extent.slots.len();
        is_stored.then_some(EntryMeta { index, term: extent.term, restated })
    }

    /// Iterates over the membership entries.
    pub(super) fn memberships(&self) -> impl Iterator<Item = (Index, &Membership)> {
        self.restated.iter().filter_map(|(index, payload)| match payload {
            Payload::Membership(membership) => Some((*index, membership)),
            _ => None,
        })
    }

    /// Iterates over the segment number and size in bytes of each extent.
    pub(super) fn bytes_by_segment(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.extents.values().map(|extent| {
            (extent.segment, extent.slots.iter().map(|(_, len)| u64::from(*len)).sum())
        })
    }

    /// Iterates over the entries stored in `segment`, in order.
    pub(super) fn in_segment(
        &self,
        segment: u64,
    ) -> impl Iterator<Item = (EntryMeta, ItemLocation)> {
        let extents = self.extents.iter().filter(move |(_, extent)| extent.segment == segment);
        extents.flat_map(|(first, extent)| {
            let locations = (0..extent.slots.len()).filter_map(|slot| extent.location(slot));
            (*first..).map(Index).zip(locations).map(|(index, location)| {
                let restated = self.restated.get(&index).cloned().map(Box::new);
                (EntryMeta { index, term: extent.term, restated }, location)
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Op {
        Append(u64, u64, u64),
        Set(u64, u64, u64),
        Truncate(u64),
        CompactTo(u64),
    }

    fn step() -> impl Strategy<Value = Op> {
        prop_oneof![
            6 => (1..30u64, 1..3u64, 0..3u64).prop_map(|(i, s, t)| Op::Append(i, s, t)),
            2 => (1..30u64, 1..3u64, 0..3u64).prop_map(|(i, s, t)| Op::Set(i, s, t)),
            1 => (1..30u64).prop_map(Op::Truncate),
            1 => (0..30u64).prop_map(Op::CompactTo),
        ]
    }

    type Model = BTreeMap<Index, (EntryMeta, ItemLocation)>;

    fn check(entries: &EntryIndex, model: &Model) {
        let all: Vec<(Index, ItemLocation)> = entries.iter_from(Index::ZERO).collect();
        let expected: Vec<(Index, ItemLocation)> =
            model.iter().map(|(i, (_, p))| (*i, *p)).collect();
        assert_eq!(all, expected);
        assert_eq!(entries.last(), model.keys().next_back().copied());
        for index in (0..32).map(Index) {
            assert_eq!(entries.get(index), model.get(&index).map(|(_, location)| *location));
            assert_eq!(entries.meta(index).as_ref(), model.get(&index).map(|(meta, _)| meta));
            let from: Vec<_> = entries.iter_from(index).map(|(i, _)| i).collect();
            assert_eq!(from, model.range(index..).map(|(i, _)| *i).collect::<Vec<_>>());
            let mut last = index;
            while model.contains_key(&last.next()) {
                last = last.next();
            }
            if model.keys().all(|key| *key > index) {
                assert_eq!(entries.last_contiguous(index), last);
            }
        }
        let memberships: Vec<Index> =
            model.values().filter(|(m, _)| m.restated.is_some()).map(|(m, _)| m.index).collect();
        assert_eq!(entries.memberships().map(|(i, _)| i).collect::<Vec<_>>(), memberships);
        for segment in 1..3 {
            let actual: Vec<_> = entries.in_segment(segment).collect();
            let expected: Vec<_> =
                model.values().filter(|(_, p)| p.segment == segment).cloned().collect();
            assert_eq!(actual, expected);
            let bytes = entries.bytes_by_segment().filter(|(s, _)| *s == segment);
            let bytes: u64 = bytes.map(|(_, bytes)| bytes).sum();
            assert_eq!(bytes, expected.iter().map(|(_, p)| u64::from(p.len)).sum::<u64>());
        }
        let mut runs: Vec<(Index, Term)> = Vec::new();
        for (meta, _) in model.values() {
            if runs.last().is_none_or(|(_, term)| *term != meta.term) {
                runs.push((meta.index, meta.term));
            }
        }
        assert_eq!(entries.runs(), runs);
    }

    proptest! {
        #[test]
        fn behaves_like_a_btree_map(steps in prop::collection::vec(step(), 1..60)) {
            let (mut entries, mut model) = (EntryIndex::default(), Model::new());
            for (n, step) in steps.into_iter().enumerate() {
                let entry = |i: u64, segment: u64, term: u64| {
                    let membership = || Box::new(Payload::Membership(Membership::default()));
                    let restated = (i + term).is_multiple_of(4).then(membership);
                    let len = u32::try_from(n).expect("few") + 1;
                    let meta = EntryMeta { index: Index(i), term: Term(term), restated };
                    (meta, ItemLocation { segment, offset: n as u64 * 10, len })
                };
                match step {
                    Op::Append(i, s, t) => {
                        let (meta, location) = entry(i, s, t);
                        entries.append(&meta, location);
                        model.split_off(&meta.index);
                        model.insert(meta.index, (meta, location));
                    }
                    Op::Set(i, s, t) => {
                        let (meta, location) = entry(i, s, t);
                        entries.set(&meta, location);
                        model.insert(meta.index, (meta, location));
                    }
                    Op::Truncate(i) => {
                        entries.truncate(Index(i));
                        model.split_off(&Index(i));
                    }
                    Op::CompactTo(i) => {
                        entries.compact_to(Index(i));
                        model = model.split_off(&Index(i + 1));
                    }
                }
                check(&entries, &model);
            }
        }
    }
}
