//! The marker: what a node remembers of its admission, for as long as it remembers anything.
//!
//! It is one string on the node, read by people as well. A node whose marker is missing, or speaks of
//! another process, may have forgotten locks: it has to prove nothing, only to wait.

use std::fmt;

use crate::types::{fencing_token, node::NodeName, options::millis, resource::Key};
use crate::{backend::interface::RecordKind, types::owner_id::OwnerId};

/// What a node is asked for votes with: its marker has to begin like this.
#[derive(Clone, PartialEq, Eq)]
pub struct Ballot {
    /// The keys of the fleet.
    pub keys: FleetKeys,
    /// The first 48 characters of the marker: its id, and that the node is admitted.
    pub mark: String,
}

impl fmt::Debug for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ballot({}..)", self.mark.get(..8).unwrap_or_default())
    }
}

impl Ballot {
    /// What is asked for with it that is no vote, of a node that may not vote.
    #[must_use]
    pub fn none(keys: &FleetKeys) -> Self {
        Self { keys: keys.clone(), mark: "-".to_owned() }
    }
}

/// The keys that a fleet has on each node beside those of its locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FleetKeys {
    /// Where the marker is.
    pub marker: Key,
    /// At least the largest number that the node granted to any resource.
    pub max: Key,
    /// For how long the node has waited at least.
    pub waited: Key,
    /// What the names of all keys begin with.
    pub(crate) prefix: Key,
    /// What stands behind the owner id in the keys of this client's locks.
    pub(crate) called: Key,
}

impl FleetKeys {
    /// The keys with this prefix.
    #[must_use]
    pub fn with_prefix(prefix: &str) -> Self {
        let key = |name: &str| Key::new(&format!("{prefix}{name}"));
        let (marker, max, waited) = (key("marker"), key("max"), key("waited"));
        Self { marker, max, waited, prefix: key(""), called: Key::new("") }
    }

    /// The same keys, for a client that is called like this: one word.
    #[must_use]
    pub fn called(self, identity: &str) -> Self {
        Self { called: Key::new(&format!("@{identity}")), ..self }
    }

    /// What stands in a lock's key while it is this owner's.
    pub(crate) fn lock_value(&self, owner: OwnerId) -> String {
        format!("{owner}{}", self.called.as_str())
    }

    /// The key of a lock or completion record.
    pub(crate) fn key(&self, kind: RecordKind, name: &str) -> Key {
        let kind: &str = match kind {
            RecordKind::Lock => "lock",
            RecordKind::Completion => "done",
        };
        Key::new(&format!("{}{kind}:{name}", self.prefix.as_str()))
    }

    /// What of a lock's key is the name of the resource.
    pub(crate) fn name_of<'k>(&self, lock: &'k Key) -> &'k str {
        let name = lock.as_str().strip_prefix(self.prefix.as_str());
        name.and_then(|name| name.strip_prefix("lock:")).unwrap_or(lock.as_str())
    }
}

/// Whether a marker lets its node vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MarkState {
    /// The node may vote.
    Admitted,
    /// It was seen without a marker that counts. That this one is still there shows that nothing was
    /// forgotten since.
    Waiting,
}

impl MarkState {
    fn word(self) -> &'static str {
        match self {
            Self::Admitted => "admitted",
            Self::Waiting => "waiting",
        }
    }
}

/// Since when a server is the master of a Sentinel or Cluster deployment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reign {
    /// The number of the failover that made it the master.
    pub failover: u64,
    /// The server's `master_replid2`: another one after each time that it was a replica, or zeros.
    pub replid2: String,
}

impl Reign {
    /// Whether the server has been the master ever since, and so has forgotten nothing by a failover.
    pub(crate) fn continues_in(&self, now: &Self) -> bool {
        let was_no_replica =
            now.replid2 == self.replid2 || now.replid2.bytes().all(|digit| digit == b'0');
        self.failover == now.failover && was_no_replica
    }
}

