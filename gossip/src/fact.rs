//! Typed access to the facts whose values are JSON.

use crate::Gossip;
use crate::value::Facts;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::marker::PhantomData;

/// A key whose value is a `T` in JSON. A key must be used with only one type.
pub struct Fact<T> {
    key: &'static str,
    value: PhantomData<T>,
}

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> Fact<T> {
    /// Defines the fact with this key, which must be ASCII.
    pub const fn new(key: &'static str) -> Self {
        Self {
            key,
            value: PhantomData,
        }
    }

    /// Sets this node's value.
    pub fn publish(&self, gossip: &Gossip, value: &T) {
        publish_json(gossip, self.key.to_owned(), value);
    }

    /// Like [`Self::publish`], but does not wake the gossip task if `value` equals `published`,
    /// which this function keeps up to date.
    pub fn publish_if_changed(&self, gossip: &Gossip, value: &T, published: &mut Option<T>)
    where
        T: Clone + PartialEq,
    {
        if published.as_ref() != Some(value) {
            self.publish(gossip, value);
            *published = Some(value.clone());
        }
    }

    /// Deletes this node's value.
    pub fn remove(&self, gossip: &Gossip) {
        gossip.remove_fact(self.key);
    }

    /// Returns the value in one node's `facts`, unless it is missing or malformed.
    pub fn read<'a>(&self, facts: &'a Facts) -> Option<&'a T> {
        facts.get(self.key)?.parse_json()
    }
}

/// The keys that consist of one prefix and a name. Each value is a `T` in JSON.
pub struct FactMap<T> {
    prefix: &'static str,
    value: PhantomData<T>,
}

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> FactMap<T> {
    /// Defines the facts with this prefix. The prefix and the names must be ASCII.
    pub const fn new(prefix: &'static str) -> Self {
        Self {
            prefix,
            value: PhantomData,
        }
    }

    /// Sets this node's value for `name`.
    pub fn publish(&self, gossip: &Gossip, name: &str, value: &T) {
        publish_json(gossip, self.key(name), value);
    }

    /// Deletes this node's value for `name`.
    pub fn remove(&self, gossip: &Gossip, name: &str) {
        gossip.remove_fact(self.key(name));
    }

    /// Returns the value for `name` in one node's `facts`, unless it is missing or malformed.
    pub fn read<'a>(&self, facts: &'a Facts, name: &str) -> Option<&'a T> {
        facts.get(&self.key(name))?.parse_json()
    }

    /// Returns the names and values in one node's `facts`, ordered by name. Skips malformed values.
    pub fn read_all<'a>(
        &self,
        facts: &'a Facts,
    ) -> impl Iterator<Item = (&'a str, &'a T)> + use<'a, T> {
        let prefix = self.prefix;
        facts
            .range(prefix.to_owned()..)
            .map_while(move |(key, value)| Some((key.strip_prefix(prefix)?, value)))
            .filter_map(|(name, value)| Some((name, value.parse_json::<T>()?)))
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }
}

fn publish_json(gossip: &Gossip, key: String, value: &impl Serialize) {
    match serde_json::to_string(value) {
        Ok(json) => gossip.set_fact(key, json),
        Err(error) => tracing::error!(key, %error, "gossip fact dropped: cannot encode the value"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::FactValue;
    use std::ptr;

    const PORTS: Fact<Vec<u16>> = Fact::new("ports");
    const WEIGHTS: FactMap<u8> = FactMap::new("w/");

    fn facts_of(entries: &[(&str, &str)]) -> Facts {
        entries
            .iter()
            .map(|&(key, text)| (key.to_owned(), FactValue::from(text)))
            .collect()
    }

    #[test]
    fn shared_value_is_parsed_once() {
        let old = facts_of(&[("ports", "[80]")]);
        let new = old.clone();

        let first = PORTS.read(&old).unwrap();
        assert_eq!(*first, [80]);
        assert!(ptr::eq(first, PORTS.read(&new).unwrap()));
    }

    #[test]
    fn missing_or_malformed_value_is_none() {
        assert_eq!(PORTS.read(&Facts::new()), None);
        assert_eq!(PORTS.read(&facts_of(&[("ports", "[80")])), None);
    }

    #[test]
    fn map_skips_other_keys_and_malformed_values() {
        let facts = facts_of(&[
            ("v/a", "9"),
            ("w/a", "1"),
            ("w/b", "heavy"),
            ("w/c", "3"),
            ("wa", "9"),
        ]);

        let all: Vec<_> = WEIGHTS.read_all(&facts).collect();
        assert_eq!(all, [("a", &1), ("c", &3)]);
        assert_eq!(WEIGHTS.read(&facts, "c"), Some(&3));
    }
}
