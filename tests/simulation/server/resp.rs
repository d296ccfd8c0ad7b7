//! Server-side RESP: parses requests and encodes replies.

use std::collections::BTreeMap;

/// A command's name and arguments.
pub type Command = Vec<Vec<u8>>;

/// Collects the bytes of one connection until they are complete requests.
#[derive(Debug, Default)]
pub struct CommandParser {
    bytes: Vec<u8>,
    /// The text of each script that the connection has carried, by its hash.
    scripts: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl CommandParser {
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the next complete request. In an `EVALSHA`, the script's text replaces the hash.
    ///
    /// # Panics
    ///
    /// Panics if the engine wrote a malformed request, or the hash of a script never sent on this connection.
    pub fn next(&mut self) -> Option<Command> {
        let mut rest = self.bytes.as_slice();
        let count = header(&mut rest, b'*')?;
        let words = (0..count).map(|_| word(&mut rest)).collect::<Option<Vec<&[u8]>>>()?;
        let mut words: Command = words.into_iter().map(<[u8]>::to_vec).collect();
        let used = self.bytes.len() - rest.len();
        self.bytes.drain(..used);
        if words[0] == b"EVALSHA" {
            let text = &self.scripts[&words[1]];
            words[1].clone_from(text);
        } else if words[0] == b"EVAL" {
            let hash = redis::Script::new(std::str::from_utf8(&words[1]).unwrap()).get_hash().into();
            self.scripts.insert(hash, words[1].clone());
        }
        Some(words)
    }
}

fn header(rest: &mut &[u8], kind: u8) -> Option<usize> {
    let end = rest.iter().position(|&byte| byte == b'\n')?.saturating_sub(1);
    assert_eq!(rest[0], kind, "not a request: {}", rest.escape_ascii());
    let number = std::str::from_utf8(&rest[1..end]).unwrap().parse().unwrap();
    *rest = &rest[end + 2..];
    Some(number)
}

fn word<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = header(rest, b'$')?;
    let word = rest.get(..len)?;
    *rest = rest.get(len + 2..)?;
    Some(word)
}

/// A connection's protocol version, which determines how nils, maps and text are encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Resp2,
    Resp3,
}

pub fn bulk(bytes: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat()
}

pub fn integer(number: i64) -> Vec<u8> {
    format!(":{number}\r\n").into_bytes()
}

impl Protocol {
    pub fn nil(self) -> Vec<u8> {
        match self {
            Self::Resp2 => b"$-1\r\n".to_vec(),
            Self::Resp3 => b"_\r\n".to_vec(),
        }
    }

    pub fn map(self, fields: &[(&str, &str)]) -> Vec<u8> {
        let head = match self {
            Self::Resp2 => format!("*{}\r\n", 2 * fields.len()),
            Self::Resp3 => format!("%{}\r\n", fields.len()),
        };
        let body = fields.iter().flat_map(|(name, value)| [bulk(name.as_bytes()), bulk(value.as_bytes())].concat());
        head.bytes().chain(body).collect()
    }

    pub fn text(self, text: &str) -> Vec<u8> {
        match self {
            Self::Resp2 => bulk(text.as_bytes()),
            Self::Resp3 => format!("={}\r\ntxt:{text}\r\n", text.len() + 4).into_bytes(),
        }
    }
}

/// The notification that a key has changed after it was read.
pub fn invalidate(resource: &[u8]) -> Vec<u8> {
    [b">2\r\n$10\r\ninvalidate\r\n*1\r\n".as_slice(), &bulk(resource)].concat()
}

/// The announcement of a flush.
pub const FLUSH: &[u8] = b">2\r\n$10\r\ninvalidate\r\n_\r\n";

/// A spurious notification.
pub const PUSH: &[u8] = b">2\r\n$10\r\ninvalidate\r\n*1\r\n$5\r\nother\r\n";
