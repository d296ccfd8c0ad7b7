//! Checks that the results which the engine reports match what the masters did.

use redlock::engine::extend::ExtendReply;
use redlock::engine::release::ReleaseReply;
use redlock::engine::request::Vote;
use redlock::error::Error;
use redlock::wire::script::{Extension, Grant, Release};

use crate::simulation::checks::Violation;
use crate::simulation::checks::history::Facts;
use crate::simulation::world::World;

impl World {
    pub fn check_votes(&mut self, op: usize, lock_value: &[u8], votes: &[Vote]) {
        self.check_replies(op, lock_value, votes, |vote, facts| match vote {
            Grant::Granted => facts.iter().all(|facts| facts.granted),
            Grant::Refused => facts.iter().any(|facts| facts.refused),
        });
    }

    pub fn check_extension_replies(&mut self, op: usize, lock_value: &[u8], replies: &[ExtendReply]) {
        self.check_replies(op, lock_value, replies, |reply, facts| match reply {
            Extension::Extended => facts.iter().all(|facts| facts.extended),
            Extension::Taken => facts.iter().any(|facts| facts.taken_on_extend),
            Extension::Absent => facts.iter().any(|facts| facts.absent_on_extend),
        });
    }

    pub fn check_release_replies(&mut self, op: usize, lock_value: &[u8], replies: &[ReleaseReply]) {
        self.check_replies(op, lock_value, replies, |reply, facts| match reply {
            Release::Released => facts.iter().all(|facts| facts.released),
            Release::Absent => facts.iter().any(|facts| facts.absent_on_release),
        });
    }

    /// Checks each master's reply against its facts for all resources of `op`.
    fn check_replies<T: std::fmt::Debug>(
        &mut self,
        op: usize,
        lock_value: &[u8],
        replies: &[Result<T, Error>],
        matches: impl Fn(&T, &[Facts]) -> bool,
    ) {
        for (master, reply) in replies.iter().enumerate() {
            let facts = self.facts_of(op, lock_value, master);
            let is_correct = match reply {
                Ok(reply) => matches(reply, &facts),
                // Simulated masters never send a reply of the wrong type, so it must belong to another command.
                Err(error) => !error.to_string().starts_with("unexpected reply"),
            };
            if !is_correct {
                self.violation(
                    Violation::WrongReply,
                    &[op],
                    &format!("master {master}: wrong result {reply:?}: {facts:?}"),
                );
            }
        }
    }
}