/// A marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Marker {
    /// 32 random hexadecimal digits: no two markers have the same.
    pub id: String,
    /// Whether the node may vote.
    pub state: MarkState,
    /// The process that it was written for.
    pub run_id: String,
    /// The node that it was written for, as its clients call it.
    pub node: NodeName,
    /// All nodes of the fleet in alphabetical order, separated by commas.
    pub members: String,
    /// Waiting: the longest ttl in milliseconds that the node may have forgotten, 0 if nobody knows of any.
    /// Admitted: what clients of version 1 take for the largest ttl of the fleet; it never falls.
    pub max_ttl_ms: u64,
    /// The node grants only numbers above it.
    pub floor: u64,
    /// The longest ttl in milliseconds that was asked for since the wait began. `None`: a client of version 1
    /// wrote the marker.
    pub longest_ttl_ms: Option<u64>,
    /// While the node waits: what `max_ttl_ms` is to be again after the admission.
    pub released_max_ttl_ms: Option<u64>,
    /// How many keys the server had evicted when the wait began. `None`: its policy evicts nothing, or another client
    /// wrote the marker.
    pub evicted: Option<u64>,
    /// Since when the server was the master when the wait began. `None`: a server alone, or another client wrote the
    /// marker.
    pub reign: Option<Reign>,
    /// Lines of later versions, kept as they are.
    pub others: Vec<String>,
}

/// How many characters of a marker are its id.
pub(crate) const ID_LEN: usize = 32;

const LONGEST: &str = "longest_ttl_ms: ";
const V1_MAX_TTL: &str = "released_max_ttl_ms: ";
const EVICTED: &str = "evicted_keys: ";
const REPLID2: &str = "replid2: ";
const FAILOVER: &str = "failover: ";

impl Marker {
    /// Reads what `Display` writes; `None` if it is something else.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let id = lines.next().filter(|id| id.len() == ID_LEN)?;
        let mut named = |name: &str| lines.next()?.strip_prefix(name)?.strip_prefix(": ");
        let (state, run_id, node) = (named("state")?, named("run_id")?, named("node")?);
        let (members, max_ttl_ms) = (named("members")?, named("max_ttl_ms")?.parse().ok()?);
        let floor = fencing_token::number(named("floor")?)?;
        let state = [MarkState::Admitted, MarkState::Waiting]
            .into_iter()
            .find(|known| known.word() == state)?;
        let mut marker = Self {
            id: id.to_owned(),
            state,
            run_id: run_id.to_owned(),
            node: NodeName::new(node),
            members: members.to_owned(),
            max_ttl_ms,
            floor,
            longest_ttl_ms: None,
            released_max_ttl_ms: None,
            evicted: None,
            reign: None,
            others: Vec::new(),
        };
        let mut replid2 = None;
        for line in lines {
            let number = |name: &str| line.strip_prefix(name)?.parse().ok();
            if let Some(longest) = number(LONGEST) {
                marker.longest_ttl_ms = Some(longest);
            } else if let Some(released) = number(V1_MAX_TTL) {
                marker.released_max_ttl_ms = Some(released);
            } else if let Some(evicted) = number(EVICTED) {
                marker.evicted = Some(evicted);
            } else if let Some(id) = line.strip_prefix(REPLID2) {
                replid2 = Some(id.to_owned());
            } else if let Some((failover, replid2)) = number(FAILOVER).zip(replid2.take()) {
                marker.reign = Some(Reign { failover, replid2 });
            } else {
                marker.others.push(line.to_owned());
            }
        }
        Some(marker)
    }

    /// What votes of the node are asked with while this marker is there.
    #[must_use]
    pub fn ballot(&self, keys: &FleetKeys) -> Ballot {
        let mark = format!("{}\nstate: {}", self.id, MarkState::Admitted.word());
        Ballot { keys: keys.clone(), mark }
    }

    /// The longest ttl that can have been asked for since the wait began.
    pub(crate) fn longest(&self) -> u64 {
        self.longest_ttl_ms.unwrap_or(self.max_ttl_ms)
    }

    /// For how long the node has to wait if it forgets now.
    pub(crate) fn quarantine_ms(&self) -> u64 {
        match self.state {
            MarkState::Admitted => self.longest(),
            MarkState::Waiting => self.longest().max(self.max_ttl_ms),
        }
    }
}

impl fmt::Display for Marker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, state, run_id, node, members, max_ttl_ms, floor, .. } = self;
        write!(f, "{id}\nstate: {}\nrun_id: {run_id}\nnode: {node}", state.word())?;
        write!(f, "\nmembers: {members}\nmax_ttl_ms: {max_ttl_ms}\nfloor: {floor}")?;
        if let Some(longest) = self.longest_ttl_ms {
            write!(f, "\n{LONGEST}{longest}")?;
        }
        if let Some(released) = self.released_max_ttl_ms {
            write!(f, "\n{V1_MAX_TTL}{released}")?;
        }
        if let Some(evicted) = self.evicted {
            write!(f, "\n{EVICTED}{evicted}")?;
        }
        if let Some(Reign { failover, replid2 }) = &self.reign {
            write!(f, "\n{REPLID2}{replid2}\n{FAILOVER}{failover}")?;
        }
        self.others.iter().try_for_each(|line| write!(f, "\n{line}"))
    }
}

