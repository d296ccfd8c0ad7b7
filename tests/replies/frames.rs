//! A small RESP parser for the oracle, which finds reply boundaries and detects invalid replies.
//!
//! The redis-rs parser is part of the code under test, so the oracle cannot use it. This parser is more lenient with
//! malformed input: it may find more grants than redis-rs, but never fewer.

/// redis-rs does not accept deeper nesting.
const DEEPEST: usize = 100;

/// The RESP type prefixes.
const TYPES: &[u8] = b"+-:_,#($!=*~>%|";

/// Returns the length of the first complete reply in `bytes`, or `None` if more bytes are needed or it is not RESP.
pub(crate) fn length(bytes: &[u8]) -> Option<usize> {
    value(bytes, 0)
}

/// Strips leading bytes that are not a type prefix. redis-rs skips such a byte if it is the last one in a read.
pub(crate) fn stripped(reply: &[u8]) -> &[u8] {
    let begin = reply.iter().position(|byte| TYPES.contains(byte)).unwrap_or_default();
    &reply[begin..]
}

/// Whether a complete frame is an out-of-band push.
pub(crate) fn is_push(reply: &[u8]) -> bool {
    reply.first() == Some(&b'>') && !ANSWERING.iter().any(|kind| starts_with_kind(reply, kind))
}

/// The push types that count as the reply to a command.
const ANSWERING: [&str; 6] = ["subscribe", "unsubscribe", "psubscribe", "punsubscribe", "ssubscribe", "sunsubscribe"];

fn starts_with_kind(push: &[u8], kind: &str) -> bool {
    let Some(head) = line(push) else { return false };
    let first = &push[head..];
    let Some(end) = length(first) else { return false };
    [format!("+{kind}\r\n"), format!("${}\r\n{kind}\r\n", kind.len())]
        .iter()
        .any(|text| text.as_bytes() == &first[..end])
}

fn value(bytes: &[u8], depth: usize) -> Option<usize> {
    let skipped = bytes.iter().position(|byte| TYPES.contains(byte))?;
    typed(&bytes[skipped..], depth).map(|length| skipped + length)
}

fn typed(bytes: &[u8], depth: usize) -> Option<usize> {
    let head = line(bytes).filter(|_| depth <= DEEPEST)?;
    match bytes[0] {
        b'+' | b'-' | b':' | b'_' | b',' | b'#' | b'(' => Some(head),
        b'$' | b'!' | b'=' => blob(bytes, head),
        b'*' | b'~' | b'>' => values(bytes, head, number(bytes, head)?, depth),
        b'%' => values(bytes, head, number(bytes, head)?.checked_mul(2)?, depth),
        _ => values(bytes, head, number(bytes, head)?.checked_mul(2)?.checked_add(1)?, depth),
    }
}

fn blob(bytes: &[u8], head: usize) -> Option<usize> {
    let Ok(size) = usize::try_from(number(bytes, head)?) else { return Some(head) };
    let end = head.checked_add(size)?.checked_add(2)?;
    bytes.get(head..end)?.ends_with(b"\r\n").then_some(end)
}

fn values(bytes: &[u8], head: usize, count: i64, depth: usize) -> Option<usize> {
    let mut end = head;
    for _ in 0..count.max(0) {
        end += value(&bytes[end..], depth + 1)?;
    }
    Some(end)
}

/// Returns the end of the first line, including its line break.
fn line(bytes: &[u8]) -> Option<usize> {
    bytes.windows(2).position(|pair| pair == b"\r\n").map(|at| at + 2)
}

fn number(bytes: &[u8], head: usize) -> Option<i64> {
    std::str::from_utf8(&bytes[1..head]).ok()?.trim().parse().ok()
}
