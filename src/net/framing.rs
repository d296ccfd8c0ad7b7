//! Limits on the shape of replies, which the size in bytes does not bound.
//! redis-rs needs twenty times the memory for a tiny value, and rescans an unfinished line after every read.

/// The maximum length of a RESP line, such as an error message. A bulk string's content is not a line.
const MAX_LINE_BYTES: usize = 256 * 1024;

/// Follows the RESP framing of incoming data, in which each value has one line.
#[derive(Debug, Default)]
pub(super) struct Framing {
    /// How many more values may arrive.
    allowed_values: u64,
    line: Vec<u8>,
    /// What remains of the current bulk string, including its line break.
    bulk_bytes: usize,
}

impl Framing {
    /// Ensures that at least `count` more values may arrive.
    pub(super) fn allow_values(&mut self, count: u64) {
        self.allowed_values = self.allowed_values.max(count);
    }

    /// Takes the next `data` of the stream, and returns whether the limits still hold.
    pub(super) fn accepts(&mut self, mut data: &[u8]) -> bool {
        loop {
            let skipped = self.bulk_bytes.min(data.len());
            self.bulk_bytes -= skipped;
            let Some(part) = data[skipped..].split_inclusive(|&byte| byte == b'\n').next() else {
                return self.line.len() <= MAX_LINE_BYTES;
            };
            data = &data[skipped + part.len()..];

            self.line.extend_from_slice(part);
            if part.ends_with(b"\n") {
                let Some(allowed_values) = self.allowed_values.checked_sub(1) else { return false };
                self.allowed_values = allowed_values;
                self.bulk_bytes = bulk_length(&self.line).map_or(0, |length| length.saturating_add(2));
                self.line.clear();
            }
        }
    }
}

/// Returns the length of the bulk string, verbatim string or bulk error that `line` announces, if any.
fn bulk_length(line: &[u8]) -> Option<usize> {
    let [b'$' | b'=' | b'!', digits @ ..] = line else { return None };
    str::from_utf8(digits).ok()?.trim_end().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_of_bulk_string_is_neither_values_nor_a_line() {
        let content = [vec![b'\n'; 100], vec![b'a'; MAX_LINE_BYTES + 1]].concat();
        let reply = [format!("*3\r\n$-1\r\n${}\r\n", content.len()).as_bytes(), &content, b"\r\n:1\r\n"].concat();
        for size in [7, 1024] {
            let mut framing = Framing { allowed_values: 4, ..Framing::default() };
            assert!(reply.chunks(size).all(|data| framing.accepts(data)));
            assert_eq!(framing.allowed_values, 0);
        }
    }

    #[test]
    fn values_are_limited_per_request() {
        let mut framing = Framing { allowed_values: 1, ..Framing::default() };
        assert!(framing.accepts(b"_\r\n") && !framing.accepts(b"_\r\n"));
        framing.allow_values(1);
        assert!(framing.accepts(b"_\r\n"));
    }

    #[test]
    fn line_is_limited() {
        let mut framing = Framing::default();
        assert!(framing.accepts(&vec![b'+'; MAX_LINE_BYTES]) && !framing.accepts(b"+"));
    }
}
