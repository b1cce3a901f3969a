//! Whether publishing works, as far as a session knows. Looks at the stream tell a part of it, answers to publishes the rest.

use std::time::Duration;

use tokio::time::Instant;

use crate::limits;
use crate::nats::topology::Size;

/// How often the stream is looked at while all is well, so that a change of its settings is noticed.
const REFRESH: Duration = Duration::from_secs(30);

/// Looks under way at once, while nothing works: as many as begin until the first is given up.
const MOST: usize = 8;

/// Shortest time between two looks: suspicion may come with every event.
const APART: Duration = Duration::from_millis(100);

/// The same while an ack waits to be believed.
const APART_FOR_ACKS: Duration = Duration::from_millis(2);

/// How long a store that refused is left alone while its numbers stay the same. Then a publish tries it: room can be
/// made by others too (another stream of the account, the disk).
const STILL_FULL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// Before the first look.
    New,
    Up,
    Unusable,
    /// Takes nothing more and waits for what is in flight.
    Leaving,
}

/// Looks at the stream. They have numbers, from 1, in the order of their beginnings.
#[derive(Default)]
pub(super) struct Looks {
    /// The last one that began.
    last: u64,
    began: Option<Instant>,
    /// While nothing works another one begins beside one that is not answered, because a stream without a leader stays
    /// silent and a new leader answers at once.
    under_way: usize,
    /// The last one while publishing worked.
    well: u64,
    /// The last one that saw the stream.
    seen: u64,
    wanted: bool,
}

impl Looks {
    pub(super) fn last(&self) -> u64 {
        self.last
    }

    /// Something happened that only the stream itself can explain.
    pub(super) fn want(&mut self) {
        self.wanted = true;
    }

    /// When the next one begins; `None` where one that is under way has to end first.
    pub(super) fn due(&self, standing: Standing, acks_wait: bool, now: Instant) -> Option<Instant> {
        let (most, usual) = match standing {
            Standing::New | Standing::Unusable => (MOST, limits::probe(self.last - self.well)),
            Standing::Up | Standing::Leaving => (1, REFRESH),
        };
        let apart = match (acks_wait, self.wanted) {
            (true, _) => APART_FOR_ACKS,
            (false, true) => APART,
            (false, false) => usual,
        };
        (self.under_way < most).then(|| self.began.map_or(now, |began| began + apart))
    }

    pub(super) fn begin(&mut self, standing: Standing, now: Instant) -> u64 {
        (self.wanted, self.began) = (false, Some(now));
        (self.under_way, self.last) = (self.under_way + 1, self.last + 1);
        if standing == Standing::Up {
            self.well = self.last;
        }
        self.last
    }

    /// False where a later one has seen the stream already, and knows better.
    pub(super) fn end(&mut self, number: u64, saw: bool) -> bool {
        self.under_way -= 1;
        let is_news = number >= self.seen;
        if is_news && saw {
            self.seen = number;
        }
        is_news
    }
}

/// What the answers to publishes have shown: no look at a stream tells whether its store takes a message.
pub(super) struct Trial {
    last_ack: Instant,
    /// Nothing was acked for as long as an ack may take.
    silent: bool,
    /// When the store refused, and its size then.
    refused: Option<(Instant, Size)>,
    size: Option<Size>,
    /// Publishing is allowed again only to see whether anything is taken: until the first ack, or until this instant where
    /// nothing is missed.
    until: Option<Instant>,
}

impl Trial {
    pub(super) fn new(now: Instant) -> Self {
        Self { last_ack: now, silent: false, refused: None, size: None, until: None }
    }

    /// The contents and ceilings of the stream, as a look saw them.
    pub(super) fn see(&mut self, size: Size) {
        self.size = Some(size);
    }

    /// Whether publishing may go on after a look that found nothing against it. A trial begins where only a publish can tell.
    pub(super) fn allow(&mut self, now: Instant, ack_wait: Duration) -> bool {
        let same = self.refused.filter(|(_, size)| Some(*size) == self.size);
        if same.is_some_and(|(at, _)| now.duration_since(at) < STILL_FULL) {
            return false;
        }
        if self.silent || same.is_some() {
            // by then an event that is sent at once is acked or missed
            self.until = Some(now + 2 * ack_wait);
        }
        (self.silent, self.refused) = (false, None);
        true
    }

