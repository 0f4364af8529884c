//! Lays out the rows of a timeline, and writes them as SVG.

use std::{collections::BTreeMap, fmt::Write, ops::Range};

use super::{
    super::history::{ClientId, SECOND},
    row::{COLOURS, Lane, Mark, Paint, Row, Scale, Section, WIDTH},
};

const MARGIN: usize = 16;
/// The start of the time axis. Labels end before it.
const LEFT: usize = 190;
const TOP: usize = 40;
const PAGE_WIDTH: usize = LEFT + WIDTH + 24;
const LANE_HEIGHT: usize = 11;
const LINE_HEIGHT: usize = 20;
const MAX_LABEL_CHARS: usize = 26;

/// The image has its own background, because a page's theme can differ from the system's.
const STYLE: &str = "\
text{font:12px sans-serif;fill:#1f2328}path{fill:none}\
.page{fill:#fff}.heading{font-weight:bold}.label{text-anchor:end}.tick{text-anchor:middle}\
.caption{font-size:10px;fill:#1f2328}.grid{stroke:#8c959f;stroke-opacity:.3}\
.band{stroke:#d4a72c;stroke-opacity:.16}.fault{stroke:#e3c05c;stroke-width:11}\
.overlap{stroke:#e5323e;stroke-width:9;stroke-linecap:square}.outage{stroke:#f5b5b9;stroke-width:11}\
.exclusive{stroke-width:10}.shared{stroke-width:5}\
.detached{stroke:#8c959f;stroke-width:3;stroke-dasharray:3 2}\
.failed{stroke:#e5323e;stroke-width:4}.lost{stroke:#1f2328;stroke-width:1.8}\
.violation{fill:#e5323e;stroke:#fff}\
.c0{stroke:#2f81d6}.c1{stroke:#ee8a1d}.c2{stroke:#1fa67a}.c3{stroke:#a371e0}\
.c4{stroke:#5cc8e8}.c5{stroke:#e58bbd}.c6{stroke:#9bb52f}.c7{stroke:#a0714f}\
@media(prefers-color-scheme:dark){text{fill:#e6edf3}.page{fill:#0d1117}.lost{stroke:#fff}}";

/// Estimates the width of a text in pixels.
pub(super) fn text_width(text: &str) -> usize {
    text.chars().count() * 6 + 6
}

/// Returns the SVG image: the title, the sections that have rows, the time axis and the legend.
///
/// `bands` contains the periods to shade behind all sections.
pub(super) fn document(
    title: &str,
    scale: Scale,
    highest_client_id: ClientId,
    bands: &Lane,
    sections: &[Section],
) -> String {
    // Draw the foreground from the top down. `bottom` is the lower edge of the sections so far.
    let mut front = Layer::default();
    front.text("heading", MARGIN, 20, title);
    let mut bottom = TOP;
    for section in sections.iter().filter(|section| !section.rows.is_empty()) {
        front.text("heading", MARGIN, bottom + LINE_HEIGHT / 2, section.heading);
        bottom += LINE_HEIGHT;
        for row in &section.rows {
            let row_height = front.row(row, bottom);
            bottom += row_height;
        }
    }
    let last_line_y = front.legend(highest_client_id, bottom + 2 * LINE_HEIGHT);
    let height = last_line_y + LINE_HEIGHT;

    // A band is a horizontal line whose stroke, set in the style below, is as high as all sections.
    let mut back = Layer::default();
    back.axis(scale, bottom);
    for (pixels, _) in bands.runs() {
        back.bar("band", &(LEFT + pixels.start..LEFT + pixels.end), TOP.midpoint(bottom));
    }

    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{PAGE_WIDTH}\" height=\"{height}\" \
         viewBox=\"0 0 {PAGE_WIDTH} {height}\" role=\"img\">\n<title>{}</title>\n\
         <style>.band{{stroke-width:{}}}{STYLE}</style>\n\
         <rect class=\"page\" width=\"{PAGE_WIDTH}\" height=\"{height}\" rx=\"6\"/>\n{}{}</svg>\n",
        escape(title),
        bottom - TOP,
        back.finish(),
        front.finish(),
    )
}

/// Collects all shapes of a class in one path, which keeps the file small.
#[derive(Default)]
struct Layer {
    bars: BTreeMap<String, String>,
    marks: BTreeMap<Mark, String>,
    texts: String,
}

