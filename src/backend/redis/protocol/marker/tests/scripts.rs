//! The parts of a marker that the Lua scripts parse.

use std::{collections::BTreeSet, fs, path::Path};

use super::*;

/// Returns the name and text of each Lua file under `folder`.
fn scripts_under(folder: &Path) -> Vec<(String, String)> {
    let mut scripts = Vec::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            scripts.extend(scripts_under(&path));
        } else if path.extension().is_some_and(|extension| extension == "lua") {
            let name = path.file_name().unwrap().to_str().unwrap().to_owned();
            scripts.push((name, fs::read_to_string(&path).unwrap()));
        }
    }
    scripts
}

/// Returns each call of a string function on `marker`, from its next argument to the end of the
/// line, with the name of its file.
fn calls(function: &str) -> Vec<(String, String)> {
    let start = format!("{function}(marker, ");
    let mut calls = Vec::new();
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/backend/redis");
    for (name, text) in scripts_under(&folder) {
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
        ("single_acquire.lua", Line::Floor, ""),
        ("single_acquire.lua", Line::Floor, "(%d+)"),
        ("fast_paths.lua", Line::Floor, ""),
        ("fast_paths.lua", Line::Floor, "(%d+)"),
        ("mirror_batch.lua", Line::Mirror, ""),
        ("mirror_batch.lua", Line::Mirror, "(%x+)"),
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
    let length = marker.ballot(&keys).mark.len();
    assert_eq!(marker.waiting_marker_id(&keys).mark.len(), length);

    // Lua's offsets start at 1, and include the end.
    let state = format!("{}{}", Line::State.prefix(), MarkState::Waiting.word());
    let start = marker.to_string().find(&state).unwrap();
    let of_state = format!("{}, {}) == '{state}'", start + 1, start + state.len());
    let (of_states, rest): (Vec<_>, Vec<_>) =
        calls("sub").into_iter().partition(|(_, call)| call.starts_with(&of_state));
    assert!(!of_states.is_empty() && !rest.is_empty());
    for (name, call) in rest {
        assert!(call.starts_with(&format!("1, {length})")), "{name}: {call}");
    }
}
