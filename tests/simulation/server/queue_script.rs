//! A model of `src/wire/queue.lua` for the simulated servers, and a test that compares it with the real script.

use std::collections::{BTreeMap, BTreeSet};

use redlock::wire::queue::{SCRIPT, wake_key};

use crate::simulation::server::master::{Master, number};
use crate::simulation::server::resp::{Command, integer};

const TTL_MS: u64 = 1000;
const WAKE_KEY_TTL_MS: u64 = 5000;
const MAX_FRONT: usize = 32;

/// One call of the script.
pub struct QueueCall<'a> {
    pub queue: &'a [u8],
    pub action: &'a [u8],
    pub ticket: &'a [u8],
    argument: &'a [u8],
}

impl<'a> QueueCall<'a> {
    pub fn of(request: &'a Command) -> Option<Self> {
        let [_, text, count, words @ ..] = &request[..] else { return None };
        let (keys, arguments) = words.split_at((text == SCRIPT.as_bytes()).then(|| number(count))?.try_into().unwrap());
        let word = |words: &'a [Vec<u8>], index: usize| words.get(index).map_or(&[][..], Vec::as_slice);
        let [action, ticket, argument] = [0, 1, 2].map(|index| word(arguments, index));
        Some(Self { queue: word(keys, 0), action, ticket, argument })
    }

    pub fn can_be_woken(&self) -> bool {
        response_time(self.ticket) > 0
    }
}

/// The contents of a queue's key. Times are in microseconds, on the queue's own clock.
#[derive(Debug, Clone, Default)]
pub struct Queue {
    expiry: i64,
    /// The expiry of each ticket, by its arrival and its name.
    tickets: BTreeMap<(i64, Vec<u8>), i64>,
}

impl Queue {
    pub fn len(&self) -> usize {
        self.tickets.len()
    }

    fn order(&self) -> impl Iterator<Item = &[u8]> {
        self.tickets.keys().map(|(_, ticket)| ticket.as_slice())
    }

    fn rank(&self, ticket: &[u8]) -> Option<usize> {
        self.order().position(|other| other == ticket)
    }

    /// Removes the tickets for which `is_gone` holds, given their name and expiry. Returns the lowest vacated rank.
    fn remove(&mut self, is_gone: impl Fn(&[u8], i64) -> bool) -> usize {
        let first_moved = self.tickets.iter().position(|((_, ticket), &until)| is_gone(ticket, until));
        self.tickets.retain(|(_, ticket), until| !is_gone(ticket, *until));
        first_moved.unwrap_or(usize::MAX)
    }

    /// The first two tickets, or the run of readers at the head, from the rank `first_moved` on.
    fn front(&self, first_moved: usize) -> Vec<Vec<u8>> {
        let readers = self.order().take(MAX_FRONT).take_while(|ticket| is_reader(ticket)).count();
        self.order().take(readers.max(2)).skip(first_moved).map(<[u8]>::to_vec).collect()
    }

    /// Returns the reply, and the tickets to wake.
    fn refresh(&mut self, call: &QueueCall<'_>, now: i64, has_wake_key: bool) -> (Vec<u8>, Vec<Vec<u8>>) {
        let first_moved = self.remove(|_, until| until < now);
        self.expiry = now + micros(TTL_MS);
        let known = self.tickets.keys().find(|(_, ticket)| ticket == call.ticket).cloned();
        let flags = i64::from(has_wake_key) + 2 * i64::from(known.is_none());
        let place = known.unwrap_or_else(|| (now - number(call.argument).cast_signed(), call.ticket.to_vec()));
        self.tickets.insert(place, self.expiry);
        let mut woken = self.front(first_moved);
        woken.retain(|ticket| ticket != call.ticket);

        let rank = self.rank(call.ticket).unwrap();
        let writers_ahead = self.order().take(rank.min(MAX_FRONT)).filter(|ticket| !is_reader(ticket)).count();
        let position = if is_reader(call.ticket) { writers_ahead } else { rank };
        let ((_, head), until) = self.tickets.first_key_value().unwrap();
        let numbers = [position.try_into().unwrap(), until - now, response_time(head), flags];
        ([b"*4\r\n".to_vec(), numbers.map(integer).concat()].concat(), woken)
    }
}

impl Master {
    /// Runs the script, and returns its reply.
    pub fn run_queue_script(&mut self, call: &QueueCall<'_>) -> Vec<u8> {
        let own_key = wake_key(call.queue, call.ticket);
        if call.action == b"refresh" {
            if let Some(error) = self.write_rejection {
                return error.to_vec();
            }
            if call.can_be_woken() && !self.denies_wake_keys && self.ttl_ms(&own_key).is_none() {
                self.store(&own_key, b"", WAKE_KEY_TTL_MS);
            }
        }
        let (reply, wake_keys) = self.change_queue(call);
        for key in wake_keys {
            self.delete_key(&key);
        }
        reply
    }

