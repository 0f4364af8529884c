//! Draws the report's SVG charts. Each function returns `None` if its scenario was not measured.

use plotters::{
    coord::Shift,
    prelude::*,
    style::text_anchor::{HPos, Pos, VPos},
};

use crate::{
    dataset::{Dataset, Metric, OURS, with_unit},
    error::Failure,
    measure::{P50, PAIRS},
    network, timeline,
    uncontended::{count, setting},
};

pub type Svg = Result<Option<String>, Failure>;
type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

const FONT: (&str, u32) = ("sans-serif", 17);
// Distinguishable with the common forms of colour blindness.
const PRIMARY: RGBColor = RGBColor(0, 114, 178);
const PEER: RGBColor = RGBColor(213, 94, 0);
const GREEN: RGBColor = RGBColor(190, 230, 210);
const GREY: RGBColor = RGBColor(222, 222, 222);

/// Draws an opaque canvas with a title and a legend above the plot.
fn canvas(
    title: &str,
    height: u32,
    legend: &[(&str, RGBColor)],
    plot: impl FnOnce(&Area<'_>) -> Result<(), Failure>,
) -> Svg {
    let mut svg = String::new();
    {
        let root = SVGBackend::with_string(&mut svg, (860, height)).into_drawing_area();
        root.fill(&WHITE)?;
        root.draw(&Text::new(title, (16, 14), (FONT.0, 22)))?;
        let mut x = 16;
        for (label, colour) in legend {
            root.draw(&Rectangle::new([(x, 44), (x + 14, 58)], colour.filled()))?;
            root.draw(&Text::new(*label, (x + 20, 46), FONT))?;
            x += 44 + 7 * i32::try_from(label.len())?;
        }
        plot(&root.margin(if legend.is_empty() { 48 } else { 68 }, 8, 8, 20))?;
        root.present()?;
    }
    Ok(Some(svg))
}

fn colour(subject: &str) -> RGBColor {
    if subject == OURS { PRIMARY } else { PEER }
}

struct Bar {
    label: String,
    value: f64,
    text: String,
}

/// Draws titled panels of horizontal bars. Each panel has its own scale.
fn bars(title: &str, mut panels: Vec<(&str, Vec<Bar>)>) -> Svg {
    const ROW: i32 = 24;
    const LEFT: i32 = 110;
    const WIDTH: f64 = 600.0;

    panels.retain(|(_, bars)| !bars.is_empty());
    if panels.is_empty() {
        return Ok(None);
    }
    let rows: usize = panels.iter().map(|(_, bars)| bars.len() + 2).sum();
    canvas(title, 44 + rows as u32 * ROW.unsigned_abs(), &[], |area| {
        let aligned = |side: HPos| TextStyle::from(FONT).pos(Pos::new(side, VPos::Center));
        let mut y = ROW / 2;
        for (heading, bars) in &panels {
            area.draw(&Rectangle::new([(8, y - 12), (832, y + 12)], GREY.mix(0.5).filled()))?;
            area.draw(&Text::new(*heading, (14, y), aligned(HPos::Left)))?;
            y += ROW / 4;
            let max = bars.iter().map(|bar| bar.value).fold(f64::MIN_POSITIVE, f64::max);
            for bar in bars {
                y += ROW;
                let end = LEFT + (bar.value / max * WIDTH) as i32;
                area.draw(&Text::new(&*bar.label, (LEFT - 8, y), aligned(HPos::Right)))?;
                area.draw(&Rectangle::new([(LEFT, y - 9), (end, y + 9)], PRIMARY.filled()))?;
                area.draw(&Text::new(&*bar.text, (end + 8, y), aligned(HPos::Left)))?;
            }
            y += 2 * ROW - ROW / 4;
        }
        Ok(())
    })
}

pub fn quorum(data: &Dataset) -> Svg {
    let panel = |scenario, row: &dyn Fn(usize) -> String, metric: Metric, scale: f64, unit| {
        let bar = |nodes| {
            let value = data.median(scenario, &row(nodes), metric, OURS)? * scale;
            Some(Bar { label: count(nodes, "node"), value, text: with_unit(value, unit) })
        };
        network::NODES.into_iter().filter_map(bar).collect()
    };
    bars(
        "quorumlock on one node and on a quorum",
        vec![
            (
                "Time to acquire and release, with a 1 ms round trip (lower is better)",
                panel(network::NAME, &|nodes| setting(nodes, 1), P50, 1e-3, "ms"),
            ),
            (
                "Locks per second with 64 tasks; all nodes share the client's cores (higher is better)",
                panel(network::NAME, &|nodes| setting(nodes, 64), PAIRS, 1.0, ""),
            ),
            (
                "Longest outage if a node is down for 3 s and restarts empty (lower is better)",
                panel(timeline::NAME, &|nodes| count(nodes, "node"), timeline::GAP, 1.0, "s"),
            ),
        ],
    )
}

pub fn timeline(data: &Dataset) -> Svg {
    use timeline::{BUCKET, CELLS, END, GAP, KILL, NAME, PERIOD, QUARANTINE, RATE, RESTART};

    if data.of(NAME).next().is_none() {
        return Ok(None);
    }
    let [bucket, kill, restart, end] = [BUCKET, KILL, RESTART, END].map(|time| time.as_secs_f64());
    let title = "Availability while one Redis node crashes and restarts without its data";
    let caption = format!(
        "A client requests a free lock every {} ms. Each line shows the share of that demand that is met.",
        PERIOD.as_millis()
    );
    let legend = [("node down", GREY), ("node quarantined, as the client reports", GREEN)];
    canvas(title, 700, &legend, |area| {
        area.draw(&Text::new(caption, (8, 4), FONT))?;
        let area = area.margin(30, 0, 0, 0);
        for (panel, (kind, nodes)) in area.split_evenly((CELLS.len(), 1)).iter().zip(CELLS) {
            let row = &count(nodes, "node");
            let figure = |metric: &str| {
                data.get(NAME, row, metric, kind.name()).ok_or("incomplete timeline")
            };
            let gap = figure(GAP.name)?.text();
            let heading = format!("{kind}, {row}: at most {gap} without a grant");
            panel.draw(&Text::new(heading, (56, 8), FONT))?;
            let mut chart = ChartBuilder::on(panel)
                .margin_top(26)
                .x_label_area_size(28)
                .y_label_area_size(56)
                .build_cartesian_2d(0.0..end, 0.0..120.0)?;
            let mut periods = vec![(kill, restart, GREY)];
            if let Ok(times) = figure(QUARANTINE.name) {
                periods.push((times.spread().low, times.spread().high, GREEN));
            }
            chart.draw_series(periods.into_iter().map(|(from, to, colour)| {
                Rectangle::new([(from, 0.0), (to, 120.0)], colour.filled())
            }))?;
            chart
                .configure_mesh()
                .disable_mesh()
                .label_style(FONT)
                .y_labels(3)
                .x_label_formatter(&|time| format!("{time:.0} s"))
                .y_label_formatter(&|percent| format!("{percent:.0}%"))
                .draw()?;
            // The samples of further runs follow those of the first.
            let buckets = (end / bucket) as usize;
            let rates = figure(RATE.name)?.samples.iter().take(buckets).enumerate();
            let steps = rates.flat_map(|(index, rate)| {
                let percent = 100.0 * rate * PERIOD.as_secs_f64();
                [index, index + 1].map(|edge| (edge as f64 * bucket, percent))
            });
            chart.draw_series(LineSeries::new(steps, colour(kind.name()).stroke_width(2)))?;
        }
        Ok(())
    })
}
