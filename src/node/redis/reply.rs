//! Replies and errors of fred as what they say about an operation.

use std::time::Duration;

use fred::{
    error::{Error, ErrorKind},
    types::Value,
};

use crate::{
    node::{
        Answer, HandedOver, NodeFailure, Operation, Outcome,
        script::{self, Said},
    },
    owner_id::OwnerId,
};

/// Reads a reply, and makes sure that it is the one to this operation.
///
/// RESP has no request ids: replies are matched by their order alone. One that is out of step would be
/// taken for another's vote, so the connection is given up at the first sign of it.
pub(super) fn decode(value: &Value, asked: &Operation) -> Outcome {
    let reply = value.as_str();
    let expected = match asked {
        Operation::Ping { nonce } => Some(nonce.to_string()),
        Operation::Remember { .. } => Some("OK".to_owned()),
        Operation::Acquire { .. }
        | Operation::Raise { .. }
        | Operation::Refill { .. }
        | Operation::Extend { .. }
        | Operation::Release { .. } => None,
    };
    if expected.is_some() {
        return if reply.as_deref() == expected.as_deref() {
            Ok(Answer::Done)
        } else {
            Err(out_of_step())
        };
    }
    // Behind the owner id it says what he is called.
    let is_ours =
        |to: &str| asked.owner().is_some_and(|owner| to.starts_with(owner.text().as_str()));
    decode_said(reply.as_deref(), asked, is_ours)
}

/// Reads what `hand_over.lua` publishes.
pub(super) fn handed_over(text: &str) -> Option<HandedOver> {
    let mut words = text.split(' ');
    let owner = OwnerId::parse(words.next()?)?;
    let number = words.next()?.parse().ok()?;
    // A clock that was set back says nothing about how long it took.
    let waited: i64 = words.next()?.parse().ok()?;
    let waited = Duration::from_micros(u64::try_from(waited).unwrap_or(0));
    let token = words.next()?.parse().ok()?;
    words.next().is_none().then(|| HandedOver {
        owner,
        number,
        waited,
        token: script::token(token),
    })
}

/// Reads what a script said, if it was said to whoever asked.
fn decode_said(reply: Option<&str>, asked: &Operation, is_ours: impl Fn(&str) -> bool) -> Outcome {
    let said = reply.and_then(Said::read).filter(|said| is_ours(said.to));
    let said = said.ok_or_else(out_of_step)?;
    match said.code {
        script::FAILED => Err(NodeFailure::Rejected { message: of_script(said.more).to_owned() }),
        script::NOT_ADMITTED => Err(not_admitted()),
        _ => said.answer(asked).filter(|_| said.more.is_empty()).ok_or_else(out_of_step),
    }
}

/// Reads the lines of a reply to the command of that number. One that is out of step makes all of them
/// doubtful.
pub(super) fn decode_together(
    reply: Option<&str>,
    number: u64,
    asked: &[Operation],
) -> Result<Vec<Outcome>, NodeFailure> {
    let mut lines = reply.ok_or_else(out_of_step)?.split('\n');
    if lines.next() != Some(&*number.to_string()) {
        return Err(out_of_step());
    }
    let outcomes: Vec<Outcome> =
        asked.iter().map(|asked| decode_said(lines.next(), asked, str::is_empty)).collect();
    let is_complete = lines.next().is_none() && !outcomes.contains(&Err(out_of_step()));
    if is_complete { Ok(outcomes) } else { Err(out_of_step()) }
}

/// The process, in the reply to `INFO`.
pub(super) fn run_id_of(info: &str) -> Option<String> {
    let run_id = info.lines().find_map(|line| line.strip_prefix("run_id:"))?;
    Some(run_id.trim().to_owned())
}

/// What a failed call says about the operation. In doubt, that it may have run.
pub(super) fn failed_call(error: &Error, timeout: Duration) -> NodeFailure {
    let details = of_script(error.details());
    if details.starts_with("NOSCRIPT") {
        return NodeFailure::NoScript;
    }
    if details.starts_with("MOVED") {
        // The keys are on another server of the Cluster by now.
        return NodeFailure::Disconnected { cause: details.to_owned() };
    }
    #[expect(clippy::wildcard_enum_match_arm, reason = "fred has more kinds with more features")]
    match error.kind() {
        ErrorKind::Timeout => NodeFailure::Timeout { after: timeout },
        ErrorKind::IO | ErrorKind::Canceled | ErrorKind::Protocol | ErrorKind::Parse => {
            NodeFailure::Disconnected { cause: details.to_owned() }
        }
        // Mostly an error that the server sent. The rest is fred's own, and no more certain.
        _ => NodeFailure::Rejected { message: details.to_owned() },
    }
}

