//! A command and its arguments.

use std::{
    fmt::{self, NumBuffer},
    iter::once,
    ops::Range,
};

use bytes::Bytes;

#[derive(Clone)]
pub(crate) struct Command {
    pub(crate) name: &'static str,
    pub(crate) arguments: Arguments,
    /// How many of the driver's operations the command carries.
    #[cfg_attr(not(feature = "sim"), expect(dead_code, reason = "only the simulator counts them"))]
    pub(crate) operations: usize,
}

impl Command {
    pub(crate) fn new(name: &'static str, texts: &[&str]) -> Self {
        let mut arguments = Arguments::of(0);
        arguments.put_all(texts);
        Self { name, arguments, operations: 0 }
    }
}

/// Shortens the text of scripts.
impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MAX_SHOWN: usize = 300;
        f.write_str(self.name)?;
        for argument in self.arguments.iter() {
            let shown = argument.get(..argument.floor_char_boundary(MAX_SHOWN));
            write!(f, " {:?}", shown.unwrap_or_default())?;
        }
        Ok(())
    }
}

/// The arguments of one command. They share a buffer, because separate allocations would dominate
/// the cost of a request.
#[derive(Clone)]
pub(crate) struct Arguments {
    text: String,
    /// The end offset of each argument in `text`.
    ends: Vec<usize>,
}

impl Arguments {
    /// Preallocates for this many operations with keys of typical length.
    pub(crate) fn of(operations: usize) -> Self {
        let text = operations.saturating_mul(160);
        let ends = operations.saturating_mul(4);
        Self {
            text: String::with_capacity(text.saturating_add(256)),
            ends: Vec::with_capacity(ends.saturating_add(16)),
        }
    }

    /// Terminates the current argument.
    pub(crate) fn end(&mut self) {
        self.ends.push(self.text.len());
    }

    pub(crate) fn put(&mut self, argument: &str) {
        self.put_parts([argument]);
    }

    pub(crate) fn put_all(&mut self, arguments: &[&str]) {
        for argument in arguments {
            self.put(argument);
        }
    }

    pub(crate) fn put_parts<const N: usize>(&mut self, parts: [&str; N]) {
        for part in parts {
            self.text.push_str(part);
        }
        self.end();
    }

    /// Appends a number without using `Display`, which is several times slower.
    pub(crate) fn put_number(&mut self, number: u64) {
        self.text.push_str(number.format_into(&mut NumBuffer::new()));
        self.end();
    }

    /// Continues the current argument.
    pub(crate) fn push(&mut self, part: &str) {
        self.text.push_str(part);
    }

    /// Continues the current argument with a separator and a number.
    pub(crate) fn push_number(&mut self, separator: char, number: u64) {
        self.text.push(separator);
        self.text.push_str(number.format_into(&mut NumBuffer::new()));
    }

    pub(crate) fn put_count(&mut self, count: usize) {
        self.put_number(u64::try_from(count).unwrap_or(u64::MAX));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> {
        ranges(&self.ends).filter_map(|range| self.text.get(range))
    }

    /// Splits the buffer without copying it.
    pub(crate) fn into_vec(self) -> Vec<Bytes> {
        let text = Bytes::from(self.text);
        ranges(&self.ends).map(|range| text.slice(range)).collect()
    }
}

fn ranges(ends: &[usize]) -> impl Iterator<Item = Range<usize>> {
    let begins = once(0).chain(ends.iter().copied());
    begins.zip(ends).map(|(begin, end)| begin..*end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_round_trip() {
        let mut args = Arguments::of(1);
        args.put("digest");
        args.put_count(2);
        args.put("");
        args.put_parts(["a", "", "b"]);
        for number in [0, 7, 10, 1_907, u64::MAX] {
            args.put_number(number);
        }
        let texts = args.into_vec();
        assert_eq!(texts[..4], ["digest", "2", "", "ab"]);
        assert_eq!(texts[4..], ["0", "7", "10", "1907", "18446744073709551615"]);
    }
}