/// For how long a node has waited at least, under one marker of one process.
pub(crate) mod waited {
    use std::time::Duration;

    use super::millis;

    /// What is kept on the node.
    pub(crate) fn text(id: &str, run_id: &str, waited: Duration) -> String {
        format!("{id} {run_id} {}", millis(waited))
    }

    /// What is kept there for this marker; zero if it is another's.
    pub(crate) fn read(text: &str, id: &str, run_id: &str) -> Duration {
        let mut words = text.split(' ');
        let is_of_marker = words.next() == Some(id) && words.next() == Some(run_id);
        let waited = words.next().and_then(|ms| ms.parse().ok()).filter(|_| is_of_marker);
        Duration::from_millis(waited.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::types::fencing_token::FencingToken;

    const ID: &str = "0123456789abcdef0123456789abcdef";

    #[test]
    fn a_marker_is_read_as_it_was_written() {
        let released = format!(
            "{ID}\nstate: admitted\nrun_id: 7f3\nnode: 10.0.0.1:6379\n\
             members: 10.0.0.1:6379,10.0.0.2:6379\nmax_ttl_ms: 60000\nfloor: 7"
        );
        let marker = Marker::parse(&released).unwrap();
        assert_eq!((marker.longest_ttl_ms, marker.longest()), (None, 60_000));
        assert_eq!(marker.to_string(), released);

        let own = format!("{released}\nlongest_ttl_ms: 10000\nreleased_max_ttl_ms: 60000");
        let own = format!("{own}\nevicted_keys: 7\nreplid2: 0a1b\nfailover: 3");
        let later = format!("{own}\nof a later version: x\n\nlongest_ttl_ms: no number");
        for text in [own, later] {
            let marker = Marker::parse(&text).unwrap();
            assert_eq!((marker.longest(), marker.released_max_ttl_ms), (10_000, Some(60_000)));
            let reign = Reign { failover: 3, replid2: "0a1b".to_owned() };
            assert_eq!((marker.evicted, &marker.reign), (Some(7), &Some(reign)));
            assert_eq!(marker.to_string(), text);
            let waiting = Marker { state: MarkState::Waiting, ..marker };
            assert_eq!(Marker::parse(&waiting.to_string()), Some(waiting));
        }
    }

    #[test]
    fn votes_are_asked_with_the_id_and_the_state_of_the_marker() {
        let text = |state| {
            format!("{ID}\nstate: {state}\nrun_id: r\nnode: n\nmembers: n\nmax_ttl_ms: 5\nfloor: 0")
        };
        let keys = FleetKeys::with_prefix("q:");
        for state in ["admitted", "waiting"] {
            let mark = Marker::parse(&text(state)).unwrap().ballot(&keys).mark;
            assert_eq!(mark.len(), 48, "as the scripts compare");
            assert_eq!(text(state).starts_with(&mark), state == "admitted");
        }
    }

    #[test]
    fn what_is_no_marker_is_not_read_as_one() {
        let head = format!("{ID}\nstate: admitted\nrun_id: r\nnode: n\nmembers: n\nmax_ttl_ms: ");
        let [no_floor, no_number] = ["5", "5\nfloor: x"].map(|end| format!("{head}{end}"));
        let no_ttl = format!("{head}x\nfloor: 0");
        let too_high = format!("{head}5\nfloor: {}", FencingToken::MAX.get() + 1);
        for text in ["", ID, "x\nstate: waiting", &head, &no_ttl, &no_floor, &no_number, &too_high]
        {
            assert_eq!(Marker::parse(text), None, "{text}");
        }
        assert!(Marker::parse(&format!("{head}5\nfloor: 0")).is_some());
    }

    #[test]
    fn what_a_node_has_waited_counts_for_one_marker_of_one_process() {
        let ms = Duration::from_millis;
        let kept = waited::text(ID, "7f3", ms(9_999) + Duration::from_micros(999));
        assert_eq!(waited::read(&kept, ID, "7f3"), ms(9_999));
        for (id, run_id) in [("0", "7f3"), (ID, "7f4")] {
            assert_eq!(waited::read(&kept, id, run_id), Duration::ZERO);
        }
        for text in ["", ID, &*format!("{ID} 7f3"), &*format!("{ID} 7f3 -1")] {
            assert_eq!(waited::read(text, ID, "7f3"), Duration::ZERO, "{text}");
        }
    }
}
