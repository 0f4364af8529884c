//! Draws the report's SVG charts. Each function returns `None` if its scenario was not measured.

use plotters::{
    coord::Shift,
    prelude::*,
    style::text_anchor::{HPos, Pos, VPos},
};

use crate::{
    concurrent_sql::UPDATE,
    dataset::{Dataset, ETCD_SERVICE, OURS, with_unit},
    deployments,
    error::Failure,
    latency,
    locker::{Kind, TTL},
    measure::{P50, P99, PAIRS},
    postgres, timeline,
    uncontended::{self, LOADS, count, setting},
    zones,
};

pub type Svg = Result<Option<String>, Failure>;
type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

const FONT: (&str, u32) = ("sans-serif", 17);
// Distinguishable with the common forms of colour blindness.
const PRIMARY: RGBColor = RGBColor(0, 114, 178);
const LIGHT: RGBColor = RGBColor(160, 205, 235);
const PEER: RGBColor = RGBColor(213, 94, 0);
const GREEN: RGBColor = RGBColor(190, 230, 210);
const YELLOW: RGBColor = RGBColor(250, 225, 140);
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
    match subject {
        OURS => PRIMARY,
        _ if subject.starts_with(OURS) => LIGHT,
        _ if subject == Kind::Floor.name() => GREY,
        _ => PEER,
    }
}

struct Bar {
    label: String,
    value: f64,
    text: String,
    colour: RGBColor,
}

/// Draws titled panels of horizontal bars. Each panel has its own scale.
fn bars(title: &str, legend: &[(&str, RGBColor)], mut panels: Vec<(&str, Vec<Bar>)>) -> Svg {
    const ROW: i32 = 24;
    const LEFT: i32 = 270;
    const WIDTH: f64 = 430.0;

    panels.retain(|(_, bars)| !bars.is_empty());
    if panels.is_empty() {
        return Ok(None);
    }
    let rows: usize = panels.iter().map(|(_, bars)| bars.len() + 2).sum();
    canvas(title, 72 + rows as u32 * ROW.unsigned_abs(), legend, |area| {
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
                area.draw(&Rectangle::new([(LEFT, y - 9), (end, y + 9)], bar.colour.filled()))?;
                area.draw(&Text::new(&*bar.text, (end + 8, y), aligned(HPos::Left)))?;
            }
            y += 2 * ROW - ROW / 4;
        }
        Ok(())
    })
}

fn latency_bar(
    data: &Dataset,
    label: &str,
    scenario: &str,
    row: &str,
    subject: &str,
) -> Option<Bar> {
    let [p50, p99] = [P50, P99].map(|metric| data.median(scenario, row, metric, subject));
    let (p50, p99) = (p50? / 1e3, p99? / 1e3);
    let text = format!("{p50:.2} (p99 {p99:.2})");
    Some(Bar { label: label.to_owned(), value: p50, text, colour: colour(subject) })
}

pub fn network(data: &Dataset) -> Svg {
    let panel = |row| {
        let bars = [
            ("run", Kind::Ours),
            ("release_in_background", Kind::Dropped),
            ("acquire and release", Kind::Acquire),
            ("rslock", Kind::Rslock),
        ]
        .map(|(label, kind)| latency_bar(data, label, zones::NAME, row, kind.name()));
        (row, bars.into_iter().flatten().collect())
    };
    bars(
        "Median milliseconds per pair on a network, one scale per panel (lower is better)",
        &[("quorumlock, run", PRIMARY), ("quorumlock, other calls", LIGHT), ("rslock", PEER)],
        [zones::SINGLE, zones::EVEN, zones::QUORUM].map(panel).into(),
    )
}

pub fn latency(data: &Dataset) -> Svg {
    let bar = |label: &str, scenario, row: &str, subject| {
        latency_bar(data, label, scenario, row, subject)
    };
    let mut redis = Vec::new();
    for nodes in latency::NODES {
        for subject in [OURS, Kind::Rslock.name()] {
            let label = format!("{subject}, {}", count(nodes, "node"));
            redis.extend(bar(&label, latency::NAME, &setting(nodes, 1), subject));
        }
    }
    for kind in deployments::KINDS {
        let label = format!("{OURS}, {kind}");
        redis.extend(bar(&label, deployments::NAME, &deployments::setting(kind, 1), OURS));
    }
    let panel = |scenario, subjects: &[&'static str]| {
        subjects.iter().filter_map(|subject| bar(subject, scenario, "1 task", subject)).collect()
    };
    bars(
        "Median milliseconds per pair on loopback, one scale per panel (lower is better)",
        &[("quorumlock, run", PRIMARY), ("alternative", PEER)],
        vec![
            ("Redis", redis),
            ("PostgreSQL, with fsync", panel(postgres::NAME, &[OURS, UPDATE, postgres::ADVISORY])),
            ("etcd, 3 members, with fsync", panel("etcd", &[OURS, ETCD_SERVICE])),
        ],
    )
}

pub fn throughput(data: &Dataset) -> Svg {
    let mut all = Vec::new();
    for row in LOADS.map(uncontended::Load::setting) {
        for kind in uncontended::KINDS {
            let Some(value) = data.median(uncontended::NAME, &row, PAIRS, kind.name()) else {
                continue;
            };
            let label = if kind == Kind::Ours { row.clone() } else { String::new() };
            all.push(Bar { label, value, text: with_unit(value, ""), colour: colour(kind.name()) });
        }
    }
    bars(
        "Pairs per second (higher is better)",
        &[
            ("run, new names", PRIMARY),
            ("acquire, reused names", LIGHT),
            ("rslock", PEER),
            ("floor", GREY),
        ],
        vec![("Redis on loopback", all)],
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
    let legend = [
        ("node down", GREY),
        ("node waits for old locks to expire", GREEN),
        ("unsafe: a held lock can be granted again", YELLOW),
    ];
    canvas(title, 590, &legend, |area| {
        area.draw(&Text::new(caption, (8, 4), FONT))?;
        let area = area.margin(30, 0, 0, 0);
        for (panel, (kind, _, row)) in area.split_evenly((CELLS.len(), 1)).iter().zip(CELLS) {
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
            if kind == Kind::Rslock {
                // A lock acquired just before the crash stays valid for one TTL.
                periods.push((restart, kill + TTL.as_secs_f64(), YELLOW));
            } else if let Ok(times) = figure(QUARANTINE.name) {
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
            let rates = figure(RATE.name)?.samples.iter().enumerate();
            let steps = rates.flat_map(|(index, rate)| {
                let percent = 100.0 * rate * PERIOD.as_secs_f64();
                [index, index + 1].map(|edge| (edge as f64 * bucket, percent))
            });
            chart.draw_series(LineSeries::new(steps, colour(kind.name()).stroke_width(2)))?;
        }
        Ok(())
    })
}
