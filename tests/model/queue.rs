//! A model of the queue of waiting processes, on the one master that keeps it.
//!
//! The lock itself is not part of the model. It may become free at any moment, so there must always be a waiter that
//! will ask for it. A waiter's commands arrive one by one, and anything may happen in between.
//!
//! A waiter is a process, whose ticket outlives its calls. Two things are left out: a ticket that was found gone is
//! written for a millisecond, and a waiter that does not know its place yet asks after a pause.

use stateright::{Model, Property};

/// In each round, every waiter does all that it can. After this many rounds, the queue is in order or never will be.
const ROUNDS: usize = 10;

/// The names of the tickets. 0 stands for no ticket.
const TICKETS: std::ops::Range<u8> = 1..16;

/// The conditions, and the rules of the queue.
#[derive(Debug, Clone)]
pub struct Queue {
    /// The maximum number of processes that wait at the same time.
    pub waiters: usize,
    /// How often a waiter crashes, is stopped, or no longer reaches a quorum. Any notification may be lost besides.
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
    /// Wrong: a waiter whose turn is over leaves its ticket in the queue.
    NeverLeaves,
    /// Wrong: the second waiter does not check whether the first is alive.
    TrustsFirst,
    /// Wrong: the queue gets its TTL only from a later refresh, which may not arrive.
    TtlApart,
    /// Wrong: a waiter that asks for the lock and finds no quorum stays in the queue.
    StaysCutOff,
    /// Wrong: a waiter watches only the ticket directly ahead of its own.
    WatchesOne,
    /// Wrong: any waiter acts as the first when a ticket ahead changes.
    AnyActsAsFirst,
}

/// The state of a waiter's process and network.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Health {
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
    /// `PSETEX` of its ticket, and `RPUSH` with `PEXPIRE` of the queue.
    Join,
    Push,
    /// `LRANGE 0 -1`, and `LRANGE 0 2`. The first also stands for `LRANGE -3 -1`, which shows the same or is ignored.
    ReadAll,
    ReadFront,
    /// `PTTL` or `LREM` of the ticket ahead with this index.
    Watch(usize),
    Remove(usize),
    /// It waits for a change of a ticket ahead, if there is one.
    Rest,
    /// `LREM` and `DEL` of its own ticket.
    Leave,
    Delete,
}

/// What a waiter knows about a ticket ahead of its own.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Status {
    #[default]
    Unread,
    Gone,
    /// The master will notify of its next change, and its TTL is used as a timer.
    Watched,
    /// The notification is on its way.
    Changed,
}

/// A process that waits, or may begin to wait.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Waiter {
    health: Health,
    phase: Phase,
    ticket: u8,
    /// How many it believes to be ahead, up to 2. With 0 it asks for a free lock at once, and with 1 after a delay.
    rank: Option<usize>,
    /// The two tickets ahead of its own. The nearer one comes first.
    ahead: [(u8, Status); 2],
}

impl Waiter {
    fn runs(&self) -> bool {
        self.health != Health::Stopped
    }

    fn is_queued(&self) -> bool {
        !matches!(self.phase, Phase::Away | Phase::Leave | Phase::Delete)
    }

    fn rests(&self) -> bool {
        self.runs() && self.phase == Phase::Rest
    }

    fn asks(&self) -> bool {
        self.runs() && matches!(self.rank, Some(0 | 1))
    }

    fn is_notified(&self) -> bool {
        self.ahead.iter().any(|&(_, status)| status == Status::Changed)
    }

    /// Whether it can learn that it must read one of the tickets ahead again. Without timers, it needs a notification.
    fn hears(&self, which: usize, has_timers: bool) -> bool {
        self.rests() && (self.ahead[which].1 == Status::Changed || has_timers && self.ahead[which].1 == Status::Watched)
    }

    /// Takes the tickets ahead from a part of the queue, and keeps their watches. Returns whether its own is in it.
    fn locate(&mut self, tickets: &[u8]) -> bool {
        let Some(place) = tickets.iter().position(|&other| other == self.ticket) else { return false };
        let known = |ticket| self.ahead.into_iter().find(|old| old.0 == ticket).unwrap_or((ticket, Status::Unread));
        self.ahead = [1, 2].map(|distance| known(place.checked_sub(distance).map_or(0, |place| tickets[place])));
        true
    }
}

