//! A model of the queue of waiting clients, on the one master that keeps it.
//!
//! The lock itself is not part of the model. It may become free at any moment, so there must always be a waiter that
//! will ask for it. A waiter's commands arrive one by one, and anything may happen in between.

use stateright::{Model, Property};

/// In each round, every waiter does all that it can. After this many rounds, the queue is in order or never will be.
const ROUNDS: usize = 10;

/// The conditions, and the rules of the queue.
#[derive(Debug, Clone)]
pub struct Queue {
    /// The maximum number of clients that wait at the same time.
    pub waiters: usize,
    /// How often something goes wrong: a notification is lost, or a waiter crashes, is stopped, or no longer reaches a
    /// quorum.
    pub mishaps: u8,
    /// How waiters use the queue.
    pub rule: Rule,
}

/// How waiters use the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// As it is implemented.
    Decided,
    /// Equally good: a waiter that leaves deletes its ticket first, and then its place.
    TicketFirst,
    /// Wrong: a waiter uses the same ticket each time.
    SameTicket,
    /// Wrong: a waiter that is woken refreshes its own ticket.
    RefreshesWhenWoken,
    /// Wrong: a waiter that gets the lock does not leave the queue.
    NeverLeaves,
    /// Wrong: the second waiter does not check whether the first is alive.
    TrustsFirst,
    /// Wrong: the queue gets its TTL by a separate command, which may not arrive.
    TtlApart,
    /// Wrong: a waiter that asks for the lock and finds no quorum stays in the queue.
    StaysCutOff,
}

/// The state of a waiter's process and network.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Health {
    #[default]
    Well,
    /// It reaches the master of the queue, but no quorum.
    CutOff,
    Stopped,
}

/// What a waiter does next, or what it waits for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Phase {
    #[default]
    Away,
    /// `SET` of its ticket, `RPUSH`, `PEXPIRE` of the queue, `LRANGE -2 -1`.
    Join,
    Push,
    Expire,
    Look,
    /// `LPOS`, and `LRANGE` of that place and the one before.
    Find,
    Place(usize),
    /// `PTTL` of the ticket ahead of its own, and `LRANGE 0 1`. The flag is true if that ticket was there.
    Read,
    Top(bool),
    /// `LREM` of the ticket ahead of its own.
    Remove,
    /// `PEXPIRE` of its own ticket, once it is first. It watches the lock meanwhile.
    Announce,
    /// It watches the lock.
    First,
    /// It watches the lock and the ticket ahead of its own.
    Second,
    /// It watches only that ticket.
    Waiting,
    /// `LREM` and `DEL` of its own ticket.
    Leave,
    Delete,
}

/// A client that waits, or may begin to wait.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Waiter {
    health: Health,
    phase: Phase,
    ticket: u8,
    /// The ticket that it watches.
    before: u8,
    /// Whether it will be told of the next change of that ticket, and whether it was told.
    is_watching: bool,
    is_told: bool,
    /// Whether that ticket was there. Its TTL is then used as a timer.
    has_timer: bool,
}

impl Waiter {
    fn runs(&self) -> bool {
        self.health != Health::Stopped
    }

    fn is_queued(&self) -> bool {
        !matches!(self.phase, Phase::Away | Phase::Leave | Phase::Delete)
    }

    fn rests(&self) -> bool {
        self.runs() && matches!(self.phase, Phase::First | Phase::Second | Phase::Waiting)
    }

    fn asks(&self) -> bool {
        self.runs() && matches!(self.phase, Phase::Announce | Phase::First | Phase::Second)
    }

    fn hears(&self, wake_reason: WakeReason) -> bool {
        let is_news = if wake_reason == WakeReason::Pushes { self.is_told } else { self.has_timer };
        is_news && self.runs() && matches!(self.phase, Phase::Second | Phase::Waiting)
    }
}

/// The complete state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// The tickets in the queue, and whether the queue has no TTL.
    list: Vec<u8>,
    is_kept: bool,
    /// The tickets that exist. Bit n stands for ticket n.
    alive: u64,
    waiters: Vec<Waiter>,
    mishaps: u8,
}

