//! Draws a history as an SVG timeline.

use super::{check::Finding, history::History};

pub fn timeline(_history: &History, _findings: &[Finding]) -> String {
    String::new()
}
