//! Convoys against a model of the stream: whatever becomes of their messages, nobody gets the answer to another one (I1).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use outboxd_core::relay::convoy::{Convoys, Heard, Step};
use outboxd_core::relay::decide::Duplicate;

const SECOND: Duration = Duration::from_secs(1);

/// What becomes of one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Stored,
    /// Stored, but the ack is lost.
    Unanswered,
    /// Stored before, at a low sequence.
    Duplicate,
    Refused(char),
    Dropped,
}

const FATES: [Fate; 6] =
    [Fate::Stored, Fate::Unanswered, Fate::Duplicate, Fate::Refused('a'), Fate::Refused('b'), Fate::Dropped];

/// A flight ends with a sequence or with a refusal.
type End = Result<u64, char>;

impl Fate {
    /// The truth about the flight `id`. Others publish to the stream too, so sequences have gaps.
    fn end(self, id: u64) -> Option<End> {
        match self {
            Fate::Stored | Fate::Unanswered => Some(Ok(100 + 2 * id)),
            Fate::Duplicate => Some(Ok(50 - id)),
            Fate::Refused(why) => Some(Err(why)),
            Fate::Dropped => None,
        }
    }

    fn answer(self, id: u64) -> Option<Heard<char>> {
        match (self, self.end(id)?) {
            (Fate::Unanswered, _) => None,
            (Fate::Duplicate, Ok(seq)) => Some(Heard::Doubtful(seq, Duplicate::Same)),
            (_, Ok(seq)) => Some(Heard::Stored(seq)),
            (_, Err(why)) => Some(Heard::Refused(why)),
        }
    }
}

fn ack(convoys: &mut Convoys<char>, acks: usize, now: Instant) {
    (0..acks).for_each(|_| convoys.note_ack(now));
}

fn busy(now: Instant) -> Convoys<char> {
    let mut convoys = Convoys::new(now);
    ack(&mut convoys, 256, now);
    convoys
}

/// Sends a flight that has company; answers its convoy.
fn send(convoys: &mut Convoys<char>, id: u64, bytes: usize, now: Instant) -> Option<u64> {
    convoys.offer(id, bytes, true, now).inspect(|number| convoys.join(*number, id, bytes))
}

/// One convoy, and a session that does what follows from its answers.
struct Session<'a> {
    fates: &'a [Fate],
    convoys: Convoys<char>,
    ends: BTreeMap<u64, End>,
    /// Sequences that are being read back.
    reading: Vec<u64>,
    reads: usize,
}

impl<'a> Session<'a> {
    fn new(fates: &'a [Fate], now: Instant) -> Self {
        let mut convoys = busy(now);
        (0..fates.len() as u64).for_each(|id| assert_eq!(send(&mut convoys, id, 100, now), Some(1)));
        Self { fates, convoys, ends: BTreeMap::new(), reading: Vec::new(), reads: 0 }
    }

    fn follow(&mut self, steps: impl IntoIterator<Item = Step<char>>) {
        for step in steps {
            match step {
                Step::Stored { id, seq } => self.end(id, Ok(seq)),
                Step::Refused { ids, refusal } => ids.for_each(|id| self.end(id, Err(refusal))),
                Step::Identify(ack) => self.reading.push(ack.seq),
            }
        }
    }

    fn end(&mut self, id: u64, end: End) {
        self.ends.entry(id).or_insert(end);
    }

    fn read_back(&mut self) {
        while let Some(seq) = self.reading.pop() {
            self.reads += 1;
            let stands_there = (0..).zip(self.fates).find(|(id, fate)| fate.end(*id) == Some(Ok(seq)));
            if let Some((id, _)) = stands_there.filter(|(id, _)| !self.ends.contains_key(id)) {
                self.end(id, Ok(seq));
                let step = self.convoys.identified(1);
                self.follow(step);
            }
        }
    }
}

/// The answers come in this order, each read at once or all at the end. Then a second passes.
fn play(fates: &[Fate], order: &[u64], reads_at_once: bool) {
    let now = Instant::now();
    let mut session = Session::new(fates, now);
    let answer = |id: u64| fates[id as usize].answer(id);
    for heard in order.iter().filter_map(|id| answer(*id)) {
        let steps = session.convoys.hear(1, heard, now);
        session.follow(steps);
        if reads_at_once {
            session.read_back();
        }
    }
    let steps = session.convoys.expire(now + SECOND);
    session.follow(steps);
    session.read_back();

    let case = (fates, order, reads_at_once);
    let all_are_answered = (0..fates.len() as u64).all(|id| answer(id).is_some());
    let refusals_agree = !(fates.contains(&Fate::Refused('a')) && fates.contains(&Fate::Refused('b')));
    for (id, fate) in (0..).zip(fates) {
        let is_known = match fate {
            Fate::Stored | Fate::Duplicate => true,
            Fate::Refused(_) => all_are_answered && refusals_agree,
            Fate::Unanswered | Fate::Dropped => false,
        };
        assert_eq!(session.ends.get(&id).copied(), fate.end(id).filter(|_| is_known), "flight {id} of {case:?}");
    }
    if fates.iter().all(|fate| *fate == Fate::Stored) && order.is_sorted() {
        assert_eq!(session.reads, 0, "{case:?}");
    }
}

