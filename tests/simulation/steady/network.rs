//! The network of the [steady-state scenario](super): sessions and masters, with delays and a few faults.
//!
//! `World` checks every event against the whole history, which is too slow for thousands of acquisitions per run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Waker;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redlock::engine::Session;
use redlock::master::endpoint::{Address, Endpoint};
use redlock::master::event_log::EventLog;
use redlock::master::shared::SharedMasters;
use redlock::wire::script::UNTRACK;

use crate::simulation::host::{Action, Actions, Host, Socket, lock};
use crate::simulation::server::master::{Kind, Master, number};
use crate::simulation::server::queue_script::QueueCall;
use crate::simulation::server::resp::{CommandParser, Protocol, invalidate};
use crate::simulation::steady::cluster;
use crate::simulation::time::{Clock, Nanos, SECOND, as_nanos};

/// A master, and the faults that affect it.
pub struct Server {
    pub master: Master,
    /// The shortest time that a message takes in each direction.
    pub delay: Nanos,
    /// Commands wait until this time.
    pub frozen_until: Nanos,
    pub is_disk_full: bool,
    pub denies_queue: bool,
    pub denies_mget: bool,
    /// The client whose connections to this server lose all messages.
    pub unreachable_from: Option<usize>,
    /// The connections to notify when a key changes.
    tracked: BTreeMap<Vec<u8>, BTreeSet<usize>>,
}

struct Connection {
    client: usize,
    server: usize,
    socket: Socket,
    requests: CommandParser,
    protocol: Protocol,
    /// Set by `CLIENT CACHING`, for the next command.
    tracks_next: bool,
    /// Set once the connection loses all messages, without either side being notified.
    is_dropped: bool,
    /// When the latest message in each [`Direction`] arrives.
    last_arrival: [Nanos; 2],
}

#[derive(Clone, Copy)]
enum Direction {
    ToServer,
    ToClient,
}

pub struct Network {
    pub servers: Vec<Server>,
    /// Whether the servers are the shards of one cluster. Set this before adding a client.
    pub is_cluster: bool,
    /// One session per client, as with asyncio.
    pub clients: Vec<Session>,
    /// Indexed by client.
    pub event_logs: Vec<Arc<EventLog>>,
    /// How many commands the servers have run. The script that ends tracking counts once per key.
    pub commands: u64,
    time: Arc<AtomicU64>,
    random: StdRng,
    actions: Arc<Mutex<Actions>>,
    connections: Vec<Connection>,
    /// The messages in flight, by arrival time and sequence number.
    messages: BTreeMap<(Nanos, u64), (usize, Direction, Vec<u8>)>,
    sent: u64,
    /// When each client's next timer fires.
    timers: Vec<Nanos>,
}

impl Network {
    pub fn new(seed: u64, servers: usize, delay: Nanos, tracks: bool) -> Self {
        let time = Arc::default();
        let server = |index| {
            let mut master = Master::new(index, Kind::Redis7, Clock::new(&time, 0, SECOND));
            master.tracks = tracks;
            Server {
                master,
                delay,
                frozen_until: 0,
                is_disk_full: false,
                denies_queue: false,
                denies_mget: false,
                unreachable_from: None,
                tracked: BTreeMap::new(),
            }
        };
        Self {
            servers: (0..servers).map(server).collect(),
            is_cluster: false,
            clients: Vec::new(),
            event_logs: Vec::new(),
            commands: 0,
            time,
            random: StdRng::seed_from_u64(seed),
            actions: Arc::default(),
            connections: Vec::new(),
            messages: BTreeMap::new(),
            sent: 0,
            timers: Vec::new(),
        }
    }

    /// Returns the length of a client's connection list.
    pub const fn master_count(&self) -> usize {
        if self.is_cluster { 1 } else { self.servers.len() }
    }

    /// Adds a client whose connection list starts with the server `first`.
    pub fn add_client(&mut self, first: usize) -> &Session {
        let endpoint = |offset: usize| {
            let port = ((first + offset) % self.servers.len()).try_into().unwrap();
            Arc::new(Endpoint::new(Address::Tcp { host: "master".into(), port }))
        };
        let endpoints: Vec<_> = (0..self.master_count()).map(endpoint).collect();
        let masters = SharedMasters::new(&endpoints, Arc::default());
        let clock = Arc::new(Clock::new(&self.time, 0, 0));
        let host = Host {
            session: self.clients.len(),
            wall: Arc::clone(&clock),
            clock,
            random: Mutex::new(StdRng::from_rng(&mut self.random)),
            send_buffer_bytes: usize::MAX,
            tick: 0,
            actions: Arc::clone(&self.actions),
        };
        self.timers.push(0);
        self.event_logs.push(Arc::clone(&masters.event_log));
        self.clients.push(Session::new(&masters, Arc::default(), Arc::default(), Arc::new(host)));
        self.clients.last().unwrap()
    }

