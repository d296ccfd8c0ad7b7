//! Client tracking in `OPTIN` mode: a client that opts in before reading a key is notified once, when the key next
//! changes. Source: "Server-assisted client side caching" in the Redis documentation.

use rand::RngExt;

use super::plan::{LATEST_PUSH, log_uniform};
use super::resp::{Request, invalidate};
use super::time::MS;
use super::world::{Event, World};

impl World {
    /// Registers a tracked read, so that the connection is notified of the key's next change.
    pub fn arm_watch(&mut self, conn: usize, request: &Request) {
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
    pub fn tell_of_changes(&mut self, master: usize) {
        for resource in self.nodes[master].master.take_changed() {
            self.plan_reaping(master, &resource);
            for conn in self.watchers(master, &resource) {
                self.watches.remove(&(master, resource.clone(), conn));
                self.tell_of_change(conn, &resource);
            }
        }
    }

    fn watchers(&self, master: usize, resource: &[u8]) -> Vec<usize> {
        let range = (master, resource.to_vec(), 0)..=(master, resource.to_vec(), usize::MAX);
        self.watches.range(range).map(|&(_, _, conn)| conn).collect()
    }

    fn tell_of_change(&mut self, conn: usize, resource: &[u8]) {
        if self.random.random_bool(self.plan.lost_pushes) {
            return self.log(|| format!("conn {conn}: a push is lost"));
        }
        let push = invalidate(resource);
        if self.random.random_bool(self.plan.late_pushes) {
            let at = self.now() + log_uniform(&mut self.random, 1, LATEST_PUSH / MS) * MS;
            self.schedule(at, Event::Push { conn, push });
        } else {
            self.push(conn, push);
        }
    }

    /// Servers expire keys late: by tens of milliseconds when idle, and by seconds when busy.
    fn plan_reaping(&mut self, master: usize, resource: &[u8]) {
        if let Some(expired) = self.nodes[master].master.held_until(resource) {
            let at = expired + log_uniform(&mut self.random, 1, 3000) * MS;
            self.schedule(at, Event::Reap { master, resource: resource.to_vec() });
        }
    }

    /// A master checks whether a key has expired.
    pub fn reap(&mut self, master: usize, resource: &[u8]) {
        if self.nodes[master].serves(self.now()) {
            self.nodes[master].master.reap(resource);
            self.tell_of_changes(master);
        }
    }
}