    pub(super) fn is_on(&self) -> bool {
        self.until.is_some()
    }

    /// True where a trial ends with it, and publishing is proven to work.
    pub(super) fn on_stored(&mut self, now: Instant) -> bool {
        self.on_answer(now);
        self.refused = None;
        self.until.take().is_some()
    }

    pub(super) fn last_ack(&self) -> Instant {
        self.last_ack
    }

    pub(super) fn on_answer(&mut self, now: Instant) {
        self.last_ack = now;
    }

    /// Whether a publish was answered after the last look began.
    pub(super) fn was_answered_since(&self, looks: &Looks) -> bool {
        looks.began.is_some_and(|began| began < self.last_ack)
    }

    pub(super) fn on_refusal(&mut self, now: Instant) {
        self.refused = self.refused.or(self.size.map(|size| (now, size)));
    }

    /// A publish got no answer. True where none got one for as long as an ack may take.
    pub(super) fn on_missed(&mut self, now: Instant, ack_wait: Duration) -> bool {
        let is_silent = now.duration_since(self.last_ack) >= ack_wait;
        self.silent |= is_silent;
        is_silent
    }

    /// True where a trial ends by its time: nothing was missed.
    pub(super) fn is_over(&mut self, now: Instant) -> bool {
        self.until.take_if(|until| *until <= now).is_some()
    }

    /// Publishing does not work.
    pub(super) fn fail(&mut self) {
        self.until = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT: Duration = Duration::from_secs(5);

    fn size(messages: u64) -> Size {
        Size { messages, bytes: 0, max_msgs: -1, max_bytes: -1 }
    }

    #[test]
    fn a_look_without_an_answer_says_nothing_where_publishes_are_answered_meanwhile() {
        let (mut looks, now) = (Looks::default(), Instant::now());
        let mut trial = Trial::new(now);
        assert!(!trial.was_answered_since(&looks));
        looks.begin(Standing::New, now);
        assert!(!trial.was_answered_since(&looks), "the last answer was before it");
        trial.on_answer(now + Duration::from_millis(1));
        assert!(trial.was_answered_since(&looks));
    }

    #[test]
    fn while_nothing_works_a_look_that_is_not_answered_gets_company() {
        let (mut looks, now) = (Looks::default(), Instant::now());
        assert_eq!(looks.due(Standing::New, false, now), Some(now));
        looks.begin(Standing::New, now);
        assert_eq!(looks.due(Standing::New, false, now), Some(now + limits::PROBE));
        assert_eq!(looks.due(Standing::Up, false, now), None);
        looks.begin(Standing::New, now);
        assert!(looks.end(2, true));
        assert!(!looks.end(1, true), "a later one has seen the stream");
        looks.want();
        assert_eq!(looks.due(Standing::Up, false, now), Some(now + APART));
        (looks.last, looks.wanted) = (240, false);
        assert_eq!(looks.due(Standing::Unusable, false, now), Some(now + 4 * limits::PROBE), "a minute later");
    }

    #[test]
    fn a_store_that_refused_is_tried_when_its_size_changes_or_after_a_second() {
        let now = Instant::now();
        let mut trial = Trial::new(now);
        trial.see(size(9));
        trial.on_refusal(now);
        assert!(!trial.allow(now, WAIT));
        assert!(trial.allow(now + STILL_FULL, WAIT));
        assert!(trial.is_on(), "the numbers are the same: only a publish can tell");
        assert!(trial.on_stored(now + STILL_FULL) && !trial.is_on());

        trial.on_refusal(now);
        trial.see(size(8));
        assert!(trial.allow(now, WAIT));
        assert!(!trial.is_on(), "somebody has made room");
    }

    #[test]
    fn after_silence_a_trial_ends_with_an_ack_or_with_its_time() {
        let now = Instant::now();
        let mut trial = Trial::new(now);
        assert!(!trial.on_missed(now, WAIT), "others were acked a moment ago");
        assert!(trial.on_missed(now + WAIT, WAIT));
        assert!(trial.allow(now + WAIT, WAIT) && trial.is_on());
        assert!(!trial.is_over(now + 2 * WAIT));
        assert!(trial.is_over(now + 3 * WAIT) && !trial.is_on());
    }
}
