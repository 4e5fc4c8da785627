//! Vector clocks (Mattern 1989).
//!
//! Each node numbers its own records from 1, and also tracks the highest count that it has seen
//! from every other node. Record `a` of node `n` happened before another record `b` if and only if
//! `a.clock[n] <= b.clock[n]`.
//!
//! Invariant: components are sorted by name, names are unique, and no component is 0.

use std::{borrow::Cow, collections::BTreeSet, fmt, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::json::{Text, write_json};

/// A node's name, shared by all clocks that contain it.
pub type Identity = Arc<str>;

/// A vector clock: the number of known records per node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VectorClock {
    /// The names rarely change from record to record, so clocks share one list.
    names: Arc<Vec<Identity>>,
    counts: Vec<u64>,
}

impl VectorClock {
    /// Creates an empty clock.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The component for `identity`, or 0 if there is none.
    #[must_use]
    pub fn get(&self, identity: &str) -> u64 {
        self.place(identity).map_or(0, |place| self.counts[place])
    }

    /// Iterates over the components, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (&Identity, u64)> {
        self.names.iter().zip(self.counts.iter().copied())
    }

    /// Iterates over the components that are greater than those of `earlier`.
    pub fn increased_since<'a>(
        &'a self,
        earlier: &'a Self,
    ) -> impl Iterator<Item = (&'a Identity, u64)> {
        self.iter().enumerate().filter_map(|(place, (identity, count))| {
            (count > earlier.get_near(place, identity)).then_some((identity, count))
        })
    }

    /// The number of components.
    #[must_use]
    pub fn len(&self) -> usize {
        self.counts.len()
    }

    /// Whether the clock has no components.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// Sets one component. A count of 0 removes it.
    pub fn set(&mut self, identity: &Identity, count: u64) {
        match (self.place(identity), count) {
            (Ok(place), 0) => {
                Arc::make_mut(&mut self.names).remove(place);
                self.counts.remove(place);
            }
            (Ok(place), _) => self.counts[place] = count,
            (Err(_), 0) => {}
            (Err(place), _) => {
                Arc::make_mut(&mut self.names).insert(place, Arc::clone(identity));
                self.counts.insert(place, count);
            }
        }
    }

    /// Increments a node's component, saturating at `u64::MAX`.
    pub(crate) fn tick(&mut self, identity: &Identity) {
        self.set(identity, self.get(identity).saturating_add(1));
    }

    /// Takes the component-wise maximum with `other`.
    pub fn merge(&mut self, other: &Self) {
        for (place, (identity, count)) in other.iter().enumerate() {
            if count > self.get_near(place, identity) {
                self.set(identity, count);
            }
        }
    }

    /// Appends the clock as in ShiViz logs: `{"a":1, "b":2}`.
    pub(crate) fn write(&self, text: &mut Vec<u8>) {
        text.push(b'{');
        for (place, (identity, count)) in self.iter().enumerate() {
            if place > 0 {
                text.extend_from_slice(b", ");
            }
            write_json(text, identity);
            text.push(b':');
            write_json(text, &count);
        }
        text.push(b'}');
    }

    /// Like [`Self::get`], without a search if the component is at `place`. The clocks of a trace
    /// mostly have the same names.
    fn get_near(&self, place: usize, identity: &Identity) -> u64 {
        match self.names.get(place) {
            Some(name) if name == identity => self.counts[place],
            _ => self.get(identity),
        }
    }

    fn place(&self, identity: &str) -> Result<usize, usize> {
        self.names.binary_search_by(|known| known.as_ref().cmp(identity))
    }
}

impl FromIterator<(Identity, u64)> for VectorClock {
    fn from_iter<I: IntoIterator<Item = (Identity, u64)>>(components: I) -> Self {
        let mut clock = Self::new();
        for (identity, count) in components {
            clock.set(&identity, count);
        }
        clock
    }
}