/// The complete state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// The tickets in the queue, and whether the queue has no TTL.
    list: Vec<u8>,
    is_kept: bool,
    /// The tickets that exist. Bit n stands for ticket n.
    alive: u16,
    waiters: Vec<Waiter>,
    mishaps: u8,
}

/// What may happen next, and to which waiter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// It begins to wait, or has more calls after its turn.
    Come(usize),
    /// Its next command is carried out.
    Command(usize),
    /// It hears of a change of one of the two tickets ahead, or the TTL that it has read for that ticket ends.
    Wake(usize, usize),
    /// It has heard nothing for a while, and forgets both watches.
    Timeout(usize),
    /// It refreshes its ticket, whatever else it is doing.
    Refresh(usize),
    /// It has got the last grant of its turn, has found no quorum, or has no call left.
    Leave(usize),
    Crash(usize),
    /// It is stopped, goes on, or is cut off.
    Become(usize, Health),
    /// A ticket expires because no waiter refreshes it.
    Expire(u8),
    /// The queue expires.
    ExpireLine,
}

impl State {
    fn is_alive(&self, ticket: u8) -> bool {
        self.alive & 1 << ticket != 0
    }

    fn place(&self, ticket: u8) -> Option<usize> {
        self.list.iter().position(|&other| other == ticket)
    }

    fn rank(&self, ticket: u8) -> Option<usize> {
        self.place(ticket).map(|place| place.min(2))
    }

    fn tickets(&self) -> impl Iterator<Item = u8> {
        let remembered = self.waiters.iter().flat_map(|waiter| [waiter.ticket, waiter.ahead[0].0, waiter.ahead[1].0]);
        self.list.iter().copied().chain(remembered)
    }

    /// Returns a ticket that is stored nowhere and that no waiter remembers. It is as good as a new one.
    fn fresh_ticket(&self) -> u8 {
        let known = self.tickets().fold(self.alive, |known, ticket| known | 1 << ticket);
        TICKETS.into_iter().find(|ticket| known & 1 << ticket == 0).unwrap_or_default()
    }

    /// Notifies the waiters that watch a ticket of its change, once.
    fn change(&mut self, ticket: u8) {
        let watches = self.waiters.iter_mut().flat_map(|waiter| &mut waiter.ahead);
        watches.filter(|watch| **watch == (ticket, Status::Watched)).for_each(|watch| watch.1 = Status::Changed);
    }

    fn delete(&mut self, ticket: u8) {
        self.alive &= !(1 << ticket);
        self.change(ticket);
    }

    fn remove(&mut self, ticket: u8) {
        self.list.retain(|&other| other != ticket);
        self.is_kept &= !self.list.is_empty();
    }

    /// Renames waiters and tickets, so that states are equal if only these names differ. After a fault, no property
    /// relies on notifications, so they are dropped.
    fn normalize(&mut self) {
        let place = |ticket: u8| self.list.iter().position(|&other| other == ticket);
        self.waiters.sort_unstable_by_key(|waiter| (place(waiter.ticket), waiter.health, waiter.phase));
        let alive = || TICKETS.filter(|ticket| self.alive & 1 << ticket != 0);
        let mut names = vec![0];
        for ticket in self.tickets().chain(alive()) {
            if !names.contains(&ticket) {
                names.push(ticket);
            }
        }
        let name = |ticket: u8| names.iter().zip(0..).find(|(old, _)| **old == ticket).map_or(0, |(_, new)| new);
        self.alive = alive().fold(0, |alive, old| alive | 1 << name(old));
        self.list.iter_mut().for_each(|ticket| *ticket = name(*ticket));
        for waiter in &mut self.waiters {
            let keep = |status| if self.mishaps > 0 && status == Status::Changed { Status::Watched } else { status };
            waiter.ticket = name(waiter.ticket);
            waiter.ahead = waiter.ahead.map(|(ticket, status)| (name(ticket), keep(status)));
        }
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

    /// Whether the tickets that a waiter watches are ahead of its own, as far as they are in the queue.
    fn looks_ahead(&self, waiter: &Waiter) -> bool {
        let places = waiter.ahead.map(|(other, _)| self.place(other).zip(self.place(waiter.ticket)));
        places.into_iter().flatten().all(|(other, own)| other < own)
    }

    /// Whether nothing went wrong, and no command or notification is on its way.
    fn is_at_rest(&self) -> bool {
        let rests = |waiter: &Waiter| !waiter.is_notified() && matches!(waiter.phase, Phase::Rest | Phase::Away);
        self.mishaps == 0 && self.waiters.iter().all(rests)
    }

    /// Whether all running waiters are in the queue, and each knows its place. The tickets of other clients are gone,
    /// or they are at the end, where the next waiter finds them.
    fn is_in_order(&self) -> bool {
        let waiting = || self.waiters.iter().filter(|waiter| waiter.runs() && waiter.is_queued());
        let knows_place = |waiter: &Waiter| {
            let (mut informed, rank) = (*waiter, self.rank(waiter.ticket));
            waiter.rests() && waiter.rank == rank && informed.locate(&self.list) && informed == *waiter
        };
        let tickets = waiting().fold(0, |tickets, waiter| tickets | 1 << waiter.ticket);
        let first = &self.list[..self.list.len().min(waiting().count())];
        let is_closed = first.iter().all(|ticket| tickets & 1 << ticket != 0) && (tickets > 0 || self.list.is_empty());
        is_closed && self.alive == tickets && waiting().all(knows_place)
    }
}

impl Queue {
    /// Begins to wait, with a new ticket. If it has lost one, it removes what is left of that.
    fn join(&self, state: &mut State, index: usize) {
        let (Waiter { health, ticket, .. }, fresh) = (state.waiters[index], state.fresh_ticket());
        state.remove(ticket);
        state.delete(ticket);
        let ticket = if self.rule == Rule::SameTicket && ticket > 0 { ticket } else { fresh };
        state.waiters[index] = Waiter { health, phase: Phase::Join, ticket, ..Waiter::default() };
    }

