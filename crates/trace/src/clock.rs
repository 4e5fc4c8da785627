//! Vector clocks (Mattern 1989).
//!
//! Each node numbers its own records from 1, and also tracks the highest count that it has seen
//! from every other node. Record `a` of node `n` happened before another record `b` if and only if
//! `a.clock[n] <= b.clock[n]`.
//!
//! Invariant: components are sorted by name, names are unique, and no component is 0.

use std::{fmt, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// A node's name, shared by all clocks that contain it.
pub type Identity = Arc<str>;

/// A vector clock: the number of known records per node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VectorClock(Vec<(Identity, u64)>);

impl VectorClock {
    /// Creates an empty clock.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The component for `identity`, or 0 if there is none.
    #[must_use]
    pub fn get(&self, identity: &str) -> u64 {
        self.place(identity).map_or(0, |place| self.0[place].1)
    }

    /// Iterates over the components, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (&Identity, u64)> {
        self.0.iter().map(|(identity, count)| (identity, *count))
    }

    /// The number of components.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the clock has no components.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Sets one component. A count of 0 removes it.
    pub fn set(&mut self, identity: &Identity, count: u64) {
        match (self.place(identity), count) {
            (Ok(place), 0) => drop(self.0.remove(place)),
            (Ok(place), _) => self.0[place].1 = count,
            (Err(_), 0) => {}
            (Err(place), _) => self.0.insert(place, (Arc::clone(identity), count)),
        }
    }

    /// Increments a node's component, saturating at `u64::MAX`.
    pub(crate) fn tick(&mut self, identity: &Identity) {
        self.set(identity, self.get(identity).saturating_add(1));
    }

    /// Takes the component-wise maximum with `other`.
    pub fn merge(&mut self, other: &Self) {
        for (identity, count) in &other.0 {
            if self.get(identity) < *count {
                self.set(identity, *count);
            }
        }
    }

    /// Visits each name, so that it can be replaced with an equal, interned one.
    pub(crate) fn for_each_name(&mut self, mut exchange: impl FnMut(&mut Identity)) {
        self.0.iter_mut().for_each(|(identity, _)| exchange(identity));
    }

    fn place(&self, identity: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|(known, _)| known.as_ref().cmp(identity))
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
        f.write_str("{")?;
        for (place, (identity, count)) in self.0.iter().enumerate() {
            let comma = if place == 0 { "" } else { ", " };
            let name = serde_json::to_string(identity.as_ref()).map_err(|_| fmt::Error)?;
            write!(f, "{comma}{name}:{count}")?;
        }
        f.write_str("}")
    }
}

impl Serialize for VectorClock {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(identity, count)| (identity.as_ref(), count)))
    }
}

impl<'de> Deserialize<'de> for VectorClock {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ClockVisitor)
    }
}

struct ClockVisitor;

impl<'de> de::Visitor<'de> for ClockVisitor {
    type Value = VectorClock;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a vector clock: an object that maps node names to counts")
    }

    fn visit_map<A: de::MapAccess<'de>>(self, mut map: A) -> Result<VectorClock, A::Error> {
        let mut components = Vec::new();
        while let Some((identity, count)) = map.next_entry::<String, u64>()? {
            if CLOCK_NODES_MAX == components.len() {
                return Err(de::Error::custom(format_args!(
                    "a clock may have at most {CLOCK_NODES_MAX} nodes"
                )));
            }
            components.push((Identity::from(identity), count));
        }
        from_components(components).map_err(|name| {
            de::Error::custom(format_args!("{name:?} appears twice in one vector clock"))
        })
    }
}

/// Sorts parsed components into a clock. Returns a duplicate name as the error.
pub(crate) fn from_components(
    mut components: Vec<(Identity, u64)>,
) -> Result<VectorClock, Identity> {
    components.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    if let Some(pair) = components.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        return Err(Arc::clone(&pair[0].0));
    }
    components.retain(|(_, count)| *count != 0);
    Ok(VectorClock(components))
}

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
