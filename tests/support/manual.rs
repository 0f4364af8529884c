//! Ties the programs that tests run to the text that users copy.

/// Asserts that `page`, which is Markdown or a source file with rustdoc, contains `program`.
/// Indentation and the markers of doc comments are ignored.
#[track_caller]
pub fn assert_documented(page: &str, program: &str) {
    assert!(code(page).contains(&code(program)), "the page lacks this program:\n{program}");
}

fn code(text: &str) -> String {
    let lines = text.lines().map(|line| line.trim().trim_start_matches("///").trim());
    lines.collect::<Vec<_>>().join("\n")
}