    /// `PEXPIRE` of its own ticket and of the queue. A waiter joins again if either is gone.
    fn refresh(&self, state: &mut State, index: usize) {
        let ticket = state.waiters[index].ticket;
        state.is_kept = false;
        if state.is_alive(ticket) && !state.list.is_empty() {
            state.change(ticket);
        } else {
            self.join(state, index);
        }
    }

    fn leave(&self, waiter: &mut Waiter) {
        let phase = if self.rule == Rule::TicketFirst { Phase::Delete } else { Phase::Leave };
        let left = Waiter { health: waiter.health, ..Waiter::default() };
        *waiter = if self.rule == Rule::NeverLeaves { left } else { Waiter { phase, ticket: waiter.ticket, ..left } };
    }

    /// Sets the rank of a waiter by the tickets ahead, and decides what it does about them next.
    fn advance(&self, waiter: &mut Waiter) -> Phase {
        let count = waiter.ahead.iter().filter(|(ticket, _)| *ticket > 0).count();
        waiter.rank = Some(count);
        let watched = if self.rule == Rule::WatchesOne { count.min(1) } else { count };
        let find = |wanted| waiter.ahead[..watched].iter().rposition(|&(_, status)| status == wanted);
        match (find(Status::Unread), find(Status::Gone)) {
            (Some(which), _) => Phase::Watch(which),
            (None, Some(which)) if count > 1 || self.rule != Rule::TrustsFirst => {
                self.notice(waiter, which);
                Phase::Remove(which)
            }
            _ => Phase::Rest,
        }
    }

    /// Ends the watch of a ticket that has changed. The second waiter acts as the first until it has read the queue.
    fn notice(&self, waiter: &mut Waiter, which: usize) {
        waiter.ahead[which].1 = Status::Unread;
        if waiter.rank == Some(1) || self.rule == Rule::AnyActsAsFirst {
            waiter.rank = Some(0);
        }
    }

