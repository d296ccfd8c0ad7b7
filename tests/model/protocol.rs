//! A model of the fencing protocol, with three masters and a few clients.
//!
//! Any request or reply may be delayed, reordered, duplicated or lost. These faults also cover a crashed client, which
//! takes no more steps, and a master that crashes but keeps its data, which receives nothing for a while. Only data
//! loss on a master needs a separate action.

use std::ops::RangeInclusive;

use stateright::{Model, Property};

/// With three masters, any two majorities share one, and one master may be down.
const MASTERS: usize = 3;

/// The maximum number of attempts.
const MAX_ATTEMPTS: usize = 3;

/// The bounds, assumptions and token rule of one model.
#[derive(Debug, Clone)]
pub struct Protocol {
    /// The number of acquisition attempts. Each counts as a separate client, because a client's state only affects its
    /// proposals, and any token may be proposed.
    pub attempts: u8,
    /// How many masters must agree.
    pub quorum: usize,
    /// The tokens that may be proposed. The range covers all effects of wrong clocks and stale data.
    pub hints: RangeInclusive<u8>,
    /// How tokens are generated.
    pub rule: Rule,
    /// Whether a master keeps a lock for as long as its holder relies on it. Redlock assumes this of the clocks. If
    /// not, a lock may disappear at any time.
    pub timely: bool,
    /// How many times a master may lose all its data.
    pub forgets: u8,
}

/// How tokens are generated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// As implemented: a master accepts a proposal that is greater than its fence. If a quorum does not, the client
    /// proposes more than it has seen, to the masters on which it still holds the lock.
    Propose,
    /// Wrong: a master also accepts an equal token.
    AcceptEqual,
    /// Wrong: the second round exceeds the fences of all masters, and does not check that the client holds the lock
    /// there.
    Unguarded,
    /// Wrong: each master increments its own counter, or uses the proposal if that is greater. The token is the maximum
    /// over a quorum.
    MaximumOfCounters,
}

/// The reply that an attempt received from one master in the current round.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Heard {
    /// No reply, or another client holds the lock.
    #[default]
    Nothing,
    /// Another client holds the lock, and this is the fence. Only `Unguarded` uses this.
    Refused(u8),
    /// The attempt holds the lock, but its proposal is not greater than this fence.
    Beaten(u8),
    /// The attempt holds the lock, and its proposal is the fence.
    Accepted,
}

/// One master: its lock key, its fence, and its replies to the current attempts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Master {
    lock: Option<u8>,
    fence: u8,
    heard: [Heard; MAX_ATTEMPTS],
}

/// The phase of an attempt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Unborn,
    Acquiring,
    Bumping,
    Holding,
    Over,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Attempt {
    phase: Phase,
    proposal: u8,
    /// What the second round proposes, if there was one.
    bump: u8,
    /// The greatest token that was granted before this attempt began.
    floor: u8,
}

/// The complete state. The masters are sorted for symmetry reduction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct State {
    masters: [Master; MASTERS],
    attempts: [Attempt; MAX_ATTEMPTS],
    forgotten: u8,
    /// The tokens granted so far. Bit n stands for token n.
    tokens: u16,
    wrong: Wrong,
}

/// The safety properties that have been violated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
#[expect(clippy::struct_excessive_bools, reason = "one flag per property")]
struct Wrong {
    repeated: bool,
    overtaken: bool,
    out_of_order: bool,
    shared: bool,
}

/// A state transition. `heard` is true if the reply arrives before the client decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// A client starts an attempt on all masters.
    Begin { proposal: u8 },
    /// A call of `acquire.lua` arrives.
    Acquire { attempt: u8, master: usize, heard: bool },
    /// A call of `bump.lua` arrives.
    Bump { attempt: u8, master: usize, heard: bool },
    /// The client decides based on the replies so far.
    Decide { attempt: u8 },
    /// The client stops relying on the lock: it gives up, releases the lock, or the lock expires.
    End { attempt: u8 },
    /// A release arrives, or the key expires.
    Free { master: usize },
    /// A master crashes and loses its data.
    Forget { master: usize },
}

