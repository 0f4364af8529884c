//! Draws the report's SVG charts.

use plotters::{coord::Shift, prelude::*};

use crate::{
    dataset::{Dataset, OURS},
    error::Failure,
    overload, timeline,
    uncontended::count,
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
        plot(&root.margin(68, 8, 8, 20))?;
        root.present()?;
    }
    Ok(Some(svg))
}

fn colour(subject: &str) -> RGBColor {
    if subject == OURS { PRIMARY } else { PEER }
}

/// Returns `None` if the scenario was not measured.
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

/// Returns `None` if the scenario was not measured in full.
pub fn overload(data: &Dataset) -> Svg {
    use overload::{KINDS, NAME, OFFERED, SERVED, setting};

    let mut lines = Vec::new();
    for kind in KINDS {
        let mut points = Vec::new();
        for offered in OFFERED {
            let Some(served) = data.median(NAME, &setting(offered), SERVED, kind.name()) else {
                return Ok(None);
            };
            points.push((f64::from(offered), served));
        }
        lines.push((points, colour(kind.name())));
    }

    let points = || lines.iter().flat_map(|(points, _)| points);
    let max_offered = points().map(|(offered, _)| *offered).fold(0.0, f64::max);
    let max_served = points().map(|(_, served)| *served).fold(0.0, f64::max);
    let title = "Calls served within 1 s: 50 clients on three slow Redis servers";
    let legend = KINDS.map(|kind| (kind.name(), colour(kind.name())));
    canvas(title, 440, &legend, |area| {
        let mut chart = ChartBuilder::on(area)
            .x_label_area_size(52)
            .y_label_area_size(64)
            .build_cartesian_2d(0.0..max_offered * 1.03, 0.0..max_served * 1.15)?;
        chart
            .configure_mesh()
            .disable_mesh()
            .label_style(FONT)
            .x_desc("Calls offered per second")
            .y_desc("Calls served per second")
            .x_label_formatter(&|calls| format!("{calls:.0}"))
            .y_label_formatter(&|calls| format!("{calls:.0}"))
            .draw()?;
        for (points, colour) in &lines {
            chart.draw_series(LineSeries::new(points.iter().copied(), colour.stroke_width(2)))?;
            chart
                .draw_series(points.iter().map(|point| Circle::new(*point, 4, colour.filled())))?;
        }
        Ok(())
    })
}
