//! The rows of a timeline. They store pixels, so their size does not depend on the history's length.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use super::super::history::{ClientId, Micros, SECOND};

/// The width of the time axis in pixels.
pub(super) const WIDTH: usize = 800;
pub(super) const COLOURS: ClientId = 8;
const MAX_LANES: usize = 6;
const MAX_ROWS: usize = 32;
/// The least distance between two marks of a row, in pixels.
const MARK_SPACING: usize = 4;

/// Converts times to pixels.
#[derive(Clone, Copy)]
pub(super) struct Scale {
    pub(super) end: Micros,
}

impl Scale {
    pub(super) fn x(self, time: Micros) -> usize {
        let width = Micros::try_from(WIDTH).unwrap_or_default();
        usize::try_from(time.min(self.end).saturating_mul(width) / self.end.max(1)).unwrap_or(WIDTH)
    }

    pub(super) fn seconds(self, pixels: &Range<usize>) -> Micros {
        let length = Micros::try_from(pixels.len()).unwrap_or_default();
        (self.end * length / Micros::try_from(WIDTH).unwrap_or(1) + SECOND / 2) / SECOND
    }

    /// Returns at least one pixel.
    pub(super) fn pixels(self, from: Micros, to: Micros) -> Range<usize> {
        let start = self.x(from).min(WIDTH - 1);
        start..self.x(to).max(start + 1)
    }
}

/// What a pixel shows. The numbers are colours.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Paint {
    Exclusive(ClientId),
    Shared(ClientId),
    Detached,
    Failed,
    Fault,
    Overlap,
    Outage,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mark {
    Lost,
    Violation,
}

pub(super) fn colour(client: ClientId) -> ClientId {
    client.saturating_sub(1) % COLOURS
}

pub(super) struct Lane {
    pixels: Vec<Option<Paint>>,
    busy_until: Micros,
}

impl Default for Lane {
    fn default() -> Self {
        Self { pixels: vec![None; WIDTH], busy_until: 0 }
    }
}

impl Lane {
    pub(super) fn paint(&mut self, pixels: Range<usize>, paint: Paint) {
        self.pixels[pixels].fill(Some(paint));
    }

    /// Merges adjacent pixels of the same paint.
    pub(super) fn runs(&self) -> impl Iterator<Item = (Range<usize>, Paint)> {
        let mut end = 0;
        self.pixels.chunk_by(PartialEq::eq).filter_map(move |run| {
            end += run.len();
            Some((end - run.len()..end, run[0]?))
        })
    }
}

#[derive(Default)]
pub(super) struct Row {
    pub(super) label: String,
    pub(super) lanes: Vec<Lane>,
    /// Each with its lane and position.
    pub(super) marks: BTreeSet<(Mark, usize, usize)>,
    /// The text that is written on a bar, by position.
    pub(super) captions: BTreeMap<usize, String>,
    /// The text of a row without bars.
    pub(super) note: Option<&'static str>,
}

impl Row {
    pub(super) fn lane(&mut self, index: usize) -> &mut Lane {
        self.lanes.resize_with(self.lanes.len().max(index + 1), Lane::default);
        &mut self.lanes[index]
    }

    /// Returns the first lane from `first` that is free in the period. Periods must start in order.
    pub(super) fn stack(&mut self, first: usize, from: Micros, to: Micros) -> usize {
        let is_free =
            |index: &usize| self.lanes.get(*index).is_none_or(|lane| lane.busy_until <= from);
        let index = (first..MAX_LANES).find(is_free).unwrap_or(MAX_LANES - 1);
        let lane = self.lane(index);
        lane.busy_until = lane.busy_until.max(to);
        index
    }

    pub(super) fn mark(&mut self, mark: Mark, lane: usize, x: usize) {
        let nearby = x.saturating_sub(MARK_SPACING - 1)..x + MARK_SPACING;
        if self.marks.range((mark, lane, nearby.start)..(mark, lane, nearby.end)).next().is_none() {
            self.marks.insert((mark, lane, x));
        }
    }
}

/// Rows under one heading.
pub(super) struct Section {
    pub(super) heading: &'static str,
    pub(super) rows: Vec<Row>,
}

impl Section {
    pub(super) fn new(heading: &'static str) -> Self {
        Self { heading, rows: Vec::new() }
    }

    /// Finds or adds a row. Once the section is full, all further labels share one.
    pub(super) fn row(&mut self, label: &str) -> &mut Row {
        let index = self.rows.iter().position(|row| row.label == label);
        let index = index.unwrap_or(self.rows.len().min(MAX_ROWS));
        if index == self.rows.len() {
            let label = if index == MAX_ROWS { "others" } else { label }.to_owned();
            self.rows.push(Row { label, ..Row::default() });
        }
        &mut self.rows[index]
    }
}