    /// Changes the queue itself. Returns the script's reply, and the wake-up keys to delete.
    fn change_queue(&mut self, call: &QueueCall<'_>) -> (Vec<u8>, BTreeSet<Vec<u8>>) {
        let stored = self.queue(call.queue).cloned().zip(self.ttl_ms(call.queue));
        let now = stored.as_ref().map_or(0, |(queue, left)| queue.expiry - micros(*left) + 1);
        let (mut queue, left) = stored.unwrap_or_default();
        let (reply, woken, ttl_ms) = match call.action {
            b"refresh" => {
                let (reply, woken) = queue.refresh(call, now, call.can_be_woken() && !self.denies_wake_keys);
                (reply, woken, TTL_MS)
            }
            b"leave" => {
                let first_moved = queue.remove(|ticket, _| ticket == call.ticket);
                (integer(1), [vec![call.ticket.to_vec()], queue.front(first_moved)].concat(), left)
            }
            action => panic!("unknown action {}", action.escape_ascii()),
        };
        self.store_queue(call.queue, queue, ttl_ms);
        let woken = woken.iter().filter(|ticket| response_time(ticket) > 0);
        (reply, woken.map(|ticket| wake_key(call.queue, ticket)).collect())
    }
}

fn micros(millis: u64) -> i64 {
    millis.cast_signed() * 1000
}

fn is_reader(ticket: &[u8]) -> bool {
    ticket.starts_with(b"r")
}

fn response_time(ticket: &[u8]) -> i64 {
    number(ticket.split(|&byte| byte == b':').nth(1).unwrap()).cast_signed()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};
    use redis::{Arg, Value, cmd};
    use redlock::wire::queue::{Action, ticket};

    use super::*;
    use crate::simulation::server::master::Kind;
    use crate::simulation::time::{Clock, MS, SECOND};

    /// Runs the script on virtual time, since the queue's TTL is its only clock. The last argument is that TTL, or 0 if
    /// the queue has expired. Replies with the script's reply, the keys that it woke, and the tickets in order.
    const HARNESS: &str = "
        local server, ttl, woken = redis, tonumber(ARGV[#ARGV]), {}
        if ttl == 0 then server.call('del', KEYS[1]) end
        local function call(command, key, ...)
            if command == 'del' and key ~= KEYS[1] then table.insert(woken, key) end
            if command == 'pttl' then return ttl end
            if command == 'pexpire' then return 1 end
            return server.call(command, key, ...)
        end
        local redis = {call = call, pcall = call}
        local reply = (function() SCRIPT end)()
        return {reply, woken, server.call('zrangebyscore', KEYS[1], '-inf', '(0')}";

    #[test]
    #[ignore = "needs a server in TEST_MASTERS: `make check` runs it"]
    fn model_matches_real_script() {
        let address = std::env::var("TEST_MASTERS").unwrap();
        let client = redis::Client::open(format!("redis://{}", address.split(' ').next().unwrap())).unwrap();
        let mut server = client.get_connection().unwrap();
        let harness = HARNESS.replace("SCRIPT", SCRIPT);
        let mut longest = 0;
        for seed in 0..40 {
            let mut random = StdRng::seed_from_u64(seed);
            let time = Arc::new(AtomicU64::new(0));
            let mut model = Master::new(0, Kind::Redis7, Clock::new(&time, 0, SECOND));
            let (count, longest_step) = *[(4, 600), (8, 200), (60, 8)].choose(&mut random).unwrap();
            let readers = *[0.0, 0.5, 0.95].choose(&mut random).unwrap();
            let new_ticket = |id: u8| {
                let response_time = Duration::from_millis(*[0, 25, 300].choose(&mut random).unwrap());
                ticket(random.random_bool(readers), response_time, id.to_string().as_bytes())
            };
            let tickets: Vec<_> = (0..count).map(new_ticket).collect();
            for step in 0..300 {
                time.fetch_add(random.random_range(0..longest_step) * MS, Ordering::Relaxed);
                let waited = Duration::from_micros(random.random_range(0..2_000_000) * random.random_range(0..2));
                let action = if random.random_bool(0.15) { Action::Leave } else { Action::Refresh(waited) };
                let command = action.command(b"q", tickets.choose(&mut random).unwrap());
                let word = |word| if let Arg::Simple(word) = word { <[u8]>::to_vec(word) } else { unreachable!() };
                let request: Command = command.args_iter().map(word).collect();

                let ttl_ms = model.ttl_ms(b"q").unwrap_or(0);
                let real: (Value, BTreeSet<Vec<u8>>, Vec<Vec<u8>>) =
                    cmd("EVAL").arg(&harness).arg(&request[2..]).arg(ttl_ms).query(&mut server).unwrap();
                let (reply, woken) = model.change_queue(&QueueCall::of(&request).unwrap());
                let reply = redis::parse_redis_value(&reply).unwrap();
                let order = model.queue(b"q").into_iter().flat_map(Queue::order).map(<[u8]>::to_vec).collect();
                assert_eq!((reply, woken, order), real, "seed {seed}, step {step}: {action:?}");
                longest = longest.max(real.2.len());
            }
        }
        assert!(longest > MAX_FRONT, "the longest queue had {longest} tickets");
    }
}