impl State {
    fn granted(&self) -> u8 {
        u8::try_from(self.tokens.checked_ilog2().unwrap_or(0)).unwrap_or(u8::MAX)
    }

    fn heard(&self, attempt: u8) -> impl Iterator<Item = Heard> {
        self.masters.iter().map(move |master| master.heard[usize::from(attempt)])
    }

    fn phase(&self, attempt: u8) -> Phase {
        self.attempts[usize::from(attempt)].phase
    }

    fn attempt(&mut self, attempt: u8) -> &mut Attempt {
        &mut self.attempts[usize::from(attempt)]
    }

    fn holders(&self) -> usize {
        self.attempts.iter().filter(|attempt| attempt.phase == Phase::Holding).count()
    }

    /// Enters a phase, discarding the replies of the previous one.
    fn enter(&mut self, attempt: u8, phase: Phase) {
        self.attempt(attempt).phase = phase;
        self.masters.iter_mut().for_each(|master| master.heard[usize::from(attempt)] = Heard::Nothing);
    }

    /// Records a reply. Duplicates are ignored.
    fn hear(&mut self, attempt: u8, master: usize, during: Phase, answer: Heard) {
        let heard = &mut self.masters[master].heard[usize::from(attempt)];
        if *heard == Heard::Nothing && self.attempts[usize::from(attempt)].phase == during {
            *heard = answer;
        }
    }

    /// Grants the lock and `token` to `attempt`, and records any violated property.
    fn grant(&mut self, attempt: u8, token: u8) {
        self.wrong.repeated |= self.tokens & 1 << token != 0;
        self.wrong.overtaken |= token <= self.attempt(attempt).floor;
        self.wrong.out_of_order |= token <= self.granted();
        self.wrong.shared |= self.holders() > 0;
        self.tokens |= 1 << token;
        self.attempt(attempt).floor = 0;
        self.enter(attempt, Phase::Holding);
    }
}

impl Protocol {
    /// Models `acquire.lua`.
    fn acquire(&self, state: &mut State, attempt: u8, master: usize) -> Heard {
        let proposal = state.attempt(attempt).proposal;
        let Master { lock, fence, .. } = &mut state.masters[master];
        if lock.is_some_and(|owner| owner != attempt) {
            return if self.rule == Rule::Unguarded { Heard::Refused(*fence) } else { Heard::Nothing };
        }
        let first = lock.replace(attempt).is_none();
        if self.rule == Rule::MaximumOfCounters {
            *fence = if first { proposal.max(*fence + 1) } else { *fence };
            return Heard::Beaten(*fence);
        }
        self.propose(proposal, fence)
    }

    /// Models `bump.lua`.
    fn bump(&self, state: &mut State, attempt: u8, master: usize) -> Heard {
        let bump = state.attempt(attempt).bump;
        let Master { lock, fence, .. } = &mut state.masters[master];
        let ours = *lock == Some(attempt) || self.rule == Rule::Unguarded;
        if ours { self.propose(bump, fence) } else { Heard::Nothing }
    }

    fn propose(&self, token: u8, fence: &mut u8) -> Heard {
        let accepted = token > *fence || self.rule == Rule::AcceptEqual && token == *fence;
        if !accepted {
            return Heard::Beaten(*fence);
        }
        *fence = token;
        Heard::Accepted
    }

    /// Decides based on the replies so far.
    fn decide(&self, state: &mut State, attempt: u8) {
        let is_granted = |heard: &Heard| matches!(heard, Heard::Beaten(_) | Heard::Accepted);
        let granted = state.heard(attempt).filter(is_granted).count() >= self.quorum;
        let accepted = state.heard(attempt).filter(|&heard| heard == Heard::Accepted).count() >= self.quorum;
        let Attempt { phase, proposal, bump, .. } = *state.attempt(attempt);
        let fences = state.heard(attempt).map(|heard| match heard {
            Heard::Nothing => 0,
            Heard::Refused(fence) | Heard::Beaten(fence) => fence,
            Heard::Accepted => proposal,
        });
        let greatest = fences.max().unwrap_or(0);
        match phase {
            Phase::Acquiring if granted && self.rule == Rule::MaximumOfCounters => state.grant(attempt, greatest),
            Phase::Acquiring if accepted => state.grant(attempt, proposal),
            Phase::Acquiring if granted => {
                state.attempt(attempt).bump = greatest + 1;
                state.enter(attempt, Phase::Bumping);
            }
            Phase::Bumping if accepted => state.grant(attempt, bump),
            _ => {}
        }
    }
}