/// What may happen next, and to which waiter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// It begins to wait.
    Come(usize),
    /// Its next command is carried out.
    Command(usize),
    /// It hears of a change, or never will.
    Hear(usize),
    Miss(usize),
    /// The TTL that it has read ends.
    Timer(usize),
    /// It refreshes its ticket.
    Refresh(usize),
    /// The lock is free. The waiter takes it, or finds no quorum.
    Ask(usize),
    /// Its timeout ends.
    GiveUp(usize),
    Crash(usize),
    Stop(usize),
    GoOn(usize),
    CutOff(usize),
    /// A ticket expires because no waiter refreshes it.
    Expire(u8),
    /// The queue expires.
    ExpireLine,
}

/// How a waiter learns that it must look again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WakeReason {
    /// All notifications arrive, and no timer is needed.
    Pushes,
    /// No notification arrives.
    Timers,
}

impl State {
    fn is_alive(&self, ticket: u8) -> bool {
        self.alive & 1 << ticket != 0
    }

    fn place(&self, ticket: u8) -> Option<usize> {
        self.list.iter().position(|&other| other == ticket)
    }

    /// Returns a ticket that is stored nowhere and that no waiter remembers. It is as good as a new one.
    fn fresh_ticket(&self) -> u8 {
        let is_known = |ticket: u8| {
            let remembers = |waiter: &Waiter| waiter.ticket == ticket || waiter.before == ticket;
            self.is_alive(ticket) || self.list.contains(&ticket) || self.waiters.iter().any(remembers)
        };
        (1..64).find(|&ticket| !is_known(ticket)).unwrap_or_default()
    }

    /// Tells the waiters that watch a ticket of its change, once.
    fn change(&mut self, ticket: u8) {
        for waiter in self.waiters.iter_mut().filter(|waiter| waiter.is_watching && waiter.before == ticket) {
            (waiter.is_watching, waiter.is_told) = (false, true);
        }
    }

    fn delete(&mut self, ticket: u8) {
        if self.is_alive(ticket) {
            self.alive &= !(1 << ticket);
            self.change(ticket);
        }
    }

    fn remove(&mut self, ticket: u8) {
        if let Some(place) = self.place(ticket) {
            self.list.remove(place);
        }
        self.is_kept &= !self.list.is_empty();
    }

    /// Makes a waiter watch the ticket `before`.
    fn watch(&mut self, index: usize, before: u8) -> Phase {
        self.waiters[index].before = before;
        Phase::Read
    }

    /// Renames waiters and tickets, so that states are equal if only these names differ.
    fn rename(&mut self) {
        let place = |ticket: u8| self.list.iter().position(|&other| other == ticket);
        self.waiters.sort_unstable_by_key(|waiter| (place(waiter.ticket), waiter.health, waiter.phase));
        let of_waiters = self.waiters.iter().flat_map(|waiter| [waiter.ticket, waiter.before]);
        let others = (1..64).filter(|&ticket| self.is_alive(ticket));
        let mut names = vec![0];
        for ticket in self.list.iter().copied().chain(of_waiters).chain(others) {
            if !names.contains(&ticket) {
                names.push(ticket);
            }
        }
        let name = |ticket: u8| names.iter().zip(0..).find(|(old, _)| **old == ticket).map_or(0, |(_, new)| new);
        self.list.iter_mut().for_each(|ticket| *ticket = name(*ticket));
        for waiter in &mut self.waiters {
            (waiter.ticket, waiter.before) = (name(waiter.ticket), name(waiter.before));
        }
        self.alive = (1..64).filter(|&old| self.is_alive(old)).fold(0, |alive, old| alive | 1 << name(old));
    }

    /// Whether a ticket may expire because no waiter refreshes it in time.
    fn may_expire(&self, ticket: u8) -> bool {
        let refreshes = |waiter: &Waiter| waiter.runs() && waiter.phase != Phase::Away && waiter.ticket == ticket;
        self.is_alive(ticket) && !self.waiters.iter().any(refreshes)
    }

    /// Whether the queue may expire. It is refreshed together with each ticket, and has twice its TTL.
    fn may_expire_line(&self) -> bool {
        self.alive == 0 && !self.list.is_empty() && !self.is_kept
    }

