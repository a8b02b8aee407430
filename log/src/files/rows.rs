//! A sorted table whose values are parsed on first use, so that a short run pays only for the rows that it touches.

use std::borrow::Borrow;
use std::collections::{BTreeMap, btree_map};
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use crate::sync::PureCell;

/// The bounds that the keys and values of [`Rows`] need.
pub trait Field: Clone + Send + Sync + UnwindSafe + RefUnwindSafe + 'static {}

impl<T: Clone + Send + Sync + UnwindSafe + RefUnwindSafe + 'static> Field for T {}

/// A `BTreeMap` whose own methods parse only the values that they return. Any other method of the map first parses all of them.
#[derive(Clone)]
pub struct Rows<K, V> {
    /// Applies only while `all` is empty.
    stored: Option<Stored<K, V>>,
    all: PureCell<BTreeMap<K, V>>,
}

#[derive(Clone)]
struct Stored<K, V> {
    /// In ascending order.
    keys: Arc<[K]>,
    parse: Arc<dyn Fn(usize) -> Option<V> + Send + Sync + RefUnwindSafe>,
    /// `None` stands for a row that is invalid or was removed.
    values: Vec<PureCell<Option<V>>>,
}

impl<K, V> Stored<K, V> {
    fn position<Q: Ord + ?Sized>(&self, key: &Q) -> Option<usize>
    where
        K: Borrow<Q>,
    {
        self.keys.binary_search_by(|known| known.borrow().cmp(key)).ok()
    }

    fn value(&self, index: usize) -> Option<&V> {
        self.values[index].get_or_init(|| (self.parse)(index)).as_ref()
    }

    fn slot(&mut self, index: usize) -> &mut Option<V> {
        self.value(index);
        self.values[index].get_mut().expect("the value has just been parsed")
    }

    fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.keys.iter().enumerate().filter_map(|(index, key)| Some((key, self.value(index)?)))
    }
}

impl<K, V> Rows<K, V> {
    /// Returns an empty table.
    pub(crate) const fn new() -> Self {
        Rows { stored: None, all: PureCell::new() }
    }

    fn unparsed(&self) -> Option<&Stored<K, V>> {
        if self.all.get().is_some() { None } else { self.stored.as_ref() }
    }
}

impl<K: Field + Ord, V: Field> Rows<K, V> {
    /// Returns a table with these ascending `keys`. `parse` returns the value at a position, and must not block.
    pub(crate) fn lazy(
        keys: Arc<[K]>,
        parse: impl Fn(usize) -> Option<V> + Send + Sync + RefUnwindSafe + 'static,
    ) -> Self {
        let values = vec![PureCell::new(); keys.len()];
        Rows { stored: Some(Stored { keys, parse: Arc::new(parse), values }), all: PureCell::new() }
    }

    /// Returns the table of the rows that `convert` accepts. Later changes to this table do not affect it.
    pub(crate) fn derive<W: Field>(
        &self,
        convert: impl Fn(&K, &V) -> Option<W> + Send + Sync + RefUnwindSafe + 'static,
    ) -> Rows<K, W> {
        let Some(source) = self.unparsed().cloned() else {
            return self
                .iter()
                .filter_map(|(key, value)| Some((key.clone(), convert(key, value)?)))
                .collect();
        };
        Rows::lazy(Arc::clone(&source.keys), move |index| convert(&source.keys[index], source.value(index)?))
    }