impl Layer {
    /// `y` is the middle of the text.
    fn text(&mut self, class: &str, x: usize, y: usize, text: &str) {
        let y = y + 4;
        let text = escape(text);
        writeln!(self.texts, r#"<text class="{class}" x="{x}" y="{y}">{text}</text>"#).ok();
    }

    fn path(&mut self, class: &str) -> &mut String {
        self.bars.entry(class.to_owned()).or_default()
    }

    fn bar(&mut self, class: &str, x: &Range<usize>, y: usize) {
        write!(self.path(class), "M{} {y}h{}", x.start, x.len()).ok();
    }

    fn mark(&mut self, mark: Mark, x: usize, y: usize) {
        let shape = match mark {
            Mark::Lost => "m-4-4l8 8m0-8l-8 8",
            Mark::Violation => "m0-8l7 8-7 8-7-8z",
        };
        write!(self.marks.entry(mark).or_default(), "M{x} {y}{shape}").ok();
    }

    /// Draws a row, and returns its height.
    fn row(&mut self, row: &Row, top: usize) -> usize {
        let middle = |lane: usize| top + 8 + lane * LANE_HEIGHT;
        let mut label: String = row.label.chars().take(MAX_LABEL_CHARS).collect();
        if label.len() < row.label.len() {
            label.push('…');
        }
        self.text("label", LEFT - 10, middle(0), &label);

        for (index, lane) in row.lanes.iter().enumerate() {
            for (pixels, paint) in lane.runs() {
                self.bar(&class(paint), &(LEFT + pixels.start..LEFT + pixels.end), middle(index));
            }
        }
        for (mark, lane, x) in &row.marks {
            self.mark(*mark, LEFT + x, middle(*lane));
        }
        for (x, caption) in &row.captions {
            self.text("caption", LEFT + x + 3, middle(0), caption);
        }
        if let Some(note) = row.note {
            self.text("key", LEFT + 3, middle(0), note);
        }

        let height = row.lanes.len().max(1) * LANE_HEIGHT + 5;
        self.bar("grid", &(LEFT..LEFT + WIDTH), top + height);
        height
    }

    fn axis(&mut self, scale: Scale, bottom: usize) {
        let seconds = scale.end / SECOND;
        let steps = [1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1200, 1800];
        let step = steps.into_iter().find(|step| seconds / step <= 12);
        let step = step.unwrap_or((seconds / 12).next_multiple_of(3600));
        for time in (0..=seconds / step).map(|index| index * step) {
            let x = LEFT + scale.x(time * SECOND);
            write!(self.path("grid"), "M{x} {TOP}V{}", bottom + 4).ok();
            let label = if step < 60 { format!("{time} s") } else { format!("{} min", time / 60) };
            self.text("tick", x, bottom + 14, &label);
        }
    }

    /// Draws the legend: a line with the clients' colours at `y`, and a line with the symbols below
    /// it. Returns the `y` of that second line.
    fn legend(&mut self, highest_client_id: ClientId, y: usize) -> usize {
        let mut x = MARGIN;
        for client in 1..=highest_client_id.min(COLOURS) {
            // Colours repeat, so the label also names the next client with the same colour.
            let others = if client + COLOURS <= highest_client_id {
                format!(", {}…", client + COLOURS)
            } else {
                String::new()
            };
            self.bar(&class(Paint::Exclusive(client - 1)), &(x..x + 18), y);
            x = self.legend_label(x, y, &format!("client {client}{others}"));
        }

        let mut x = MARGIN;
        let y = y + LINE_HEIGHT;
        for (paint, text) in [
            (Paint::Exclusive(0), "holder, or successful probes"),
            (Paint::Shared(0), "reader or permit"),
            (Paint::Detached, "detached"),
            (Paint::Failed, "failed probes"),
            (Paint::Fault, "fault"),
        ] {
            self.bar(&class(paint), &(x..x + 18), y);
            x = self.legend_label(x, y, text);
        }
        for (mark, text) in [(Mark::Lost, "lost lock"), (Mark::Violation, "violation")] {
            self.mark(mark, x + 11, y);
            x = self.legend_label(x, y, text);
        }
        y
    }

    /// Labels the symbol at `x`, and returns the position of the next one.
    fn legend_label(&mut self, x: usize, y: usize, text: &str) -> usize {
        self.text("key", x + 24, y, text);
        x + 40 + text_width(text)
    }

    fn finish(self) -> String {
        let marks = self.marks.into_iter().map(|(mark, path)| match mark {
            Mark::Lost => ("lost".to_owned(), path),
            Mark::Violation => ("violation".to_owned(), path),
        });
        let paths = self.bars.into_iter().chain(marks);
        let paths = paths.map(|(class, path)| format!("<path class=\"{class}\" d=\"{path}\"/>\n"));
        paths.chain([self.texts]).collect()
    }
}

fn class(paint: Paint) -> String {
    match paint {
        Paint::Exclusive(colour) => format!("exclusive c{colour}"),
        Paint::Shared(colour) => format!("shared c{colour}"),
        Paint::Detached => "detached".to_owned(),
        Paint::Failed => "failed".to_owned(),
        Paint::Fault => "fault".to_owned(),
        Paint::Overlap => "overlap".to_owned(),
        Paint::Outage => "outage".to_owned(),
    }
}

/// Escapes the content of an element. XML cannot represent most control characters.
fn escape(text: &str) -> String {
    let text = text.replace(|c: char| c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}'), "�");
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