    fn expire_all(&mut self) {
        for ticket in 1..64 {
            if self.may_expire(ticket) {
                self.delete(ticket);
            }
        }
        if self.may_expire_line() {
            self.list.clear();
        }
    }

    /// Whether the ticket that a waiter watches is ahead of its own, if both are in the queue.
    fn looks_ahead(&self, waiter: &Waiter) -> bool {
        let watches = matches!(waiter.phase, Phase::Top(_) | Phase::Second | Phase::Waiting);
        let places = (self.place(waiter.before), self.place(waiter.ticket));
        !watches || !matches!(places, (Some(before), Some(own)) if before > own)
    }

    /// Whether all running waiters are in the queue, and each knows its place. The tickets of other clients are gone,
    /// or they are at the end, where the next waiter finds them.
    fn is_in_order(&self) -> bool {
        let waiting = || self.waiters.iter().filter(|waiter| waiter.runs() && waiter.is_queued());
        let knows_place = |waiter: &Waiter| match self.place(waiter.ticket) {
            Some(0) => waiter.phase == Phase::First,
            Some(1) => waiter.phase == Phase::Second && waiter.before == self.list[0],
            Some(place) => waiter.phase == Phase::Waiting && waiter.before == self.list[place - 1],
            None => false,
        };
        let tickets = waiting().fold(0, |tickets, waiter| tickets | 1 << waiter.ticket);
        let first = &self.list[..self.list.len().min(waiting().count())];
        let is_closed = first.iter().all(|ticket| tickets & 1 << ticket != 0) && (tickets > 0 || self.list.is_empty());
        is_closed && self.alive == tickets && waiting().all(knows_place)
    }
}

impl Queue {
    /// Begins to wait, with a new ticket.
    fn join(&self, state: &mut State, index: usize) {
        let (Waiter { health, ticket, .. }, fresh) = (state.waiters[index], state.fresh_ticket());
        let ticket = if self.rule == Rule::SameTicket && ticket > 0 { ticket } else { fresh };
        state.waiters[index] = Waiter { health, phase: Phase::Join, ticket, ..Waiter::default() };
    }

    /// `PEXPIRE` of its own ticket and of the queue. A waiter joins again if its ticket is gone.
    fn refresh(&self, state: &mut State, index: usize) {
        let ticket = state.waiters[index].ticket;
        state.is_kept = false;
        if state.is_alive(ticket) {
            state.change(ticket);
        } else {
            self.join(state, index);
        }
    }

    fn park(&self, state: &mut State, index: usize) {
        let phase = match self.rule {
            Rule::NeverLeaves => Phase::Away,
            Rule::TicketFirst => Phase::Delete,
            _ => Phase::Leave,
        };
        self.enter(state, index, phase);
    }

    fn enter(&self, state: &mut State, index: usize, phase: Phase) {
        let waiter = &mut state.waiters[index];
        let Waiter { health, ticket, .. } = *waiter;
        match phase {
            Phase::Away if self.rule != Rule::SameTicket => *waiter = Waiter { health, ..Waiter::default() },
            Phase::Top(_) | Phase::Remove | Phase::Second | Phase::Waiting => waiter.phase = phase,
            Phase::Read => *waiter = Waiter { health, phase, ticket, before: waiter.before, ..Waiter::default() },
            _ => *waiter = Waiter { health, phase, ticket, ..Waiter::default() },
        }
    }

