//! Runs many seeds in parallel on all CPUs, each in a separate `World`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use redlock::clock::{BootClock, Clock};

use crate::simulation::Mutant;
use crate::simulation::checks::Violation;
use crate::simulation::faults::ViolatedAssumption;
use crate::simulation::plan::Plan;
use crate::simulation::time::{MS, Nanos};
use crate::simulation::world::{Outcome, World};

/// Which seeds to run.
#[derive(Debug, Clone, Copy)]
pub struct Seeds {
    first: u64,
    count: u64,
    /// The stride between seeds.
    step: u64,
    duration: Option<Duration>,
    /// Stop after this many failures.
    enough: usize,
}

impl Seeds {
    pub const fn range(first: u64, count: u64) -> Self {
        Self { first, count, step: 1, duration: None, enough: usize::MAX }
    }

    /// The same seeds, but only until `enough` have failed.
    #[cfg(feature = "mutants")]
    pub const fn until(self, enough: usize) -> Self {
        Self { enough, ..self }
    }

    /// Selects `SEEDS` seeds, as many as fit into `SECONDS`, or `count`, starting at `FIRST_SEED`. `STEP` is the
    /// stride: scenarios of the same kind are 20 apart. Stops after `FAILURES` failures.
    pub fn from_environment(first: u64, count: u64) -> Self {
        let duration = from_environment("SECONDS").map(Duration::from_secs);
        let count = if duration.is_some() { u64::MAX / 2 } else { count };
        Self {
            first: from_environment("FIRST_SEED").unwrap_or(first),
            count: from_environment("SEEDS").unwrap_or(count),
            step: from_environment("STEP").unwrap_or(1),
            duration,
            enough: from_environment("FAILURES").map_or(100, |enough| usize::try_from(enough).unwrap()),
        }
    }
}

impl fmt::Display for Seeds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FIRST_SEED={}", self.first)
    }
}

/// Reads a number from the environment.
///
/// # Panics
///
/// If it is not a number.
pub fn from_environment(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text}: expected a number")))
}

/// The results of many seeds.
#[derive(Debug, Default)]
pub struct Run {
    pub seeds: u64,
    pub events: u64,
    pub acquisitions: u64,
    pub contended: u64,
    pub tokens: u64,
    pub first_proposal_tokens: u64,
    pub extensions: u64,
    pub losses: u64,
    pub commands: u64,
    pub waited: Nanos,
    pub took: Duration,
    /// The seeds in which a rule was violated, with the details.
    pub failures: BTreeMap<u64, BTreeMap<Violation, String>>,
}

impl Run {
    pub fn two_holders(&self) -> usize {
        self.count(Violation::TwoHolders)
    }

    /// In how many seeds `violation` was violated.
    pub fn count(&self, violation: Violation) -> usize {
        self.failures.values().filter(|violations| violations.contains_key(&violation)).count()
    }

    /// How often each rule was violated, with the first few seeds.
    pub fn explain(&self) -> String {
        let mut text = format!("{} of {} seeds failed\n", self.failures.len(), self.seeds);
        let rules: BTreeSet<Violation> = self.failures.values().flat_map(BTreeMap::keys).copied().collect();
        for violation in rules {
            writeln!(text, "{violation:?}: {}", self.count(violation)).unwrap();
            let seeds = self.failures.iter().filter_map(|(seed, violations)| Some((seed, violations.get(&violation)?)));
            for (seed, what) in seeds.take(5) {
                writeln!(text, "    SEED={seed}: {what}").unwrap();
            }
        }
        text
    }

    fn add(&mut self, seed: u64, outcome: Outcome) {
        self.seeds += 1;
        self.events += outcome.events;
        self.acquisitions += outcome.acquisitions;
        self.contended += outcome.contended;
        self.tokens += outcome.tokens;
        self.first_proposal_tokens += outcome.first_proposal_tokens;
        self.extensions += outcome.extensions;
        self.losses += outcome.losses;
        self.commands += outcome.commands;
        self.waited += outcome.waited;
        if !outcome.violations.is_empty() {
            self.failures.insert(seed, outcome.violations);
        }
    }

    pub fn merge(mut self, other: Self) -> Self {
        self.seeds += other.seeds;
        self.events += other.events;
        self.acquisitions += other.acquisitions;
        self.contended += other.contended;
        self.tokens += other.tokens;
        self.first_proposal_tokens += other.first_proposal_tokens;
        self.extensions += other.extensions;
        self.losses += other.losses;
        self.commands += other.commands;
        self.waited += other.waited;
        self.failures.extend(other.failures);
        self
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            seeds,
            events,
            acquisitions,
            contended,
            tokens,
            first_proposal_tokens,
            extensions,
            losses,
            commands,
            took,
            ..
        } = self;
        let rate = *seeds as f64 / took.as_secs_f64();
        write!(f, "{seeds} seeds in {:.1} s ({rate:.0} seeds/s): ", took.as_secs_f64())?;
        write!(
            f,
            "{acquisitions} acquisitions, {contended} of them contended, {tokens} with a token, {first_proposal_tokens} of those in \
             one round, {extensions} extensions, {losses} losses, {commands} commands, {} ms of waiting, \
             {events} events, {} seeds failed",
            self.waited / MS,
            self.failures.len()
        )
    }
}

/// Runs one seed.
pub fn one(
    seed: u64,
    mutant: Option<Mutant>,
    violated_assumption: Option<ViolatedAssumption>,
    traced: bool,
) -> Outcome {
    #[cfg(feature = "mutants")]
    redlock::mutants::activate(mutant);
    let world = || World::new(Plan::new(seed, violated_assumption), mutant, traced).run();
    let outcome = catch_unwind(AssertUnwindSafe(world));
    #[cfg(feature = "mutants")]
    redlock::mutants::activate(None);
    outcome.unwrap_or_else(|panic| {
        println!("SEED={seed} panicked");
        std::panic::resume_unwind(panic)
    })
}

/// Runs many seeds on all CPUs.
pub fn run(seeds: Seeds, mutant: Option<Mutant>, violated_assumption: Option<ViolatedAssumption>) -> Run {
    let next = AtomicU64::new(seeds.first);
    let failures = AtomicUsize::new(0);
    let began = BootClock.now();
    let is_over = || seeds.duration.is_some_and(|duration| BootClock.now().since(began) >= duration);
    let work = || {
        let mut run = Run::default();
        loop {
            let seed = next.fetch_add(seeds.step, Ordering::Relaxed);
            let has_enough = failures.load(Ordering::Relaxed) >= seeds.enough;
            if (seed - seeds.first) / seeds.step >= seeds.count || is_over() || has_enough {
                return run;
            }
            let outcome = one(seed, mutant, violated_assumption, false);
            failures.fetch_add(usize::from(!outcome.violations.is_empty()), Ordering::Relaxed);
            run.add(seed, outcome);
        }
    };
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let mut run = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..processors).map(|_| scope.spawn(work)).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).fold(Run::default(), Run::merge)
    });
    run.took = BootClock.now().since(began);
    run
}