/// Formats the clock as in ShiViz logs: `{"a":1, "b":2}`.
impl fmt::Display for VectorClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = Vec::new();
        self.write(&mut text);
        f.write_str(&String::from_utf8_lossy(&text))
    }
}

impl Serialize for VectorClock {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de> Deserialize<'de> for VectorClock {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Components::deserialize(deserializer)?.into_clock())
    }
}

/// A parsed clock that borrows its names from the input. It has the invariant of a clock.
pub(crate) struct Components<'a>(Vec<(Cow<'a, str>, u64)>);

impl<'a> Components<'a> {
    /// Sorts the components. Returns a duplicate name as the error.
    pub(crate) fn new(mut components: Vec<(Cow<'a, str>, u64)>) -> Result<Self, Identity> {
        if !components.is_sorted_by(|a, b| a.0 < b.0) {
            components.sort_unstable_by(|a, b| a.0.cmp(&b.0));
            if let Some(pair) = components.windows(2).find(|pair| pair[0].0 == pair[1].0) {
                return Err(pair[0].0.as_ref().into());
            }
        }
        components.retain(|(_, count)| *count != 0);
        Ok(Self(components))
    }

    /// Creates a clock with its own copies of the names.
    pub(crate) fn into_clock(self) -> VectorClock {
        self.with_names(Arc::new(self.names().map(Identity::from).collect()))
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_ref())
    }

    fn with_names(&self, names: Arc<Vec<Identity>>) -> VectorClock {
        VectorClock { names, counts: self.0.iter().map(|(_, count)| *count).collect() }
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Components<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ClockVisitor)
    }
}

struct ClockVisitor;

impl<'de> de::Visitor<'de> for ClockVisitor {
    type Value = Components<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a vector clock: an object that maps node names to counts")
    }

    fn visit_map<A: de::MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut components = Vec::with_capacity(CLOCK_NODES_USUAL);
        while let Some((Text(identity), count)) = map.next_entry()? {
            if CLOCK_NODES_MAX == components.len() {
                return Err(de::Error::custom(format_args!(
                    "a clock may have at most {CLOCK_NODES_MAX} nodes"
                )));
            }
            components.push((identity, count));
        }
        Components::new(components).map_err(|name| {
            de::Error::custom(format_args!("{name:?} appears twice in one vector clock"))
        })
    }
}

/// Interns the names and tags of parsed records, so that each record does not hold its own copies.
#[derive(Default)]
pub(crate) struct Interner {
    names: BTreeSet<Arc<str>>,
    /// The names of the previous clock.
    clock_names: Arc<Vec<Identity>>,
}

impl Interner {
    pub(crate) fn name(&mut self, name: &str) -> Arc<str> {
        if let Some(known) = self.names.get(name) {
            return Arc::clone(known);
        }
        let name = Arc::from(name);
        self.names.insert(Arc::clone(&name));
        name
    }

    pub(crate) fn clock(&mut self, components: &Components<'_>) -> VectorClock {
        if !components.names().eq(self.clock_names.iter().map(|name| &**name)) {
            self.clock_names = Arc::new(components.names().map(|name| self.name(name)).collect());
        }
        components.with_names(Arc::clone(&self.clock_names))
    }
}

/// The number of nodes in the clocks of a small cluster with its clients.
const CLOCK_NODES_USUAL: usize = 8;

/// The maximum number of nodes in a clock. The viewer could not display more, and the limit bounds
/// the cost of hostile input.
pub const CLOCK_NODES_MAX: usize = 1024;

/// The maximum size of a node's name.
pub const IDENTITY_SIZE_BYTES_MAX: usize = 128;

/// Whether `name` is a valid node name. It must be one word, because ShiViz ends names at a space.
#[must_use]
pub fn is_identity(name: &str) -> bool {
    let plain = |letter: char| !letter.is_whitespace() && !letter.is_control();
    !name.is_empty() && name.len() <= IDENTITY_SIZE_BYTES_MAX && name.chars().all(plain)
}