/// Whether an error reply reports a temporary server state instead of refusing the command.
pub(super) fn is_transient(error: &str) -> bool {
    const PREFIXES: [&str; 8] = [
        "BUSY",
        "LOADING",
        "MASTERDOWN",
        "CLUSTERDOWN",
        "TRYAGAIN",
        "MISCONF",
        "OOM",
        "ERR max number of clients",
    ];
    PREFIXES.iter().any(|prefix| error.starts_with(prefix))
}

/// The error of a command in a script. Redis before 7.0 says in front of it where in the script it came up.
fn of_script(error: &str) -> &str {
    let is_old = error.starts_with("ERR Error running script") || error.starts_with("@user_script");
    let behind_place = || error.split_once("user_script:")?.1.split_once(": ");
    behind_place().filter(|_| is_old).map_or(error, |(_, error)| error)
}

/// What a failed connection attempt says about the server.
pub(super) fn not_connected(error: &Error) -> NodeFailure {
    let details = error.details();
    let unfit = |reason: String| NodeFailure::Unfit { reason };
    #[expect(clippy::wildcard_enum_match_arm, reason = "fred has more kinds with more features")]
    match error.kind() {
        ErrorKind::Auth | ErrorKind::Config | ErrorKind::Url => unfit(details.to_owned()),
        // That is how fred reads the end of a connection in the middle of AUTH.
        ErrorKind::Protocol if details == "Expected string." => {
            unreachable("the connection was closed")
        }
        ErrorKind::Protocol | ErrorKind::Parse => {
            unfit(format!("not a Redis or Valkey server: {details}"))
        }
        _ if details.starts_with("ERR AUTH")
            || details.starts_with("NOPERM")
            || details.contains("DB index") =>
        {
            unfit(details.to_owned())
        }
        _ => unreachable(in_words(details)),
    }
}

/// What an error of the system says to people, out of how it is written for programs.
fn in_words(details: &str) -> &str {
    let message = details.split_once("message: \"").and_then(|(_, rest)| rest.split_once('"'));
    message.map_or(details, |(message, _)| message)
}

pub(super) fn out_of_step() -> NodeFailure {
    NodeFailure::Disconnected { cause: "a reply out of step".to_owned() }
}

fn not_admitted() -> NodeFailure {
    NodeFailure::NotAdmitted { why: "it does not know of its admission any more".to_owned() }
}

pub(super) fn unreachable(cause: &str) -> NodeFailure {
    NodeFailure::Unreachable { cause: cause.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{owner_id::OwnerId, resource::Key};

    #[test]
    fn what_is_handed_over_is_read_and_nothing_else() {
        let owner = OwnerId::random();
        let read = |rest: &str| handed_over(&format!("{owner}{rest}"));
        let told = |waited, token| {
            let waited = Duration::from_micros(waited);
            Some(HandedOver { owner, number: 3, waited, token })
        };
        assert_eq!(read(" 3 1234567 0"), told(1_234_567, None));
        assert_eq!(read(" 3 -5 404800000000001"), told(0, script::token(404_800_000_000_001)));
        for nonsense in ["", " 3", " 3 5", " 3 5 x", " x 5 0", " -1 5 0", " 3 5 0 more"] {
            assert_eq!(read(nonsense), None, "{nonsense}");
        }
    }

    #[test]
    fn an_error_in_a_script_is_read_on_servers_of_any_age() {
        let wrong_type = "WRONGTYPE Operation against a key: x";
        for place in
            ["", "@user_script:12: ", "ERR Error running script (call to f_0a): @user_script:7: "]
        {
            assert_eq!(of_script(&format!("{place}{wrong_type}")), wrong_type);
        }
        let newer = "WRONGTYPE Operation script: 0a, on @user_script:7.";
        assert_eq!(of_script(newer), newer);
    }

    #[test]
    fn one_line_that_is_out_of_step_makes_all_doubtful() {
        let extend = |owner| Operation::Extend { key: Key::new("k"), owner, ttl_ms: 1 };
        let asked = [OwnerId::random(), OwnerId::random()].map(extend);
        let decode = |reply: &str| decode_together(Some(reply), 7, &asked);
        let said = decode("7\n1 0 \n5 0  ERR not now: 1 2");
        let failed = NodeFailure::Rejected { message: "ERR not now: 1 2".to_owned() };
        assert_eq!(said, Ok(vec![Ok(Answer::Done), Err(failed)]));
        let out_of_step = Err(out_of_step());
        let to_owner = format!("7\n1 0 \n1 0 {}", OwnerId::random());
        for reply in [
            "8\n1 0 \n1 0 ",
            "1 0 \n1 0 ",
            "7\n1 0 ",
            "7\n1 0 \n1 0 \n1 0 ",
            "7\n1 0  more\n1 0 ",
            "7\n1 0 \nx",
            "7\n\n1 0 ",
            "07\n1 0 \n1 0 ",
            &*to_owner,
            "7",
            "",
        ] {
            assert_eq!(decode(reply), out_of_step, "{reply}");
        }
        assert_eq!(decode_together(None, 7, &asked), out_of_step);
    }
}
