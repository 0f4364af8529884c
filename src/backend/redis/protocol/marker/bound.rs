//! The lines that make a statement about one marker ID.
//!
//! A marker with a new ID inherits the lines of its predecessor, so each of these lines names its ID.

use super::Marker;

/// A value that only applies while the marker has the ID `marker_id`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Bound<T> {
    pub(super) marker_id: String,
    pub(super) value: T,
}

impl<T> Bound<T> {
    /// Parses `<marker ID> <value>`.
    pub(super) fn parse(text: &str, value: impl Fn(&str) -> Option<T>) -> Option<Self> {
        let (marker_id, rest) = text.split_once(' ')?;
        Some(Self { marker_id: marker_id.to_owned(), value: value(rest)? })
    }
}

/// What started a quarantine on a server that reports its eviction count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// A restart, flush or failover.
    DataLoss,
    /// The marker or the mirror was evicted.
    StateEvicted,
    /// Keys were evicted while locks may have been unmirrored.
    KeysEvicted,
}

impl Cause {
    pub(super) fn parse(words: &str) -> Option<Self> {
        let all = [Self::DataLoss, Self::StateEvicted, Self::KeysEvicted];
        all.into_iter().find(|cause| cause.words() == words)
    }

    pub(super) fn words(self) -> &'static str {
        match self {
            Self::DataLoss => "data loss",
            Self::StateEvicted => "evicted state",
            Self::KeysEvicted => "evicted keys",
        }
    }
}

/// The setters bind their line to the current ID, so set a new ID first.
impl Marker {
    pub(crate) fn cause(&self) -> Option<Cause> {
        self.value_of(self.cause.as_ref())
    }

    pub(crate) fn with_cause(self, cause: Cause) -> Self {
        Self { cause: Some(self.bind(cause)), ..self }
    }

    pub(crate) fn since_ms(&self) -> Option<u64> {
        self.value_of(self.since_ms.as_ref())
    }

    pub(crate) fn with_since_ms(self, unix_ms: u64) -> Self {
        Self { since_ms: Some(self.bind(unix_ms)), ..self }
    }

    pub(crate) fn is_initial(&self) -> bool {
        self.initial_id.as_ref() == Some(&self.id)
    }

    /// Records that a bootstrap or reset admits the node with this marker.
    pub(crate) fn into_initial(self) -> Self {
        Self { initial_id: Some(self.id.clone()), ..self }
    }

    /// Identifies the period in which the node has lost no writes. A ticket is only valid within it.
    ///
    /// A new marker ID starts a new lineage, unless the marker continues an earlier one.
    pub(crate) fn lineage(&self) -> Option<u64> {
        let own = || u64::from_str_radix(self.id.get(..16)?, 16).ok();
        self.value_of(self.continues.as_ref()).or_else(own)
    }

    /// Records that the node has lost nothing since it had the marker `previous`.
    pub(crate) fn continuing(self, previous: &Self) -> Self {
        Self { continues: previous.lineage().map(|lineage| self.bind(lineage)), ..self }
    }

    fn bind<T>(&self, value: T) -> Bound<T> {
        Bound { marker_id: self.id.clone(), value }
    }

    fn value_of<T: Copy>(&self, line: Option<&Bound<T>>) -> Option<T> {
        line.filter(|line| line.marker_id == self.id).map(|line| line.value)
    }
}
