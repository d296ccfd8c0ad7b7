//! Counters that show what a run, or many runs, exercised.

use std::collections::BTreeSet;
use std::fmt;

use crate::simulation::faults::FaultKind;
use crate::simulation::scenarios::Scenario;
use crate::simulation::time::{MS, Nanos};

#[derive(Debug, Default)]
pub struct Stats {
    pub events: u64,
    pub commands: u64,
    pub acquisitions: u64,
    /// How many acquisitions were contended, had a fencing token, and needed only one proposal for that token.
    pub contended: u64,
    pub tokens: u64,
    pub first_proposal_tokens: u64,
    /// How many rounds failed after a master had refused their second token.
    pub refused_second_rounds: u64,
    /// How many acquisitions included a master that had lost its data earlier.
    pub acquisitions_after_data_loss: u64,
    /// How often a master froze or stopped after a client had crashed in the middle of an operation.
    pub master_faults_after_crash: u64,
    pub extensions: u64,
    /// How many of those extensions came from another client than the holder.
    pub extensions_by_others: u64,
    pub ownership_checks: u64,
    pub losses: u64,
    /// How many locks were restored after a restart, and how many of those reached a master after the release began.
    pub restorations: u64,
    pub late_restorations: u64,
    /// How many restoring `SET`s a master executed after the release itself.
    pub overtaken_restorations: u64,
    /// How many renewed leases an isolated flush deleted.
    pub isolated_flushes: u64,
    /// How often several callers attempted a free lock at the same moment, and how often all of them failed.
    pub races: u64,
    pub races_without_winner: u64,
    /// The total time from call to acquisition.
    pub waited: Nanos,
    /// The scenarios in which a lock was acquired.
    pub scenarios: BTreeSet<Scenario>,
    /// The faults that occurred while a lock was in use.
    pub faults: BTreeSet<FaultKind>,
}

impl Stats {
    pub fn add(&mut self, other: &Self) {
        self.events += other.events;
        self.commands += other.commands;
        self.acquisitions += other.acquisitions;
        self.contended += other.contended;
        self.tokens += other.tokens;
        self.first_proposal_tokens += other.first_proposal_tokens;
        self.refused_second_rounds += other.refused_second_rounds;
        self.acquisitions_after_data_loss += other.acquisitions_after_data_loss;
        self.master_faults_after_crash += other.master_faults_after_crash;
        self.extensions += other.extensions;
        self.extensions_by_others += other.extensions_by_others;
        self.ownership_checks += other.ownership_checks;
        self.losses += other.losses;
        self.restorations += other.restorations;
        self.late_restorations += other.late_restorations;
        self.overtaken_restorations += other.overtaken_restorations;
        self.isolated_flushes += other.isolated_flushes;
        self.races += other.races;
        self.races_without_winner += other.races_without_winner;
        self.waited += other.waited;
        self.scenarios.extend(&other.scenarios);
        self.faults.extend(&other.faults);
    }
}

impl fmt::Display for Stats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} acquisitions, {} of them contended, ", self.acquisitions, self.contended)?;
        write!(f, "{} with a token, {} of those in one round, ", self.tokens, self.first_proposal_tokens)?;
        write!(f, "{} refused second rounds, ", self.refused_second_rounds)?;
        write!(f, "{} master faults after a client crash, ", self.master_faults_after_crash)?;
        write!(f, "{} extensions, {} of them by another client, ", self.extensions, self.extensions_by_others)?;
        write!(f, "{} owned() calls, {} losses, {} commands, ", self.ownership_checks, self.losses, self.commands)?;
        write!(f, "{} restorations, {} of them late, ", self.restorations, self.late_restorations)?;
        write!(f, "{} overtaken by the release, ", self.overtaken_restorations)?;
        write!(f, "{} races, {} of them without a winner, ", self.races, self.races_without_winner)?;
        write!(f, "{} ms of waiting, {} events", self.waited / MS, self.events)
    }
}
