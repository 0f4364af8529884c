//! Benchmark results and their statistics.

use std::fmt::{self, Write as _};

use serde::{Deserialize, Deserializer, Serialize};

use crate::quiet::Gauge;

/// The subject name of this library.
pub const OURS: &str = "quorumlock";
pub const ETCD_SERVICE: &str = "etcd's lock service";

/// A result is noisy if its largest sample exceeds its smallest by this factor.
pub const NOISY: f64 = 2.0;

/// The name and unit of a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metric {
    pub name: &'static str,
    pub unit: &'static str,
}

impl Metric {
    pub const fn new(name: &'static str, unit: &'static str) -> Self {
        Self { name, unit }
    }
}

/// One metric for one subject, with a sample per repetition.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Figure {
    pub scenario: String,
    pub setting: String,
    pub metric: String,
    pub unit: String,
    pub subject: String,
    #[serde(deserialize_with = "nullable")]
    pub samples: Vec<f64>,
}

/// Reads samples, of which JSON stores the undefined ones as `null`.
fn nullable<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<f64>, D::Error> {
    let samples: Vec<Option<f64>> = Vec::deserialize(input)?;
    Ok(samples.into_iter().map(|sample| sample.unwrap_or(f64::NAN)).collect())
}

/// A median, and the range over the rounds.
#[derive(Clone, Copy, Debug)]
pub struct Spread {
    pub low: f64,
    pub median: f64,
    pub high: f64,
}

/// Formats a median with its range. A noisy result has no meaningful median, and shows only its range.
impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [low, median, high] = [self.low, self.median, self.high].map(|n| with_unit(n, ""));
        if self.high > NOISY * self.low {
            return write!(f, "{low}–{high}");
        }
        if low == high {
            return f.write_str(&median);
        }
        write!(f, "{median}\u{a0}({low}–{high})")
    }
}

/// All figures, in the order in which they were first measured.
#[derive(Debug, Default)]
pub struct Dataset {
    pub figures: Vec<Figure>,
    pub gauge: Gauge,
}

impl Dataset {
    /// Records a measurement, repeating it if background load interfered.
    pub fn undisturbed(&mut self, mut measure: impl FnMut(&mut Self)) {
        let seen = self.gauge.undisturbed(|| {
            let mut seen = Self::default();
            measure(&mut seen);
            seen
        });
        for figure in seen.figures {
            self.append(figure);
        }
    }

    /// Adds the samples of a figure to any earlier ones.
    pub fn append(&mut self, figure: Figure) {
        match self.position(&figure.scenario, &figure.setting, &figure.metric, &figure.subject) {
            Some(at) => self.figures[at].samples.extend(figure.samples),
            None => self.figures.push(figure),
        }
    }

    /// Records the sample from one repetition.
    pub fn add(
        &mut self,
        scenario: &'static str,
        setting: &str,
        metric: Metric,
        subject: impl Into<String>,
        sample: f64,
    ) {
        self.append(Figure {
            scenario: scenario.to_owned(),
            setting: setting.to_owned(),
            metric: metric.name.to_owned(),
            unit: metric.unit.to_owned(),
            subject: subject.into(),
            samples: vec![sample],
        });
    }

    /// Returns the median of a figure, or `None` if it is missing or undefined.
    pub fn median(
        &self,
        scenario: &str,
        setting: &str,
        metric: Metric,
        subject: &str,
    ) -> Option<f64> {
        let median = self.get(scenario, setting, metric.name, subject)?.spread().median;
        median.is_finite().then_some(median)
    }

    /// Returns the spread of the per-round ratios of `subject` to `peer`.
    pub fn relative(
        &self,
        scenario: &str,
        setting: &str,
        metric: Metric,
        subject: &str,
        peer: &str,
    ) -> Option<Spread> {
        self.ratio(subject, self.get(scenario, setting, metric.name, peer)?)
    }

    pub fn get(
        &self,
        scenario: &str,
        setting: &str,
        metric: &str,
        subject: &str,
    ) -> Option<&Figure> {
        self.position(scenario, setting, metric, subject).map(|at| &self.figures[at])
    }

