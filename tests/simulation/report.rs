//! Human-readable reports of simulation runs.

use std::fmt::{Debug, Write};

use crate::simulation::Mutant;
use crate::simulation::checks::Violation;
use crate::simulation::faults::ViolatedAssumption;
use crate::simulation::plan::Plan;
use crate::simulation::runner::{self, Run, Seeds};

/// Shows one seed, event by event.
///
/// # Panics
///
/// If the seed fails.
pub fn replay(seed: u64) {
    let mutant = mutant_from_environment();
    let violated_assumption = assumption_from_environment();
    println!("{:#?}", Plan::new(seed, violated_assumption));
    let outcome = runner::one(seed, mutant, violated_assumption, true);
    outcome.trace.iter().for_each(|line| println!("{line}"));
    println!("hash {:016x}, {}", outcome.hash, outcome.stats);
    outcome.violations.iter().for_each(|(violation, what)| println!("{violation:?} {what}"));
    assert!(outcome.violations.is_empty(), "SEED={seed} failed");
}

/// Every assumption that can be violated, with its label in the table.
const ASSUMPTIONS: [(Option<ViolatedAssumption>, &str); 8] = [
    (None, "None: crashed masters keep their data, and clock drift is under 1%"),
    (Some(ViolatedAssumption::DataLoss), "A crashed master restarts immediately without its data"),
    (
        Some(ViolatedAssumption::DataLossWithDelayedRestart),
        "The same, but the restart is delayed by the longest TTL (mitigation)",
    ),
    (
        Some(ViolatedAssumption::DataLossWithRestartGuard),
        "An immediate restart, but clients use `restart_guard` (mitigation)",
    ),
    (
        Some(ViolatedAssumption::DataLossWithLearningGuard),
        "The same with `restart_guard=True` in one process that extends its locks (mitigation)",
    ),
    (Some(ViolatedAssumption::ClockJumps), "A master's clock jumps forward by an hour"),
    (Some(ViolatedAssumption::SlowClock), "A client's clock runs 5% slow"),
    (Some(ViolatedAssumption::PauseAfterCheck), "A holder is paused between checking its validity and acting"),
];

pub fn assumption_from_environment() -> Option<ViolatedAssumption> {
    let assumptions: Vec<_> = ASSUMPTIONS.iter().filter_map(|(violated_assumption, _)| *violated_assumption).collect();
    choice_from_environment("BROKEN", &assumptions)
}

/// Returns the choice that an environment variable names, or `None` if it is unset. Panics on any other name.
fn choice_from_environment<T: Copy + Debug>(variable: &str, choices: &[T]) -> Option<T> {
    let name = std::env::var(variable).ok().filter(|name| !name.is_empty())?;
    let choice = choices.iter().find(|choice| format!("{choice:?}") == name);
    Some(*choice.unwrap_or_else(|| panic!("{variable}={name}: expected one of {choices:?}")))
}

#[cfg(not(feature = "mutants"))]
pub fn mutant_from_environment() -> Option<Mutant> {
    choice_from_environment("BUG", &[])
}

/// How often two clients held the same lock, for each broken assumption.
pub fn violated_assumptions(seeds: Seeds) -> Vec<(Option<ViolatedAssumption>, Run)> {
    ASSUMPTIONS
        .iter()
        .map(|&(violated_assumption, _)| (violated_assumption, runner::run(seeds, None, violated_assumption)))
        .collect()
}

pub fn assumption_table(rows: &[(Option<ViolatedAssumption>, Run)]) -> String {
    let mut table =
        "| Violation | Seeds | With two holders | With tokens out of order |\n|---|---|---|---|\n".to_owned();
    for ((_, name), (_, run)) in ASSUMPTIONS.iter().zip(rows) {
        let two = run.two_holders();
        let tokens = run.count(Violation::TokenOrder);
        writeln!(table, "| {name} | {} | {two} | {tokens} |", run.seeds).unwrap();
    }
    write_to_docs("broken", &table);
    table
}

#[cfg(feature = "mutants")]
mod mutants {
    use super::{Mutant, Run, Seeds, ViolatedAssumption, Write, runner, write_to_docs};
    use crate::simulation::scenarios::ROLLING_FAULTS;

    pub fn mutant_from_environment() -> Option<Mutant> {
        super::choice_from_environment("BUG", Mutant::ALL)
    }

    /// Returns the assumption that must be violated for `mutant` to matter, if any.
    pub fn assumption_for(mutant: Mutant) -> Option<ViolatedAssumption> {
        (mutant == Mutant::GuardMissesExtension).then_some(ViolatedAssumption::DataLossWithLearningGuard)
    }

    /// The results of the seeds with a mutant.
    pub struct Row {
        pub mutant: Mutant,
        pub run: Run,
    }

    impl Row {
        pub fn found(&self) -> usize {
            self.run.failures.len()
        }
    }

    /// Runs each mutant with its seeds. One is too rare outside its own scenario, and gets only the seeds of that.
    pub fn mutants(seeds_for: impl Fn(Mutant) -> Seeds) -> Vec<Row> {
        let run_mutant = |&mutant: &Mutant| {
            let seeds = seeds_for(mutant);
            let seeds = if mutant == Mutant::BareQuorumStays { seeds.at_position(ROLLING_FAULTS) } else { seeds };
            let run = runner::run(seeds, Some(mutant), assumption_for(mutant));
            println!("{mutant:?}: {}", run.explain());
            Row { mutant, run }
        };
        let only = mutant_from_environment();
        Mutant::ALL.iter().filter(|mutant| only.is_none_or(|only| only == **mutant)).map(run_mutant).collect()
    }

    pub fn mutant_table(rows: &[Row]) -> String {
        let mut table = "| Mutant | Seeds | Found in | Two holders | Found by |\n|---|---|---|---|---|\n".to_owned();
        for row in rows {
            let seeds = row.run.seeds;
            let two = row.run.two_holders();
            writeln!(table, "| {:?} | {seeds} | {} | {two} | {} |", row.mutant, row.found(), list_violations(&row.run))
                .unwrap();
        }
        write_to_docs("mutants", &table);
        table
    }

    fn list_violations(run: &Run) -> String {
        let counts = run.violations().into_iter().map(|violation| format!("{violation:?} {}", run.count(violation)));
        counts.collect::<Vec<_>>().join(", ")
    }
}

#[cfg(feature = "mutants")]
pub use mutants::{assumption_for, mutant_from_environment, mutant_table, mutants};

/// Writes `table` into the documentation, between its markers, if `WRITE_DOCS` is set.
fn write_to_docs(name: &str, table: &str) {
    if std::env::var_os("WRITE_DOCS").is_none() {
        return;
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/internals/simulation.md");
    let text = std::fs::read_to_string(path).unwrap();
    let begin = format!("<!-- {name}: begin -->\n");
    let end = format!("<!-- {name}: end -->");
    let (before, rest) = text.split_once(&begin).unwrap();
    let (_, after) = rest.split_once(&end).unwrap();
    std::fs::write(path, format!("{before}{begin}\n{table}\n{end}{after}")).unwrap();
}
