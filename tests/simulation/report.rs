//! Human-readable reports of simulation runs.

use std::fmt::{Debug, Write};

use super::Bug;
use super::oracle::Rule;
use super::plan::{Broken, Plan};
use super::runner::{self, Run, Seeds};

/// Shows one seed, event by event.
///
/// # Panics
///
/// If the seed fails.
pub fn replay(seed: u64) {
    let (bug, broken) = (bug_from_environment(), broken_from_environment());
    println!("{:#?}", Plan::new(seed, broken));
    let outcome = runner::one(seed, bug, broken, true);
    outcome.trace.iter().for_each(|line| println!("{line}"));
    println!("hash {:016x}, {} events, {} acquisitions", outcome.hash, outcome.events, outcome.grants);
    assert!(outcome.violations.is_empty(), "SEED={seed}: {:#?}", outcome.violations);
}

/// Every assumption that can be violated, with its label in the table.
const BROKEN: [(Option<Broken>, &str); 7] = [
    (None, "None: crashed masters keep their data, and clock drift is under 1%"),
    (Some(Broken::Forgets), "A crashed master restarts immediately without its data"),
    (Some(Broken::ForgetsLong), "The same, but the restart is delayed by the longest TTL (mitigation)"),
    (Some(Broken::ForgetsGuarded), "An immediate restart, but clients use `restart_guard` (mitigation)"),
    (Some(Broken::ClockJumps), "A master's clock jumps forward by an hour"),
    (Some(Broken::ClockCrawls), "A client's clock runs 5% slow"),
    (Some(Broken::ActsBlindly), "A holder is paused between checking its validity and acting"),
];

fn broken_from_environment() -> Option<Broken> {
    let assumptions: Vec<_> = BROKEN.iter().filter_map(|(broken, _)| *broken).collect();
    choice_from_environment("BROKEN", &assumptions)
}

/// Returns the choice that an environment variable names, or `None` if it is unset. Panics on any other name.
fn choice_from_environment<T: Copy + Debug>(variable: &str, choices: &[T]) -> Option<T> {
    let name = std::env::var(variable).ok().filter(|name| !name.is_empty())?;
    let choice = choices.iter().find(|choice| format!("{choice:?}") == name);
    Some(*choice.unwrap_or_else(|| panic!("{variable}={name}: expected one of {choices:?}")))
}

#[cfg(not(feature = "mutants"))]
fn bug_from_environment() -> Option<Bug> {
    choice_from_environment("BUG", &[])
}

/// How often two clients held the same lock, for each broken assumption.
pub fn broken(seeds: Seeds) -> Vec<(Option<Broken>, Run)> {
    BROKEN.iter().map(|&(broken, _)| (broken, runner::run(seeds, None, broken))).collect()
}

pub fn broken_table(rows: &[(Option<Broken>, Run)]) -> String {
    let mut table =
        "| Violation | Seeds | With two holders | With tokens out of order |\n|---|---|---|---|\n".to_owned();
    for ((_, name), (_, run)) in BROKEN.iter().zip(rows) {
        let (two, tokens) = (run.two_holders(), run.count(Rule::TokenOrder));
        writeln!(table, "| {name} | {} | {two} | {tokens} |", run.seeds).unwrap();
    }
    into_docs("broken", &table);
    table
}

#[cfg(feature = "mutants")]
mod mutants {
    use super::{Bug, Rule, Run, Seeds, Write, into_docs, runner};

    pub fn bug_from_environment() -> Option<Bug> {
        super::choice_from_environment("BUG", Bug::ALL)
    }

    /// The results of the seeds with a mutant.
    pub struct Row {
        pub bug: Bug,
        pub with: Run,
    }

    impl Row {
        pub fn found(&self) -> usize {
            self.with.failures.len()
        }
    }

    /// Runs the same seeds with every mutant.
    pub fn mutants(seeds: Seeds) -> Vec<Row> {
        let run_mutant = |&bug: &Bug| {
            let with = runner::run(seeds, Some(bug), None);
            println!("{bug:?}: {with}, first SEED={:?}", with.failures.keys().next());
            Row { bug, with }
        };
        let only = bug_from_environment();
        Bug::ALL.iter().filter(|bug| only.is_none_or(|only| only == **bug)).map(run_mutant).collect()
    }

    pub fn mutant_table(rows: &[Row]) -> String {
        let mut table = "| Mutant | Seeds | Found in | Two holders | Found by |\n|---|---|---|---|---|\n".to_owned();
        for row in rows {
            let (seeds, two) = (row.with.seeds, row.with.two_holders());
            writeln!(table, "| {:?} | {seeds} | {} | {two} | {} |", row.bug, row.found(), rules(&row.with)).unwrap();
        }
        into_docs("mutants", &table);
        table
    }

    fn rules(run: &Run) -> String {
        let counted = Rule::ALL.iter().map(|&rule| (rule, run.count(rule))).filter(|&(_, count)| count > 0);
        counted.map(|(rule, count)| format!("{rule:?} {count}")).collect::<Vec<_>>().join(", ")
    }
}

#[cfg(feature = "mutants")]
pub use mutants::{bug_from_environment, mutant_table, mutants};

/// Writes `table` into the documentation, between its markers, if `WRITE_DOCS` is set.
fn into_docs(name: &str, table: &str) {
    if std::env::var_os("WRITE_DOCS").is_none() {
        return;
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/internals/simulation.md");
    let text = std::fs::read_to_string(path).unwrap();
    let (begin, end) = (format!("<!-- {name}: begin -->\n"), format!("<!-- {name}: end -->"));
    let (before, rest) = text.split_once(&begin).unwrap();
    let (_, after) = rest.split_once(&end).unwrap();
    std::fs::write(path, format!("{before}{begin}\n{table}\n{end}{after}")).unwrap();
}