    /// Returns the spread of the per-repetition ratios of `subject` to a peer, or `None` if a
    /// ratio is undefined.
    pub fn ratio(&self, subject: &str, figure: &Figure) -> Option<Spread> {
        let ours = self.get(&figure.scenario, &figure.setting, &figure.metric, subject)?;
        let pairs = ours.samples.iter().zip(&figure.samples);
        let ratios: Vec<f64> = pairs.map(|(ours, other)| ours / other).collect();
        (!ratios.is_empty() && figure.samples.iter().all(|other| *other > 0.0))
            .then(|| spread(&ratios))
    }

    pub fn of(&self, scenario: &str) -> impl Iterator<Item = &Figure> {
        self.figures.iter().filter(move |figure| figure.scenario == scenario)
    }

    /// Returns the settings of a scenario in the order of measurement.
    pub fn settings(&self, scenario: &str) -> Vec<&str> {
        let mut settings = Vec::new();
        for figure in self.of(scenario) {
            if !settings.contains(&figure.setting.as_str()) {
                settings.push(&figure.setting);
            }
        }
        settings
    }

    /// Formats each peer figure as `scenario/setting/metric ours peer ratio`. Figures without a
    /// counterpart show only the available value.
    pub fn lines(&self, scenario: &str) -> String {
        let mut lines = String::new();
        for figure in self.of(scenario) {
            let Figure { setting, metric, subject, .. } = figure;
            let ours = self.get(scenario, setting, metric, OURS);
            let others = self.of(scenario).filter(|other| {
                other.setting == *setting && other.metric == *metric && other.subject != OURS
            });
            if subject == OURS && others.count() > 0 {
                continue;
            }
            let key = [scenario, setting, metric].map(slug).join("/");
            let (mut mine, mut theirs, mut ratio) =
                ("-".to_owned(), "-".to_owned(), "-".to_owned());
            if let Some(ours) = ours {
                mine = ours.text();
            }
            if subject != OURS {
                theirs = format!("{}={}", slug(subject), figure.text());
                if let Some(spread) = self.ratio(OURS, figure) {
                    ratio = spread.to_string();
                }
            }
            writeln!(lines, "{key} {mine} {theirs} {ratio}")
                .expect("writing to a string cannot fail");
        }
        lines
    }

    fn position(
        &self,
        scenario: &str,
        setting: &str,
        metric: &str,
        subject: &str,
    ) -> Option<usize> {
        self.figures.iter().position(|figure| {
            figure.scenario == scenario
                && figure.setting == setting
                && figure.metric == metric
                && figure.subject == subject
        })
    }
}

impl Figure {
    pub fn spread(&self) -> Spread {
        spread(&self.samples)
    }

    /// Formats the median with its unit.
    pub fn text(&self) -> String {
        with_unit(self.spread().median, &self.unit)
    }
}

/// Formats a number and its unit, with a precision that suits its magnitude.
pub fn with_unit(number: f64, unit: &str) -> String {
    let digits = match number.abs() {
        n if n >= 100.0 || n == 0.0 => 0,
        n if n >= 10.0 => 1,
        n if n >= 0.1 => 2,
        _ => 3,
    };
    let space = if unit.is_empty() || unit == "%" { "" } else { "\u{a0}" };
    if number >= 1_000.0 && number.is_finite() {
        return format!("{}{space}{unit}", grouped(number.round() as usize));
    }
    format!("{number:.digits$}{space}{unit}")
}

/// Formats a number with thousands separators.
pub fn grouped(number: usize) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Returns the given quantile of a sorted list.
pub fn quantile<T: Copy>(sorted: &[T], share: f64) -> Option<T> {
    let last = sorted.len().checked_sub(1)?;
    sorted.get((last as f64 * share).round() as usize).copied()
}

fn spread(samples: &[f64]) -> Spread {
    let mut sorted = samples.to_vec();
    sorted.sort_by(f64::total_cmp);
    let last = sorted.len().saturating_sub(1);
    let at = |index: usize| sorted.get(index).copied().unwrap_or(f64::NAN);
    let middle = sorted.len() / 2;
    let median = match sorted.len() {
        0 => f64::NAN,
        n if n % 2 == 0 => f64::midpoint(sorted[middle - 1], sorted[middle]),
        _ => sorted[middle],
    };
    Spread { low: at(0), median, high: at(last) }
}

fn slug(text: &str) -> String {
    let letters =
        text.chars().map(|c| if c.is_alphanumeric() { c.to_ascii_lowercase() } else { '-' });
    let words: String = letters.collect();
    words.split('-').filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-")
}
