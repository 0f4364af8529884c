//! Selects a mutant at run time. Compiled into the copy of the library, not into the harness.

use std::{
    collections::BTreeMap,
    env,
    fs::File,
    io::Write,
    sync::{Arc, LazyLock, Mutex, OnceLock},
};

/// Returns whether this mutant is selected. The first call also logs that the test has reached it.
pub(crate) fn is_selected(cache: &OnceLock<bool>, name: &str) -> bool {
    *cache.get_or_init(|| {
        if let Some(path) = env::var_os("MUTANT_COVERAGE") {
            let mut log = File::options().append(true).open(path).unwrap();
            log.write_all(format!("{name}\n").as_bytes()).unwrap();
        }
        env::var("MUTANT_SELECTED").is_ok_and(|selected| selected == name)
    })
}

/// Replaces the text of the mutated Lua file in an assembled script.
pub(crate) fn lua(script: &'static str) -> &'static str {
    static EDIT: LazyLock<Option<(String, String)>> =
        LazyLock::new(|| env::var("MUTANT_LUA_FROM").ok().zip(env::var("MUTANT_LUA_TO").ok()));
    // The simulator identifies a compiled script by the address of its text.
    static EDITED: Mutex<BTreeMap<usize, &'static str>> = Mutex::new(BTreeMap::new());
    let Some((from, to)) = EDIT.as_ref() else { return script };
    let mut edited = EDITED.lock().unwrap();
    edited.entry(script.as_ptr().addr()).or_insert_with(|| script.replace(from, to).leak())
}

/// Replaces the text of the mutated SQL file in a statement for PostgreSQL.
pub(crate) fn sql(statement: Arc<str>) -> Arc<str> {
    static EDIT: LazyLock<Option<(String, String)>> =
        LazyLock::new(|| env::var("MUTANT_SQL_FROM").ok().zip(env::var("MUTANT_SQL_TO").ok()));
    match EDIT.as_ref() {
        Some((from, to)) => statement.replace(from, to).into(),
        None => statement,
    }
}