    /// Runs the next command of a waiter. Returns `false` if it has none to send.
    fn command(&self, state: &mut State, index: usize) -> bool {
        let Waiter { phase, ticket, before, .. } = state.waiters[index];
        let next = match phase {
            Phase::Join => {
                state.alive |= 1 << ticket;
                state.change(ticket);
                Phase::Push
            }
            Phase::Push => {
                state.is_kept |= self.rule == Rule::TtlApart && state.list.is_empty();
                state.list.push(ticket);
                if state.is_kept { Phase::Expire } else { Phase::Look }
            }
            Phase::Expire => {
                state.is_kept = false;
                Phase::Look
            }
            Phase::Look => match state.list[..] {
                [only] if only == ticket => Phase::Announce,
                [.., before, last] if last == ticket => state.watch(index, before),
                _ => Phase::Find,
            },
            Phase::Find => match state.place(ticket) {
                Some(0) => Phase::Announce,
                Some(place) => Phase::Place(place),
                None => {
                    self.join(state, index);
                    Phase::Join
                }
            },
            Phase::Place(place) => match state.list.get(place - 1..=place) {
                Some(&[before, found]) if found == ticket => state.watch(index, before),
                _ => Phase::Find,
            },
            Phase::Read => {
                let has_timer = state.is_alive(before);
                let waiter = &mut state.waiters[index];
                (waiter.is_watching, waiter.is_told, waiter.has_timer) = (true, false, has_timer);
                Phase::Top(has_timer)
            }
            Phase::Top(is_alive) => match state.list.iter().take(2).position(|&other| other == ticket) {
                Some(0) => Phase::Announce,
                Some(_) if is_alive || self.rule == Rule::TrustsFirst => Phase::Second,
                _ if !is_alive => Phase::Remove,
                _ => Phase::Waiting,
            },
            Phase::Remove => {
                state.remove(before);
                Phase::Find
            }
            Phase::Announce => {
                self.refresh(state, index);
                if state.is_alive(ticket) { Phase::First } else { Phase::Join }
            }
            Phase::Leave => {
                state.remove(ticket);
                if self.rule == Rule::TicketFirst { Phase::Away } else { Phase::Delete }
            }
            Phase::Delete => {
                state.delete(ticket);
                if self.rule == Rule::TicketFirst { Phase::Leave } else { Phase::Away }
            }
            Phase::Away | Phase::First | Phase::Second | Phase::Waiting => return false,
        };
        self.enter(state, index, next);
        true
    }

    /// Makes a waiter look again.
    fn wake(&self, state: &mut State, index: usize) {
        if self.rule == Rule::RefreshesWhenWoken {
            state.change(state.waiters[index].ticket);
        }
        self.enter(state, index, Phase::Read);
    }

    /// Lets a waiter ask for a free lock. Returns whether it takes the lock.
    fn ask(&self, state: &mut State, index: usize) -> bool {
        let takes = state.waiters[index].health == Health::Well;
        if takes || self.rule != Rule::StaysCutOff {
            self.park(state, index);
        }
        takes
    }

    /// Lets all waiters do all that they can, while nothing more goes wrong. Returns whether one takes the lock.
    fn go_on(&self, state: &mut State, wake_reason: WakeReason, is_free: bool) -> bool {
        for _ in 0..ROUNDS {
            for index in 0..self.waiters {
                if !state.waiters[index].runs() {
                    continue;
                }
                if wake_reason == WakeReason::Timers && state.waiters[index].rests() {
                    self.refresh(state, index);
                }
                if state.waiters[index].hears(wake_reason) {
                    self.wake(state, index);
                }
                while self.command(state, index) {}
                if is_free && state.waiters[index].asks() && self.ask(state, index) {
                    return true;
                }
            }
            if wake_reason == WakeReason::Timers {
                state.expire_all();
            }
        }
        false
    }

    /// Whether a waiter that refreshes its ticket makes another one write. If so, they all write, one after another.
    fn sets_off(&self, state: &State, index: usize) -> bool {
        let mut next = state.clone();
        self.refresh(&mut next, index);
        let woken = (0..self.waiters).filter(|&other| next.waiters[other].hears(WakeReason::Pushes));
        for other in woken.collect::<Vec<_>>() {
            self.wake(&mut next, other);
            while self.command(&mut next, other) {}
        }
        next.waiters.iter().any(|waiter| waiter.is_told)
    }
}

