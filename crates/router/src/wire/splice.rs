//! Forwards bytes with some ranges replaced. The output is a slice of the input if nothing is replaced, and a copy
//! otherwise.

/// The output under construction.
pub(crate) struct Splice<'a> {
    input: &'a [u8],
    /// The start of the input that is not in `output` yet.
    from: usize,
    output: &'a mut Vec<u8>,
}

impl<'a> Splice<'a> {
    /// `output` must be empty; it is used only when something is replaced.
    pub(crate) fn new(input: &'a [u8], output: &'a mut Vec<u8>) -> Self {
        Self { input, from: 0, output }
    }

    /// Forwards the input up to `at`, and drops the bytes from there to `until`.
    pub(crate) fn drop(&mut self, at: usize, until: usize) {
        self.output.extend_from_slice(&self.input[self.from..at]);
        self.from = until;
    }

    /// The buffer for the replacement of the last dropped range.
    pub(crate) fn output(&mut self) -> &mut Vec<u8> {
        self.output
    }

    /// Forwards the input up to `at`, so that the next output follows it.
    pub(crate) fn output_at(&mut self, at: usize) -> &mut Vec<u8> {
        self.drop(at, at);
        self.output
    }

    /// The complete output for the input up to `end`.
    pub(crate) fn finish(self, end: usize) -> &'a [u8] {
        if self.from == 0 && self.output.is_empty() {
            return &self.input[..end];
        }
        self.output.extend_from_slice(&self.input[self.from.min(end)..end]);
        self.output
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_copied_when_nothing_is_replaced() {
        let (input, mut output) = (b"abcdef".as_slice(), Vec::new());
        let spliced = Splice::new(input, &mut output).finish(4);
        assert_eq!(spliced, b"abcd");
        assert_eq!(spliced.as_ptr(), input.as_ptr());
    }

    #[test]
    fn ranges_are_removed_and_bytes_are_inserted() {
        let mut output = Vec::new();
        let mut splice = Splice::new(b"abcdef", &mut output);
        splice.drop(0, 1);
        splice.output_at(2).extend_from_slice(b"-");
        splice.drop(3, 5);
        splice.output().extend_from_slice(b"+");
        assert_eq!(splice.finish(6), b"b-c+f");
        let mut output = Vec::new();
        let mut splice = Splice::new(b"ab", &mut output);
        splice.drop(0, 2);
        assert_eq!(splice.finish(2), b"");
    }
}
