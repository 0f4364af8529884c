//! The parts of a marker that the Lua scripts parse.

use std::collections::BTreeSet;

use super::*;
use crate::backend::redis::protocol::lua_constants::lua_files;

/// Returns each call of a string function on `marker`, from its next argument to the end of the
/// line, with the name of its file.
fn calls(function: &str) -> Vec<(String, String)> {
    let start = format!("{function}(marker, ");
    let mut calls = Vec::new();
    for (name, text) in lua_files() {
        let rests = text.lines().flat_map(|line| line.split(&start).skip(1));
        calls.extend(rests.map(|rest| (name.clone(), rest.to_owned())));
    }
    calls
}

#[test]
fn scripts_search_for_the_prefixes_of_the_table() {
    let searches = [calls("match"), calls("find")].concat();
    let found: BTreeSet<_> = (searches.iter())
        .map(|(name, rest)| (name.as_str(), rest.split('\'').nth(1).unwrap().to_owned()))
        .collect();
    let evicted_keys = format!("%x+ {}", Cause::KeysEvicted.words());
    let expected = [
        ("release.lua", Line::Cause, ""),
        ("release.lua", Line::Cause, evicted_keys.as_str()),
        ("release.lua", Line::Evicted, "[1-9]"),
        ("tokens.lua", Line::Floor, ""),
        ("tokens.lua", Line::Floor, "(%d+)"),
        ("call.lua", Line::Mirror, ""),
        ("call.lua", Line::Mirror, "(%x+)"),
        ("mirror_commands.lua", Line::Mirror, ""),
    ];
    let expected =
        expected.map(|(name, line, value)| (name, format!("\\n{}{value}", line.prefix())));
    assert_eq!(found, BTreeSet::from(expected));
}

#[test]
fn scripts_find_the_id_and_state_at_their_offsets() {
    let marker = Marker { id: ID.to_owned(), state: MarkState::Waiting, ..Marker::blank() };
    let keys = FleetKeys::with_prefix("q:");
    let length = marker.to_expected(&keys).mark.len();
    assert_eq!(marker.waiting_mark().len(), length);

    // `lua_constants` checks the values of these offsets.
    let state = format!("{}{}", Line::State.prefix(), MarkState::Waiting.word());
    assert!(marker.to_string().starts_with(&marker.waiting_mark()));
    let of_state = format!("STATE_START, WAITING_END) == '{state}'");
    let (of_states, rest): (Vec<_>, Vec<_>) =
        calls("sub").into_iter().partition(|(_, call)| call.starts_with(&of_state));
    assert!(!of_states.is_empty() && !rest.is_empty());
    for (name, call) in rest {
        assert!(call.starts_with("1, MARKER_ID_LENGTH)"), "{name}: {call}");
    }
}
