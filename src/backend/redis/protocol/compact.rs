//! Removes the comments and optional spaces from the scripts that are uploaded most often.
//!
//! Names and line breaks remain, so the line number in a server's error is that of the assembled
//! source, plus one for the line with the `run_id`. Long strings and long comments are not supported.

/// Returns a script that compiles to the same code as `source`.
pub(super) fn compact(source: &str) -> String {
    let mut script = String::with_capacity(source.len());
    for line in source.lines() {
        push_code(line, &mut script);
        script.push('\n');
    }
    script
}

fn push_code(line: &str, script: &mut String) {
    let mut characters = line.trim_start().chars().peekable();
    let mut follows_space = false;
    while let Some(character) = characters.next() {
        if character == '-' && characters.peek() == Some(&'-') {
            return;
        }
        if character == ' ' {
            follows_space = true;
            continue;
        }

        if follows_space && script.ends_with(|previous| would_merge(previous, character)) {
            script.push(' ');
        }
        follows_space = false;
        script.push(character);
        if matches!(character, '\'' | '"') {
            push_string(character, &mut characters, script);
        }
    }
}

/// Copies the rest of a string literal, including its closing `quote`.
fn push_string(quote: char, characters: &mut impl Iterator<Item = char>, script: &mut String) {
    while let Some(character) = characters.next() {
        script.push(character);
        if character == '\\' {
            script.extend(characters.next());
        } else if character == quote {
            return;
        }
    }
}

/// Whether Lua could read the end of one token and the start of the next as a single token.
fn would_merge(end: char, start: char) -> bool {
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    match (end, start) {
        ('-', '-') | ('[', '[') | ('.', '.') => true,
        (digit, '.') | ('.', digit) => digit.is_ascii_digit(),
        _ => is_word(end) && is_word(start),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::redis::protocol::script::Script;

    #[test]
    fn strings_and_separating_spaces_are_kept() {
        let source = "-- a\n  local a = 'x -- \\' y' .. \" ' \" -- b\n\n  return 1 .. a - -b\n";
        assert_eq!(compact(source), "\nlocal a='x -- \\' y'..\" ' \"\n\nreturn 1 ..a- -b\n");
    }

    // The dump includes the line of each instruction and the names of the locals.
    #[test]
    fn lock_script_compiles_to_the_same_code_and_line_numbers() {
        let lua = mlua::Lua::new();
        let dump =
            |text: &str| lua.load(text).set_name("script").into_function().unwrap().dump(false);
        let source = Script::Lock.text();
        assert!(dump(&compact(source)) == dump(source), "{}", compact(source));
    }
}
