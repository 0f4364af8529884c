//! Enforces conventions for the manifest.

use crate::read;

#[test]
fn manifest_entries_are_documented_and_features_are_opt_in() {
    let manifest = read("Cargo.toml");
    let (mut section, mut above, mut found) = ("", "", 0_usize);
    for line in manifest.lines() {
        if line.starts_with('[') {
            section = line;
        }
        let is_explained = section.ends_with("dependencies]") || section == "[features]";
        // Indented lines and closing brackets continue the previous entry.
        if is_explained && line.starts_with(|c: char| c.is_ascii_alphanumeric()) {
            assert!(above.starts_with("# ") || line == "default = []", "{line}: missing comment");
            found = found.saturating_add(1);
        }
        above = line;
    }
    assert!(found > 5, "failed to parse the manifest");
    assert!(manifest.contains("\nunsafe_code = \"forbid\"\n"));
}

#[test]
#[expect(clippy::indexing_slicing, reason = "a missing key fails the test")]
fn outside_application_enables_every_feature() {
    let library: toml::Table = read("Cargo.toml").parse().unwrap();
    let application: toml::Table = read("tests/consumers/Cargo.toml").parse().unwrap();
    let enabled = application["features"]["all"].as_array().unwrap();
    for feature in library["features"].as_table().unwrap().keys() {
        let entry = toml::Value::from(format!("quorumlock/{feature}"));
        assert!(feature == "default" || enabled.contains(&entry), "{feature}");
    }
}
