//! Reading DER, the encoding of certificates: one element after another.

pub(super) const BOOLEAN: u8 = 0x01;
pub(super) const INTEGER: u8 = 0x02;
pub(super) const BIT_STRING: u8 = 0x03;
pub(super) const OCTET_STRING: u8 = 0x04;
pub(super) const OBJECT_ID: u8 = 0x06;
pub(super) const SEQUENCE: u8 = 0x30;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

/// The bytes that are still to be read.
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

/// A tag, a length and that many bytes.
pub(super) struct Element<'a> {
    pub(super) tag: u8,
    pub(super) content: &'a [u8],
    /// The content with its tag and length.
    pub(super) whole: &'a [u8],
}

impl<'a> Reader<'a> {
    /// The next element; `None` if there is none, or if it is malformed.
    pub(super) fn element(&mut self) -> Option<Element<'a>> {
        let (tag, length, header) = match *self.0 {
            [tag, length @ 0..=0x7f, ..] => (tag, usize::from(length), 2),
            [tag, 0x81, length, ..] => (tag, usize::from(length), 3),
            [tag, 0x82, high, low, ..] => (tag, usize::from(u16::from_be_bytes([high, low])), 4),
            // No certificate is longer than 64 KiB.
            _ => return None,
        };
        let (whole, rest) = self.0.split_at_checked(header + length)?;
        self.0 = rest;
        Some(Element { tag, content: whole.get(header..)?, whole })
    }

    /// The content of the next element, which must have this tag.
    pub(super) fn expect(&mut self, tag: u8) -> Option<&'a [u8]> {
        self.element().filter(|element| element.tag == tag).map(|element| element.content)
    }

    /// The content of the next element if it has this tag. Any other element stays unread.
    pub(super) fn optional(&mut self, tag: u8) -> Option<&'a [u8]> {
        if self.0.first() == Some(&tag) { self.expect(tag) } else { None }
    }

    /// Whether everything was read.
    pub(super) const fn is_at_end(&self) -> bool {
        self.0.is_empty()
    }
}

/// The first eight bits of a bit string.
pub(super) fn bits(value: &[u8]) -> Option<u8> {
    match *Reader(value).expect(BIT_STRING)? {
        [] => None,
        [_unused] => Some(0),
        [_unused, first, ..] => Some(first),
    }
}

/// A time in seconds since 1970, from `YYMMDDHHMMSSZ` or `YYYYMMDDHHMMSSZ`.
pub(super) fn seconds(time: &Element<'_>) -> Option<i64> {
    let digits = time.content.strip_suffix(b"Z")?;
    let number = |from: usize, length: usize| {
        let text = std::str::from_utf8(digits.get(from..from + length)?).ok()?;
        text.bytes().all(|digit| digit.is_ascii_digit()).then(|| text.parse::<i64>().ok())?
    };
    let (year, rest) = match (time.tag, digits.len()) {
        (UTC_TIME, 12) => (number(0, 2)?, 2),
        (GENERALIZED_TIME, 14) => (number(0, 4)?, 4),
        _ => return None,
    };
    let year = if rest == 4 { year } else { year + if year < 50 { 2000 } else { 1900 } };
    let part = |index: usize| number(rest + 2 * index, 2);
    let (month, day) = (part(0)?, part(1)?);
    if !(1..=12).contains(&month) || !(1..=31).contains(&day) {
        return None;
    }
    // Days since 1970-01-01. Here a year begins in March, so that a leap day is its last day.
    let (years, months) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let leap_days = years.div_euclid(4) - years.div_euclid(100) + years.div_euclid(400);
    let days = 365 * years + leap_days + (153 * months + 2) / 5 + day - 1 - 719_468;
    Some(days * 86_400 + part(2)? * 3_600 + part(3)? * 60 + part(4)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(tag: u8, text: &str) -> Option<i64> {
        seconds(&Element { tag, content: text.as_bytes(), whole: &[] })
    }

    #[test]
    fn times_are_seconds_since_1970() {
        for (text, expected) in [
            ("19700101000000Z", 0),
            ("19691231235959Z", -1),
            ("20000229120000Z", 951_825_600),
            ("20261127191234Z", 1_795_806_754),
            ("21000301000000Z", 4_107_542_400),
            ("99991231235959Z", 253_402_300_799),
        ] {
            assert_eq!(time(GENERALIZED_TIME, text), Some(expected), "{text}");
        }
        assert_eq!(time(UTC_TIME, "500101000000Z"), Some(-631_152_000));
        assert_eq!(time(UTC_TIME, "490101000000Z"), Some(2_493_072_000));
    }

    #[test]
    fn malformed_times_are_refused() {
        for text in
            ["", "Z", "20261127191234", "20261327191234Z", "20261100191234Z", "2026112719123Z", "2026112719+234Z"]
        {
            assert_eq!(time(GENERALIZED_TIME, text), None, "{text}");
        }
        assert_eq!(time(INTEGER, "500101000000Z"), None);
    }
}
