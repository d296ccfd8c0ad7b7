//! Client tracking in `OPTIN` mode: a client that opts in before reading a key is notified once, when the key next
//! changes. Source: "Server-assisted client side caching" in the Redis documentation.

use rand::RngExt;

use crate::simulation::plan::{MAX_PUSH_DELAY, log_uniform};
use crate::simulation::server::resp::{Command, FLUSH, invalidate};
use crate::simulation::time::MS;
use crate::simulation::world::{Event, World};

impl World {
    /// Registers a tracked read, so that the connection is notified of the key's next change.
    pub fn track_keys(&mut self, conn: usize, request: &Command) {
        let names = match request[0].as_slice() {
            b"GET" | b"PTTL" => &request[1..2],
            b"MGET" => &request[1..],
            _ => &[],
        };
        for name in names {
            self.watches.insert((self.conns[conn].master, name.clone(), conn));
        }
    }

    /// Sends notifications of what has changed at a master, once. Some are late, and some are lost.
    pub fn send_invalidations(&mut self, master: usize) {
        for resource in self.nodes[master].master.take_changed() {
            self.schedule_expiry(master, &resource);
            for conn in self.watchers(master, &resource) {
                self.watches.remove(&(master, resource.clone(), conn));
                self.send_invalidation(conn, &resource);
            }
        }
    }

    /// Announces a flush on each connection that has tracking on. The master then tracks no key.
    pub fn announce_flush(&mut self, master: usize) {
        self.watches.retain(|(watched_master, ..)| *watched_master != master);
        for conn in 0..self.conns.len() {
            if self.conns[conn].master == master && self.conns[conn].is_tracking {
                self.push(conn, FLUSH.to_vec());
            }
        }
    }

    fn watchers(&self, master: usize, resource: &[u8]) -> Vec<usize> {
        let range = (master, resource.to_vec(), 0)..=(master, resource.to_vec(), usize::MAX);
        self.watches.range(range).map(|&(_, _, conn)| conn).collect()
    }

    fn send_invalidation(&mut self, conn: usize, resource: &[u8]) {
        if self.random.random_bool(self.plan.lost_pushes) {
            return self.log(|| format!("conn {conn}: a push is lost"));
        }
        let push = invalidate(resource);
        if self.random.random_bool(self.plan.late_pushes) {
            let at = self.now() + log_uniform(&mut self.random, 1, MAX_PUSH_DELAY / MS) * MS;
            self.schedule(at, Event::Push { conn, push });
        } else {
            self.push(conn, push);
        }
    }

    /// Servers expire keys late: by tens of milliseconds when idle, and by seconds when busy.
    fn schedule_expiry(&mut self, master: usize, resource: &[u8]) {
        if let Some(expired) = self.nodes[master].master.held_until(resource) {
            let at = expired + log_uniform(&mut self.random, 1, 3000) * MS;
            self.schedule(at, Event::ExpireKey { master, resource: resource.to_vec() });
        }
    }

    /// A master checks whether a key has expired.
    pub fn expire_key(&mut self, master: usize, resource: &[u8]) {
        if self.nodes[master].serves(self.now()) {
            self.nodes[master].master.expire_key(resource);
            self.send_invalidations(master);
        }
    }
}