    /// Runs the next command of a waiter. Returns `false` if it has none to send.
    fn command(&self, state: &mut State, index: usize) -> bool {
        let mut waiter = state.waiters[index];
        let (phase, ticket, list) = (waiter.phase, waiter.ticket, &state.list);
        waiter.phase = match phase {
            _ if !waiter.runs() => return false,
            Phase::Join => {
                state.alive |= 1 << ticket;
                state.change(ticket);
                Phase::Push
            }
            Phase::Push => {
                state.is_kept |= self.rule == Rule::TtlApart && list.is_empty();
                state.list.push(ticket);
                Phase::ReadAll
            }
            Phase::ReadAll if waiter.locate(list) => self.advance(&mut waiter),
            Phase::ReadAll => {
                self.join(state, index);
                return true;
            }
            Phase::ReadFront => {
                waiter.locate(&list[..list.len().min(3)]);
                self.advance(&mut waiter)
            }
            Phase::Watch(which) => {
                let (other, status) = &mut waiter.ahead[which];
                *status = if state.is_alive(*other) { Status::Watched } else { Status::Gone };
                self.advance(&mut waiter)
            }
            Phase::Remove(which) => {
                state.remove(waiter.ahead[which].0);
                Phase::ReadAll
            }
            Phase::Leave => {
                state.remove(ticket);
                if self.rule == Rule::TicketFirst { Phase::Away } else { Phase::Delete }
            }
            Phase::Delete => {
                state.delete(ticket);
                if self.rule == Rule::TicketFirst { Phase::Leave } else { Phase::Away }
            }
            Phase::Away | Phase::Rest => return false,
        };
        let forgets = waiter.phase == Phase::Away && self.rule != Rule::SameTicket;
        state.waiters[index] = if forgets { Waiter { ticket: 0, ..waiter } } else { waiter };
        true
    }

    /// Makes a waiter look again, because one of the tickets ahead may have changed.
    fn wake(&self, state: &mut State, index: usize, which: usize) {
        if self.rule == Rule::RefreshesWhenWoken {
            state.change(state.waiters[index].ticket);
        }
        self.notice(&mut state.waiters[index], which);
        state.waiters[index].phase = Phase::ReadFront;
    }

    /// Lets all waiters do all that they can, while nothing more goes wrong. Stops as soon as `is_done` holds.
    fn reaches(&self, state: &State, has_timers: bool, is_done: impl Fn(&mut State) -> bool) -> bool {
        let state = &mut state.clone();
        (0..ROUNDS).any(|_| {
            for index in 0..self.waiters {
                if has_timers && state.waiters[index].runs() && state.waiters[index].rank.is_some() {
                    self.refresh(state, index);
                }
                self.catch_up(state, index, has_timers);
            }
            while let Some(ticket) = TICKETS.into_iter().find(|&ticket| has_timers && state.may_expire(ticket)) {
                state.delete(ticket);
            }
            if has_timers && state.may_expire_line() {
                state.list.clear();
            }
            is_done(state)
        })
    }

    /// Lets a waiter send all its commands, and look at the tickets ahead if it has a reason to.
    fn catch_up(&self, state: &mut State, index: usize, has_timers: bool) {
        while self.command(state, index) {}
        for which in 0..2 {
            if state.waiters[index].hears(which, has_timers) {
                self.wake(state, index, which);
                while self.command(state, index) {}
            }
        }
    }

    /// Whether a waiter takes a free lock. Those that ask and find no quorum leave.
    fn takes_lock(&self, state: &mut State) -> bool {
        let gives_up = |waiter: &Waiter| waiter.health == Health::CutOff && self.rule != Rule::StaysCutOff;
        state.waiters.iter_mut().filter(|one| one.asks() && gives_up(one)).for_each(|waiter| self.leave(waiter));
        state.waiters.iter().any(|waiter| waiter.asks() && waiter.health == Health::Well)
    }

