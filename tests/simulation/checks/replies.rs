//! Checks that the results which the engine reports match what the masters did.

use redlock::engine::extend::ExtendReply;
use redlock::engine::request::Vote;
use redlock::error::Error;
use redlock::wire::script::{Extension, Grant};

use crate::simulation::checks::Violation;
use crate::simulation::client::holder::PendingExtension;
use crate::simulation::world::World;

impl World {
    pub fn check_votes(&mut self, op: usize, key: &[u8], votes: &[Vote]) {
        for (master, vote) in votes.iter().enumerate() {
            let facts = self.facts_of(op, key, master);
            let is_true = match vote {
                Ok(Grant::Granted) => facts.iter().all(|facts| facts.granted),
                Ok(Grant::Refused) => facts.iter().any(|facts| facts.refused),
                Err(error) => !is_mismatched_reply(error),
            };
            if !is_true {
                self.violation(Violation::WrongReply, &format!("master {master}: wrong vote {vote:?}: {facts:?}"));
            }
        }
    }

    pub fn check_answers(&mut self, extension: &PendingExtension, replies: &[ExtendReply]) {
        for (master, reply) in replies.iter().enumerate() {
            let facts = self.facts_of(extension.op, &extension.lock_state.key, master);
            let is_true = match reply {
                Ok(Extension::Extended) => facts.iter().all(|facts| facts.extended),
                Ok(Extension::Taken) => facts.iter().any(|facts| facts.taken),
                Ok(Extension::Absent) => facts.iter().any(|facts| facts.not_there),
                Err(error) => !is_mismatched_reply(error),
            };
            if !is_true {
                let what = format!("master {master}: wrong extension result {reply:?}: {facts:?}");
                self.violation(Violation::WrongReply, &what);
            }
        }
    }
}

/// Whether the error shows a mismatched reply. Simulated masters never send a reply of the wrong type.
pub fn is_mismatched_reply(error: &Error) -> bool {
    error.to_string().starts_with("unexpected reply")
}
