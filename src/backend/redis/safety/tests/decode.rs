use std::time::Duration;

use crate::{
    backend::redis::{
        protocol::{HandedOver, Operation},
        safety::decode::*,
    },
    types::{Answer, FencingToken, Key, NodeFailure, OwnerId},
};

#[test]
fn replies_parse_as_documented() {
    let answer = |reply, requested| Response::read(reply).unwrap().answer(requested);
    let ping = Operation::Ping { nonce: 1 };
    assert_eq!(answer("0 0 x", &ping), Some(Answer::Missing));
    assert_eq!(answer("1 0 x", &ping), Some(Answer::Done));
    let remaining = Some(Duration::from_millis(250));
    assert_eq!(answer("2 250 x", &ping), Some(Answer::Taken { remaining }));
    assert_eq!(answer("2 -1 x", &ping), Some(Answer::Taken { remaining: None }));
    let release = Operation::Release { key: Key::new("k"), owner: OwnerId::of_bits(32) };
    let rival = |rival, is_later| Some(Answer::Rival { remaining, rival, is_later });
    assert_eq!(answer("8 250/1f x", &release), rival(31, false));
    assert_eq!(answer("8 250/1000000000000001f x", &release), rival(31, true));
    assert_eq!(answer("8 250/z x", &release), None);
    assert_eq!(answer("4 0 x", &ping), None);
    let (key, owner) = (Key::new("k"), OwnerId::random());
    let fenced = Operation::Acquire { key, owner, ttl_ms: 1, idle_ms: 1, number: 0, polling: None };
    assert_eq!(answer("1 7 x", &fenced), Some(Answer::Counted(FencingToken::new(7))));
    assert_eq!(answer("6 7 x", &ping), None);
    assert_eq!(answer("1 7 x", &ping), None);
    let (key, owner) = (Key::new("k"), OwnerId::random());
    let release = Operation::Release { key, owner };
    assert_eq!(answer("1 0 x", &release), Some(Answer::Done));
    assert_eq!(answer("1 -2 x", &release), None);
    let limit = Some(Answer::Counted(FencingToken::MAX));
    assert_eq!(answer("1 9007199254740991 x", &fenced), limit);
    for nonsense in ["1 -7 x", "1 0 x", "6 7 x", "1 9007199254740992 x"] {
        assert_eq!(answer(nonsense, &fenced), None, "{nonsense}");
    }

    let parts = |reply| Response::read(reply).map(|read| (read.code, read.to, read.more));
    assert_eq!(parts("1 0 x"), Some((1, "x", "")));
    assert_eq!(parts("1 0 x GET SET"), Some((1, "x", "GET SET")));
    for nonsense in ["", "1", "1 0", "x 0 x", "1 x x", "1 1e15 x", "-1 0 x"] {
        assert_eq!(Response::read(nonsense), None, "{nonsense}");
    }
}

#[test]
fn only_valid_hand_off_notifications_parse() {
    let owner = OwnerId::random();
    let read = |rest: &str| handed_over(&format!("{owner}{rest}"));
    let notification = |waited, token| {
        let waited = Duration::from_micros(waited);
        Some(HandedOver { owner, number: 3, waited, token })
    };
    assert_eq!(read(" 3 1234567 0"), notification(1_234_567, None));
    assert_eq!(read(" 3 -5 404800000000001"), notification(0, token(404_800_000_000_001)));
    for nonsense in ["", " 3", " 3 5", " 3 5 x", " x 5 0", " -1 5 0", " 3 5 0 more"] {
        assert_eq!(read(nonsense), None, "{nonsense}");
    }
}

#[test]
fn mismatched_line_fails_the_whole_batch() {
    let extend = |owner| Operation::Extend { key: Key::new("k"), owner, ttl_ms: 1 };
    let requested = [OwnerId::random(), OwnerId::random()].map(extend);
    let decode = |reply: &str| decode_lock_call(Some(reply), 7, &requested);
    let response = decode("extend 7\n1 0 \n5 0  ERR not now: 1 2");
    let failed = NodeFailure::Rejected { message: "ERR not now: 1 2".to_owned() };
    assert_eq!(response, Ok(vec![Ok(Answer::Done), Err(failed)]));
    // Before Redis 7.0, the script turns a refused write's line break into spaces.
    assert_eq!(decode("extend 7\n1 0 \n5 0  ERR not now: 1 2  "), response);
    let mismatched_reply = Err(mismatched_reply());
    let to_owner = format!("extend 7\n1 0 \n1 0 {}", OwnerId::random());
    for reply in [
        "extend 8\n1 0 \n1 0 ",
        "1 0 \n1 0 ",
        "extend 7\n1 0 ",
        "extend 7\n1 0 \n1 0 \n1 0 ",
        "extend 7\n1 0  more\n1 0 ",
        "extend 7\n1 0 \nx",
        "extend 7\n\n1 0 ",
        "7 extend\n1 0 \n1 0 ",
        &*to_owner,
        "extend 7",
        "",
    ] {
        assert_eq!(decode(reply), mismatched_reply, "{reply}");
    }
    assert_eq!(decode_lock_call(None, 7, &requested), mismatched_reply);
}

#[test]
fn grant_that_names_another_call_is_not_a_vote() {
    let (key, owner) = (Key::new("k"), OwnerId::random());
    let acquire =
        Operation::Acquire { key, owner, ttl_ms: 1, idle_ms: 0, number: 0, polling: None };
    let grant_to =
        |call_id| decode(Some(&format!("acquire 0 1 0 0 - {call_id}\n1 0 ")), 7, &acquire);
    assert_eq!(grant_to(7), Ok(Answer::Done));
    assert_eq!(grant_to(17), Err(mismatched_reply()));
}