    /// Returns the value of `key`.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        match self.unparsed() {
            Some(stored) => stored.value(stored.position(key)?),
            None => self.all.get()?.get(key),
        }
    }

    pub(crate) fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let Some(stored) = self.unparsed() else { return self.deref_mut().get_mut(key) };
        let index = stored.position(key)?;
        self.stored.as_mut()?.slot(index).as_mut()
    }

    /// Sets the value of `key`, and returns the previous one. Only a new key parses all values.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.unparsed().and_then(|stored| stored.position(&key)) {
            Some(index) => self.stored.as_mut()?.slot(index).replace(value),
            None => self.deref_mut().insert(key, value),
        }
    }

    /// Removes `key`, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let Some(stored) = self.unparsed() else { return self.deref_mut().remove(key) };
        let index = stored.position(key)?;
        self.stored.as_mut()?.slot(index).take()
    }

    /// Returns the rows in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let all = self.all.get();
        let stored = self.stored.iter().filter(move |_| all.is_none());
        stored.flat_map(Stored::iter).chain(all.into_iter().flatten())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Returns the keys. Until all values are parsed, that includes those of invalid and removed rows.
    pub(crate) fn all_keys(&self) -> Vec<K> {
        self.unparsed().map_or_else(|| self.keys().cloned().collect(), |stored| stored.keys.to_vec())
    }

    /// Returns the number of [`all_keys`](Self::all_keys).
    pub(crate) fn len_max(&self) -> usize {
        self.unparsed().map_or_else(|| self.len(), |stored| stored.keys.len())
    }
}

impl<K: Field + Ord, V: Field> Deref for Rows<K, V> {
    type Target = BTreeMap<K, V>;

    fn deref(&self) -> &BTreeMap<K, V> {
        let rows = self.stored.iter().flat_map(Stored::iter);
        self.all.get_or_init(|| rows.map(|(key, value)| (key.clone(), value.clone())).collect())
    }
}

impl<K: Field + Ord, V: Field> DerefMut for Rows<K, V> {
    fn deref_mut(&mut self) -> &mut BTreeMap<K, V> {
        _ = Self::deref(self);
        self.stored = None;
        self.all.get_mut().expect("all values have just been parsed")
    }
}

impl<K, V> Default for Rows<K, V> {
    fn default() -> Self {
        Rows::new()
    }
}

impl<K, V> From<BTreeMap<K, V>> for Rows<K, V> {
    fn from(map: BTreeMap<K, V>) -> Self {
        Rows { stored: None, all: map.into() }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for Rows<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(rows: I) -> Self {
        BTreeMap::from_iter(rows).into()
    }
}

impl<K: Field + Ord, V: Field> IntoIterator for Rows<K, V> {
    type Item = (K, V);
    type IntoIter = btree_map::IntoIter<K, V>;

    fn into_iter(mut self) -> Self::IntoIter {
        std::mem::take(&mut *self).into_iter()
    }
}

impl<'r, K: Field + Ord, V: Field> IntoIterator for &'r Rows<K, V> {
    type Item = (&'r K, &'r V);
    type IntoIter = btree_map::Iter<'r, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        (**self).iter()
    }
}

impl<K: Field + Ord, V: Field + PartialEq> PartialEq for Rows<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<K: Field + Ord, V: Field + Eq> Eq for Rows<K, V> {}

impl<K: Field + Ord + fmt::Debug, V: Field + fmt::Debug> fmt::Debug for Rows<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::test_sample as sample;

    proptest! {
        #![proptest_config(sample::property_config!(64))]

        #[test]
        fn a_table_behaves_like_a_map(steps in prop::collection::vec((0..6, 0..12_usize), 0..20)) {
            let parse = |key| (key != 4).then_some(10 * key);
            let mut rows = Rows::lazy((0..9).collect(), parse);
            let mut map = BTreeMap::from_iter((0..9).filter_map(|key| Some((key, parse(key)?))));

            for (step, key) in steps {
                match step {
                    0 => prop_assert_eq!(rows.get(&key), map.get(&key)),
                    1 => prop_assert_eq!(rows.get_mut(&key).map(std::mem::take), map.get_mut(&key).map(std::mem::take)),
                    2 => prop_assert_eq!(rows.insert(key, key), map.insert(key, key)),
                    3 => prop_assert_eq!(rows.remove(&key), map.remove(&key)),
                    4 => prop_assert_eq!(rows.len(), map.len()),
                    _ => {
                        rows = rows.derive(move |&other, &value| (other != key).then_some(value));
                        map.remove(&key);
                    }
                }
            }
            prop_assert!(rows.iter().eq(&map));
        }
    }
}