impl Model for Protocol {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let born = (0..self.attempts).take_while(|&attempt| state.phase(attempt) != Phase::Unborn).count();
        if born < self.attempts.into() {
            actions.extend(self.hints.clone().map(|proposal| Action::Begin { proposal }));
        }
        for attempt in (0..self.attempts).take(born) {
            actions.extend([Action::Decide { attempt }, Action::End { attempt }]);
            for (master, heard) in (0..MASTERS).flat_map(|master| [(master, false), (master, true)]) {
                actions.push(Action::Acquire { attempt, master, heard });
                actions.push(Action::Bump { attempt, master, heard });
            }
        }
        for master in 0..MASTERS {
            actions.extend([Action::Free { master }, Action::Forget { master }]);
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Begin { proposal } => {
                let born = state.attempts.iter_mut().find(|attempt| attempt.phase == Phase::Unborn)?;
                *born = Attempt { phase: Phase::Acquiring, proposal, bump: 0, floor: last.granted() };
            }
            Action::Acquire { attempt, master, heard } => {
                let answer = self.acquire(&mut state, attempt, master);
                heard.then(|| state.hear(attempt, master, Phase::Acquiring, answer));
            }
            Action::Bump { attempt, .. } if state.attempt(attempt).bump == 0 => return None,
            Action::Bump { attempt, master, heard } => {
                let answer = self.bump(&mut state, attempt, master);
                heard.then(|| state.hear(attempt, master, Phase::Bumping, answer));
            }
            Action::Decide { attempt } => self.decide(&mut state, attempt),
            // If locks can disappear at any time, no attempt has to end first.
            Action::End { .. } if !self.timely => return None,
            Action::End { attempt } => {
                state.attempt(attempt).floor = 0;
                state.enter(attempt, Phase::Over);
            }
            Action::Free { master } => {
                let owner = state.masters[master].lock?;
                let free = !self.timely || state.phase(owner) == Phase::Over;
                free.then(|| state.masters[master].lock = None)?;
            }
            Action::Forget { .. } if state.forgotten == self.forgets => return None,
            Action::Forget { master } => {
                state.forgotten += 1;
                (state.masters[master].lock, state.masters[master].fence) = (None, 0);
            }
        }
        state.masters.sort_unstable();
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(UNIQUE, |_, state: &State| !state.wrong.repeated),
            Property::always(REAL_TIME, |_, state: &State| !state.wrong.overtaken),
            Property::sometimes("a token in one round", |_, state: &State| state.holds(|attempt| attempt.bump == 0)),
            Property::sometimes("a token in two rounds", |_, state: &State| state.holds(|attempt| attempt.bump > 0)),
            Property::sometimes("a token for every attempt", |protocol: &Self, state: &State| {
                state.tokens.count_ones() == u32::from(protocol.attempts)
            }),
        ];
        if self.timely {
            properties.push(Property::always(GRANT_ORDER, |_, state: &State| !state.wrong.out_of_order));
            properties.push(Property::always(ONE_HOLDER, |_, state: &State| !state.wrong.shared));
        }
        properties
    }
}

impl State {
    fn holds(&self, which: impl Fn(&Attempt) -> bool) -> bool {
        self.attempts.iter().any(|attempt| attempt.phase == Phase::Holding && which(attempt))
    }
}

/// No two acquisitions have the same token.
pub const UNIQUE: &str = "T1: tokens are unique";
/// A token is greater than all tokens that were granted before its attempt began.
pub const REAL_TIME: &str = "T2: tokens increase in real time";
/// Tokens are strictly increasing in acquisition order, even if attempts overlap.
pub const GRANT_ORDER: &str = "T3: tokens increase in acquisition order";
/// Redlock's mutual exclusion guarantee. Without it, acquisition order is undefined.
pub const ONE_HOLDER: &str = "one holder at a time";