impl Model for Queue {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { waiters: vec![Waiter::default(); self.waiters], ..State::default() }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::{
            Ask, Come, Command, Crash, CutOff, Expire, ExpireLine, GiveUp, GoOn, Hear, Miss, Refresh, Stop, Timer,
        };
        let each = [Come, Command, Hear, Miss, Timer, Refresh, Ask, GiveUp, Crash, Stop, GoOn, CutOff];
        actions.extend((0..self.waiters).flat_map(|index| each.map(|action| action(index))));
        actions.extend((1..64).map(Expire));
        actions.push(ExpireLine);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        let is_mishap = matches!(action, Action::Miss(_) | Action::Crash(_) | Action::Stop(_) | Action::CutOff(_));
        state.mishaps += u8::from(is_mishap);
        let waiter = |index: usize| last.waiters[index];
        match action {
            _ if state.mishaps > self.mishaps => return None,
            Action::Come(index) if waiter(index).runs() && waiter(index).phase == Phase::Away => {
                self.join(&mut state, index);
            }
            Action::Command(index) if waiter(index).runs() => self.command(&mut state, index).then_some(())?,
            Action::Hear(index) if waiter(index).hears(WakeReason::Pushes) => self.wake(&mut state, index),
            Action::Miss(index) if waiter(index).is_told => state.waiters[index].is_told = false,
            Action::Timer(index) if waiter(index).hears(WakeReason::Timers) => self.wake(&mut state, index),
            Action::Refresh(index) if waiter(index).rests() => self.refresh(&mut state, index),
            Action::Ask(index) if waiter(index).asks() => _ = self.ask(&mut state, index),
            Action::GiveUp(index) if waiter(index).rests() => self.park(&mut state, index),
            Action::Crash(index) if waiter(index).phase != Phase::Away => state.waiters[index] = Waiter::default(),
            Action::Stop(index) if waiter(index).phase != Phase::Away && waiter(index).runs() => {
                state.waiters[index].health = Health::Stopped;
            }
            Action::GoOn(index) if !waiter(index).runs() => state.waiters[index].health = Health::Well,
            Action::CutOff(index) if waiter(index).health == Health::Well => {
                state.waiters[index].health = Health::CutOff;
            }
            Action::Expire(ticket) if last.may_expire(ticket) => state.delete(ticket),
            Action::ExpireLine if last.may_expire_line() => state.list.clear(),
            _ => return None,
        }
        state.rename();
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(BEFORE, |_, state: &State| state.waiters.iter().all(|waiter| state.looks_ahead(waiter))),
            Property::always(WOKEN, |queue: &Self, state: &State| {
                let can_take = |waiter: &Waiter| waiter.health == Health::Well && waiter.is_queued();
                !state.waiters.iter().any(can_take) || queue.go_on(&mut state.clone(), WakeReason::Timers, true)
            }),
            Property::always(AT_ONCE, |queue: &Self, state: &State| {
                let is_waiting = state.waiters.iter().any(Waiter::is_queued);
                state.mishaps > 0 || !is_waiting || queue.go_on(&mut state.clone(), WakeReason::Pushes, true)
            }),
            Property::always(IN_ORDER, |queue: &Self, state: &State| {
                let mut end = state.clone();
                queue.go_on(&mut end, WakeReason::Timers, false);
                end.is_in_order()
            }),
            Property::always(CALM, |queue: &Self, state: &State| {
                let rests = |waiter: &Waiter| !waiter.is_told && (waiter.rests() || waiter.phase == Phase::Away);
                let is_calm = state.mishaps == 0 && state.waiters.iter().all(rests);
                !is_calm
                    || !(0..queue.waiters).any(|index| state.waiters[index].rests() && queue.sets_off(state, index))
            }),
            Property::sometimes("all wait", |queue: &Self, state: &State| {
                state.waiters.iter().filter(|waiter| waiter.rests()).count() == queue.waiters
            }),
        ]
    }
}

/// No waiter waits for a later one.
pub const BEFORE: &str = "a waiter watches a ticket ahead of its own";
/// This holds whatever went wrong, and even if no more notifications arrive.
pub const WOKEN: &str = "a free lock is taken by a client that waits for it";
/// If nothing goes wrong, no waiter has to wait for a timer.
pub const AT_ONCE: &str = "no timer is needed without faults";
/// In the end, whatever went wrong, the queue contains exactly the clients that wait, and nothing else is left.
pub const IN_ORDER: &str = "the queue contains exactly the clients that wait";
/// A refresh costs one other waiter two reads, and no more.
pub const CALM: &str = "a refresh does not cause another one";
