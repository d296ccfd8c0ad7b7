//! The plain commands that the queue of waiting clients uses, on keys that are not locks.

use super::master::{Master, OOM, number};
use super::resp::{Protocol, array, bulk, integer};

pub const WRONG_TYPE: &[u8] = b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n";

impl Master {
    /// Runs a plain command. Returns `None` if the engine does not use it.
    pub fn plain(&mut self, words: &[&[u8]], protocol: Protocol) -> Option<Vec<u8>> {
        Some(match *words {
            [b"PSETEX", ..] | [b"RPUSH", _, _] if self.out_of_memory => OOM.to_vec(),
            [b"PSETEX", name, ttl_ms, value] => {
                self.store(name, value, number(ttl_ms));
                b"+OK\r\n".to_vec()
            }
            [b"PEXPIRE", name, ttl_ms] => integer(self.expire(name, number(ttl_ms)).into()),
            [b"DEL", name] => integer(self.delete_key(name).into()),
            [b"MGET", ref names @ ..] => {
                let values = names.iter().map(|name| self.value(name).map_or_else(|| protocol.nil(), bulk));
                format!("*{}\r\n", names.len()).into_bytes().into_iter().chain(values.flatten()).collect()
            }
            [b"RPUSH" | b"LRANGE" | b"LREM", name, ..] => match self.list(name) {
                Some(items) => return self.on_list(words, items),
                None => WRONG_TYPE.to_vec(),
            },
            _ => return None,
        })
    }

    fn on_list(&mut self, words: &[&[u8]], mut items: Vec<Vec<u8>>) -> Option<Vec<u8>> {
        Some(match *words {
            [b"RPUSH", name, item] => {
                items.push(item.to_vec());
                let count = items.len();
                self.store_list(name, items);
                size(count)
            }
            [b"LRANGE", _, from, to] => array(range(&items, from, to)),
            [b"LREM", name, b"0", item] => {
                let removed = items.extract_if(.., |other| other == item).count();
                if removed > 0 {
                    self.store_list(name, items);
                }
                size(removed)
            }
            _ => return None,
        })
    }
}

fn size(number: usize) -> Vec<u8> {
    integer(i64::try_from(number).unwrap())
}

/// The items from one index to another, both included. Negative indexes count from the end.
fn range<'a>(items: &'a [Vec<u8>], from: &[u8], to: &[u8]) -> &'a [Vec<u8>] {
    let place = |word: &[u8]| {
        let index: isize = std::str::from_utf8(word).unwrap().parse().unwrap();
        if index < 0 { items.len().checked_add_signed(index) } else { Some(index.unsigned_abs()) }
    };
    let end = place(to).map_or(0, |last| items.len().min(last + 1));
    items.get(place(from).unwrap_or(0)..end).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::super::master::Kind;
    use super::super::time::{Clock, MS, SECOND};
    use super::*;

    /// What a real server answers with RESP3. The commands run one after another.
    const ANSWERS: [(&str, &str); 31] = [
        ("LRANGE q 0 1", "*0"),
        ("LREM q 0 a", ":0"),
        ("PEXPIRE q 6000", ":0"),
        ("PTTL q", ":-2"),
        ("DEL q", ":0"),
        ("RPUSH q a", ":1"),
        ("PTTL q", ":-1"),
        ("PEXPIRE q 6000", ":1"),
        ("PTTL q", ":6000"),
        ("LRANGE q -2 -1", "*1 $1 a"),
        ("LRANGE q -1 0", "*1 $1 a"),
        ("RPUSH q b", ":2"),
        ("RPUSH q c", ":3"),
        ("PTTL q", ":6000"),
        ("LRANGE q -2 -1", "*2 $1 b $1 c"),
        ("LRANGE q 0 1", "*2 $1 a $1 b"),
        ("LRANGE q 2 5", "*1 $1 c"),
        ("LRANGE q -1 0", "*0"),
        ("LRANGE q 3 4", "*0"),
        ("LREM q 0 b", ":1"),
        ("LREM q 0 b", ":0"),
        ("LRANGE q 0 -1", "*2 $1 a $1 c"),
        ("GET q", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
        ("SET q k NX PX 9", "_"),
        ("PSETEX t 3000 x", "+OK"),
        ("RPUSH t a", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
        ("PEXPIRE t 0", ":1"),
        ("PTTL t", ":-2"),
        ("PSETEX q 3000 x", "+OK"),
        ("GET q", "$1 x"),
        ("MGET q q", "*2 $1 x $1 x"),
    ];

    fn master(kind: Kind) -> (Master, Arc<AtomicU64>) {
        let truth = Arc::new(AtomicU64::new(0));
        (Master::new(0, kind, Clock::new(&truth, 0, SECOND)), truth)
    }

    fn ask(master: &mut Master, mut protocol: Protocol, command: &str) -> String {
        let request = command.split(' ').map(|word| word.as_bytes().to_vec()).collect();
        let (reply, _) = master.execute(&request, &mut protocol);
        String::from_utf8(reply).unwrap()
    }

    #[test]
    fn simulated_masters_answer_as_redis_does() {
        for (protocol, nil) in [(Protocol::Resp3, "_"), (Protocol::Resp2, "$-1")] {
            let (mut master, _) = master(Kind::Redis7);
            for (command, answer) in ANSWERS {
                let answer = if answer == "_" { nil } else { answer };
                let is_text = answer.starts_with('-');
                let answer = if is_text { answer.to_owned() } else { answer.replace(' ', "\r\n") };
                assert_eq!(ask(&mut master, protocol, command), answer + "\r\n", "{command}");
            }
        }
    }

    #[test]
    fn only_a_change_of_a_key_is_pushed() {
        let (mut master, truth) = master(Kind::Redis7);
        let mut changes = |command| {
            ask(&mut master, Protocol::Resp3, command);
            !master.take_changed().is_empty()
        };
        for command in ["PSETEX t 3000 x", "PEXPIRE t 3000", "RPUSH q a", "PEXPIRE q 6000", "LREM q 0 a", "DEL t"] {
            assert!(changes(command), "{command}");
        }
        for command in ["PEXPIRE t 3000", "LREM q 0 a", "DEL t", "LRANGE q 0 1", "PTTL t"] {
            assert!(!changes(command), "{command}");
        }
        assert!(changes("PSETEX t 3000 x"));
        truth.store(3000 * MS, Ordering::Relaxed);
        assert!(changes("PTTL t"), "it has expired");
    }

    #[test]
    fn a_full_master_refuses_locks_but_releases_them() {
        let (mut master, _) = master(Kind::Redis7);
        ask(&mut master, Protocol::Resp3, "RPUSH q a");
        master.out_of_memory = true;
        for (command, is_refused) in [
            ("PSETEX t 9 x", true),
            ("RPUSH q b", true),
            ("PEXPIRE q 9", false),
            ("LREM q 0 a", false),
            ("DEL q", false),
        ] {
            assert_eq!(ask(&mut master, Protocol::Resp3, command).starts_with("-OOM"), is_refused, "{command}");
        }
    }
}