    /// Whether a refresh makes another waiter write. The last one reacts first, so that such a write stays unheard.
    fn sets_off(&self, state: &State, index: usize) -> bool {
        let mut next = state.clone();
        self.refresh(&mut next, index);
        let woken: Vec<_> = (0..self.waiters).filter(|&other| next.waiters[other].is_notified()).collect();
        woken.into_iter().rev().for_each(|other| self.catch_up(&mut next, other, false));
        state.waiters[index].rests() && next.waiters.iter().any(Waiter::is_notified)
    }
}

impl Model for Queue {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { waiters: vec![Waiter::default(); self.waiters], ..State::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::{Become, Come, Command, Crash, Expire, ExpireLine, Leave, Refresh, Timeout, Wake};
        for (index, waiter) in state.waiters.iter().enumerate() {
            let (may_fail, is_away) = (state.mishaps < self.mishaps, waiter.phase == Phase::Away);
            let each = [
                (Come(index), is_away),
                (Command(index), !is_away),
                (Wake(index, 0), waiter.hears(0, true)),
                (Wake(index, 1), waiter.hears(1, true)),
                (Timeout(index), waiter.hears(0, true)),
                (Refresh(index), waiter.runs() && waiter.rank.is_some()),
                (Leave(index), waiter.runs() && waiter.is_queued()),
                (Crash(index), may_fail && !is_away),
                (Become(index, Health::Stopped), may_fail && !is_away && waiter.runs()),
                (Become(index, Health::Well), !waiter.runs()),
                (Become(index, Health::CutOff), may_fail && waiter.health == Health::Well),
            ];
            actions.extend(each.into_iter().filter_map(|(action, is_possible)| is_possible.then_some(action)));
        }
        actions.extend(TICKETS.filter(|&ticket| state.may_expire(ticket)).map(Expire));
        actions.extend(state.may_expire_line().then_some(ExpireLine));
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        let is_mishap = matches!(action, Action::Crash(_) | Action::Become(_, Health::Stopped | Health::CutOff));
        state.mishaps += u8::from(is_mishap);
        match action {
            Action::Come(index) => self.join(&mut state, index),
            Action::Command(index) => self.command(&mut state, index).then_some(())?,
            Action::Wake(index, which) => self.wake(&mut state, index, which),
            Action::Timeout(index) => {
                state.waiters[index].ahead.iter_mut().for_each(|(_, status)| *status = Status::Unread);
                state.waiters[index].phase = Phase::ReadFront;
            }
            Action::Refresh(index) => self.refresh(&mut state, index),
            Action::Leave(index) => self.leave(&mut state.waiters[index]),
            Action::Crash(index) => state.waiters[index] = Waiter::default(),
            Action::Become(index, health) => state.waiters[index].health = health,
            Action::Expire(ticket) => state.delete(ticket),
            Action::ExpireLine => state.list.clear(),
        }
        state.normalize();
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(BEFORE, |_, state: &State| state.waiters.iter().all(|waiter| state.looks_ahead(waiter))),
            Property::always(WOKEN, |queue: &Self, state: &State| {
                let can_take = |waiter: &Waiter| waiter.health == Health::Well && waiter.is_queued();
                !state.waiters.iter().any(can_take) || queue.reaches(state, true, |end| queue.takes_lock(end))
            }),
            Property::always(AT_ONCE, |queue: &Self, state: &State| {
                let is_waiting = state.waiters.iter().any(Waiter::is_queued);
                let has_first = |end: &mut State| end.waiters.iter().any(|waiter| waiter.rank == Some(0));
                state.mishaps > 0 || !is_waiting || queue.reaches(state, false, has_first)
            }),
            Property::always(IN_ORDER, |queue: &Self, state| queue.reaches(state, true, |end| end.is_in_order())),
            Property::always(CALM, |queue: &Self, state: &State| {
                !state.is_at_rest() || !(0..queue.waiters).any(|index| queue.sets_off(state, index))
            }),
            Property::always(FAIR, |_, state: &State| {
                let live_ahead = |place| state.list.iter().take(place).filter(|&&other| state.is_alive(other)).count();
                state.waiters.iter().all(|one| !one.asks() || state.place(one.ticket).map_or(0, live_ahead) < 2)
            }),
            Property::always(RANKED, |_, state: &State| {
                !state.is_at_rest() || state.waiters.iter().all(|waiter| waiter.rank == state.rank(waiter.ticket))
            }),
            Property::sometimes("all wait", |_, state: &State| state.waiters.iter().all(Waiter::rests)),
        ]
    }
}

/// No waiter waits for a later one.
pub const BEFORE: &str = "a waiter watches only tickets ahead of its own";
/// This holds whatever went wrong, and even if no more notifications arrive.
pub const WOKEN: &str = "a free lock is taken by a client that waits for it";
/// If nothing goes wrong, no waiter has to wait for a timer.
pub const AT_ONCE: &str = "no timer is needed without faults";
/// In the end, whatever went wrong, the queue contains exactly the clients that wait, and nothing else is left.
pub const IN_ORDER: &str = "the queue contains exactly the clients that wait";
/// A refresh costs two other waiters two reads each, and no more.
pub const CALM: &str = "a refresh does not cause another one";
/// A waiter that knows its place overtakes at most one that is alive, whatever went wrong.
pub const FAIR: &str = "a waiter with two live tickets ahead does not ask";
/// The second waiter can then ask without reading anything when the first one leaves.
pub const RANKED: &str = "at rest, each waiter knows whether it is the first or the second";
