//! The values of facts, which readers share.

use serde::de::DeserializeOwned;
use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

/// The gossip keys and values of one node. Successive versions share their unchanged values.
pub type Facts = BTreeMap<String, FactValue>;

/// The text of one fact.
///
/// Clones share the text and its parsed form. A value is therefore parsed by its first reader, and
/// not again until it changes.
#[derive(Clone)]
pub struct FactValue(Arc<SharedValue>);

/// A deserialized fact. Its type is erased, because only the readers know it.
type ParsedValue = Box<dyn Any + Send + Sync>;

struct SharedValue {
    text: Box<str>,
    /// Set by the first reader, to `None` if the text is malformed.
    parsed: OnceLock<Option<ParsedValue>>,
}

impl FactValue {
    /// Returns the value as a `T`, and parses it on first use. `None` if the text is malformed, or
    /// was first read as another type.
    pub(crate) fn parse_json<T: DeserializeOwned + Send + Sync + 'static>(&self) -> Option<&T> {
        let SharedValue { text, parsed } = &*self.0;

        // `get_or_init` would make the thread that runs Raft wait while another thread parses.
        if parsed.get().is_none() {
            let value: Option<ParsedValue> = match serde_json::from_str::<T>(text) {
                Ok(value) => Some(Box::new(value)),
                Err(_) => None,
            };
            parsed.set(value).ok();
        }

        parsed.get()?.as_deref()?.downcast_ref()
    }
}

impl From<String> for FactValue {
    fn from(text: String) -> Self {
        Self(Arc::new(SharedValue {
            text: text.into_boxed_str(),
            parsed: OnceLock::new(),
        }))
    }
}

impl From<&str> for FactValue {
    fn from(text: &str) -> Self {
        Self::from(text.to_owned())
    }
}

impl Deref for FactValue {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0.text
    }
}

impl PartialEq for FactValue {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.0.text == other.0.text
    }
}

impl Eq for FactValue {}

impl fmt::Display for FactValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.text)
    }
}

impl fmt::Debug for FactValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0.text, f)
    }
}