/// Every list of `length` of these.
fn lists<T: Copy>(of: &[T], length: usize) -> Vec<Vec<T>> {
    let longer = |lists: Vec<Vec<T>>| lists.iter().flat_map(|l| of.iter().map(|x| [l, &[*x][..]].concat())).collect();
    (0..length).fold(vec![Vec::new()], |lists, _| longer(lists))
}

#[test]
fn whatever_becomes_of_a_convoy_each_message_gets_its_own_answer_or_none() {
    for length in 1..=4 {
        let ids = Vec::from_iter(0..length as u64);
        let mut orders = lists(&ids, length);
        orders.retain(|order| ids.iter().all(|id| order.contains(id)));
        for fates in lists(&FATES, length) {
            for order in &orders {
                play(&fates, order, true);
                play(&fates, order, false);
            }
        }
    }
}

#[test]
fn an_ack_that_comes_twice_does_not_stand_for_one_that_is_lost() {
    let (fates, now) = ([Fate::Stored, Fate::Dropped], Instant::now());
    let mut session = Session::new(&fates, now);
    for _ in 0..1_000 {
        let steps = session.convoys.hear(1, Heard::Stored(100), now);
        session.follow(steps);
        session.read_back();
    }
    assert_eq!((Vec::from_iter(session.ends), session.reads), (vec![(0, Ok(100))], 4));
}

#[test]
fn a_convoy_is_short_and_small_and_grows_only_until_its_first_answer() {
    let now = Instant::now();
    let mut convoys = busy(now);
    assert_eq!(convoys.offer(0, 100, false, now), None, "one message is no convoy");
    assert!((0..64).all(|id| send(&mut convoys, id, 100, now) == Some(1)));
    let next = [(64, 30_000), (65, 30_000), (66, 30_000), (67, 40_000), (68, 100)];
    assert_eq!(next.map(|(id, bytes)| send(&mut convoys, id, bytes, now)), [Some(2), Some(2), Some(3), None, Some(4)]);
    assert_eq!(send(&mut convoys, 69, 100, now), Some(4));
    assert_eq!(convoys.hear(4, Heard::Stored(1), now), []);
    assert_eq!(send(&mut convoys, 70, 100, now), Some(5));
}

#[test]
fn convoys_are_made_only_while_acks_come_fast_and_not_for_a_minute_after_trouble() {
    let begun = Instant::now();
    let mut convoys = Convoys::new(begun);
    let mut offers_after = |acks, second| {
        ack(&mut convoys, acks, begun + second * SECOND);
        convoys.offer(0, 100, true, begun + second * SECOND).is_some()
    };
    assert_eq!([(255, 0), (1, 2), (256, 3), (0, 4)].map(|(n, at)| offers_after(n, at)), [false, false, true, false]);

    let mut convoys = busy(begun);
    // an answer to a convoy that is over
    convoys.hear(7, Heard::Stored(1), begun);
    let offers = [0, 59, 60].map(|second| {
        ack(&mut convoys, 1_000, begun + second * SECOND);
        convoys.offer(0, 100, true, begun + second * SECOND).is_some()
    });
    assert_eq!(offers, [false, false, true]);
}

#[test]
fn a_convoy_waits_a_tenth_of_a_second_for_its_next_ack_and_for_ever_for_its_first() {
    let (fates, begun) = ([Fate::Stored; 3], Instant::now());
    let mut convoys = Session::new(&fates, begun).convoys;
    assert_eq!(convoys.next_expiry(), None);
    for (seq, now) in [(1, begun), (2, begun + SECOND / 20)] {
        convoys.hear(1, Heard::Stored(seq), now);
        assert_eq!((convoys.next_expiry(), convoys.expire(now + SECOND / 11)), (Some(now + SECOND / 10), vec![]));
    }
    assert_eq!((convoys.expire(begun + SECOND).len(), convoys.next_expiry()), (2, None));
}

#[test]
fn a_convoy_is_forgotten_with_its_last_flight() {
    let (fates, now) = ([Fate::Stored; 3], Instant::now());
    for (ended, reads) in [(2, 1), (3, 0)] {
        let mut convoys = Session::new(&fates, now).convoys;
        convoys.forget_before(ended);
        assert_eq!(convoys.hear(1, Heard::Doubtful(1, Duplicate::Same), now).len(), reads);
    }
}
