//! The name of an aggregate on the command line, in the audit log and in stored records.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::AggregateKey;

/// An aggregate, written as `TYPE/ID`. In the type, a slash is written as `%2F` and a percent sign as `%25`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct AggregateName(pub AggregateKey);

impl AggregateName {
    pub fn new(kind: &str, id: &str) -> Self {
        Self(AggregateKey::new(kind, id))
    }
}

impl std::str::FromStr for AggregateName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text.split_once('/').filter(|(kind, id)| !kind.is_empty() && !id.is_empty());
        let (kind, id) = parts.ok_or("an aggregate must be written as TYPE/ID, such as users/42")?;
        Ok(Self::new(&kind.replace("%2F", "/").replace("%2f", "/").replace("%25", "%"), id))
    }
}

impl TryFrom<String> for AggregateName {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<AggregateName> for String {
    fn from(name: AggregateName) -> Self {
        name.to_string()
    }
}

impl fmt::Display for AggregateName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.0.kind.replace('%', "%25").replace('/', "%2F"), &*self.0.id)
    }
}