    /// Silently drops the open connections, as a load balancer may. New connections work.
    pub fn drop_connections(&mut self) {
        for connection in &mut self.connections {
            connection.is_dropped = true;
        }
    }

    /// Delivers messages and fires timers, in order, until the time is `end`.
    pub fn run_until(&mut self, end: Nanos) {
        loop {
            let (timer, client) = self.timers.iter().copied().zip(0..).min().unwrap();
            let arrival = self.messages.first_key_value().map_or(Nanos::MAX, |(&(at, _), _)| at);
            let next = timer.min(arrival).min(end);
            self.time.fetch_max(next, Ordering::Relaxed);
            if next == end {
                return;
            } else if next == timer {
                self.turn(client);
                continue;
            }
            match self.messages.pop_first().unwrap().1 {
                (id, Direction::ToServer, bytes) => self.serve(id, &bytes),
                (id, Direction::ToClient, bytes) => self.deliver(id, bytes),
            }
        }
    }

    fn turn(&mut self, client: usize) {
        self.clients[client].turn();
        self.timers[client] = self.clients[client].wait().deadline.map_or(Nanos::MAX, |at| as_nanos(at.since_zero()));
        let actions = std::mem::take(&mut lock(&self.actions).list);
        for action in actions {
            match action {
                Action::Connect { master: server, socket, .. } => {
                    self.connections.push(Connection {
                        client,
                        server,
                        socket,
                        requests: CommandParser::default(),
                        protocol: Protocol::Resp2,
                        tracks_next: false,
                        is_dropped: false,
                        last_arrival: [0; 2],
                    });
                    self.send(self.connections.len() - 1, Direction::ToClient, Vec::new());
                }
                Action::Write { conn, bytes } => self.send(conn, Direction::ToServer, bytes),
                Action::Close { .. } => {}
            }
        }
    }

    fn send(&mut self, id: usize, direction: Direction, bytes: Vec<u8>) {
        let connection = &mut self.connections[id];
        let Server { delay, frozen_until, unreachable_from, .. } = self.servers[connection.server];
        connection.is_dropped |= unreachable_from == Some(connection.client);
        if connection.is_dropped {
            return;
        }
        let at = self.time.load(Ordering::Relaxed).max(frozen_until) + delay + self.random.random_range(0..=delay / 10);
        let last = &mut connection.last_arrival[direction as usize];
        *last = at.max(*last);
        self.sent += 1;
        self.messages.insert((*last, self.sent), (id, direction, bytes));
    }

    fn deliver(&mut self, id: usize, bytes: Vec<u8>) {
        let mut end = lock(&self.connections[id].socket);
        end.connected = true;
        end.inbox.extend(bytes);
        let wakers = end.wake();
        drop(end);
        wakers.into_iter().for_each(Waker::wake);
        self.turn(self.connections[id].client);
    }

    fn serve(&mut self, id: usize, bytes: &[u8]) {
        let shards = self.is_cluster.then_some(self.servers.len());
        let connection = &mut self.connections[id];
        let server = &mut self.servers[connection.server];
        let mut output = BTreeMap::<usize, Vec<u8>>::new();
        connection.requests.push(bytes);
        while let Some(request) = connection.requests.next() {
            let is_untrack = request.get(1).is_some_and(|script| script == UNTRACK.as_bytes());
            self.commands += if is_untrack { number(&request[2]) } else { 1 };
            let reply = if server.is_disk_full && matches!(&request[0][..], b"SET" | b"EVAL" | b"EVALSHA" | b"PING") {
                b"-MISCONF Redis is unable to persist to disk\r\n".to_vec()
            } else if server.denies_queue && QueueCall::of(&request).is_some() {
                b"-NOPERM this user has no permissions to run the 'zscore' command\r\n".to_vec()
            } else if server.denies_mget && request[0] == b"MGET" {
                b"-NOPERM this user has no permissions to run the 'mget' command\r\n".to_vec()
            } else if let Some(reply) = shards.and_then(|shards| cluster::reply(&request, connection.server, shards)) {
                reply
            } else {
                server.master.execute(&request, &mut connection.protocol).0
            };
            let opts_in = request[0] == b"CLIENT" && request[1] == b"CACHING" && reply[0] == b'+';
            output.entry(id).or_default().extend(reply);
            for key in server.master.take_changed() {
                for watcher in server.tracked.remove(&key).unwrap_or_default() {
                    output.entry(watcher).or_default().extend(invalidate(&key));
                }
            }
            if std::mem::replace(&mut connection.tracks_next, opts_in) {
                for key in &request[1..] {
                    server.tracked.entry(key.clone()).or_default().insert(id);
                }
            }
        }
        for (id, bytes) in output {
            self.send(id, Direction::ToClient, bytes);
        }
    }
}
