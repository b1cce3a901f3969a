use std::time::Duration;

use super::*;
use outboxd_event::rate_limiter::RequestRate;

type Endpoint = SharedEndpoint<&'static str>;

fn settings(concurrency: usize) -> WebhookSettings {
    WebhookSettings { concurrency, ..WebhookSettings::new("crm") }
}

fn endpoint(concurrency: usize) -> Endpoint {
    SharedEndpoint::new(settings(concurrency))
}

fn ask(endpoint: &mut Endpoint, tenant: &'static str, is_retry: bool, count: usize) {
    for _ in 0..count {
        endpoint.enqueue(TurnRequest { tenant: tenant.into(), method: Method::Post, bytes: 10, is_retry }, tenant);
    }
}

/// Returns all turns that are granted now, and whose they are.
fn grant(endpoint: &mut Endpoint, now: Millis) -> (Vec<Turn>, Vec<&'static str>) {
    std::iter::from_fn(|| endpoint.next_turn(now)).unzip()
}

fn status(status: u16) -> PostResult {
    PostResult::Response { status, retry_after: None, detail: String::new() }
}

fn is_outage(endpoint: &Endpoint, now: Millis) -> bool {
    endpoint.outage_since(now).is_some()
}

/// Advances `now` to the next turn, and returns it.
fn await_turn(endpoint: &mut Endpoint, now: &mut Millis) -> (Turn, &'static str) {
    loop {
        match endpoint.next_turn(*now) {
            Some(turn) => return turn,
            None => *now = endpoint.next_change(*now).expect("a turn will come"),
        }
    }
}

/// Sends one request as soon as it is allowed.
fn post(endpoint: &mut Endpoint, tenant: &'static str, is_retry: bool, result: &PostResult, now: &mut Millis) {
    ask(endpoint, tenant, is_retry, 1);
    let (turn, _) = await_turn(endpoint, now);
    endpoint.finish(turn, Some(result), *now, 0.0);
}

#[test]
fn tenants_take_turns_within_one_concurrency_limit() {
    let mut endpoint = endpoint(3);
    ask(&mut endpoint, "busy", false, 3);
    ask(&mut endpoint, "quiet", false, 2);
    let (mut turns, tenants) = grant(&mut endpoint, 0);
    assert_eq!(tenants, ["busy", "quiet", "busy"]);
    endpoint.finish(turns.remove(0), None, 0, 0.0);
    assert_eq!(grant(&mut endpoint, 0).1, ["quiet"]);
}

#[test]
fn hanging_requests_of_one_tenant_leave_room_for_others() {
    let mut endpoint = endpoint(16);
    ask(&mut endpoint, "hanging", false, 16);
    assert_eq!(grant(&mut endpoint, 0).1.len(), 12);
    ask(&mut endpoint, "other", false, 1);
    assert_eq!(grant(&mut endpoint, 0).1, ["other"]);
}

#[test]
fn rate_holds_for_all_tenants_together() {
    let mut endpoint = SharedEndpoint::new(WebhookSettings { max_rate: RequestRate::per_second(2), ..settings(16) });
    ask(&mut endpoint, "a", false, 2);
    ask(&mut endpoint, "b", false, 1);
    let mut now = Some(1_000);
    let mut sent = Vec::new();
    while let Some(at) = now {
        sent.extend(grant(&mut endpoint, at).1.into_iter().map(|tenant| (at, tenant)));
        now = endpoint.next_change(at);
    }
    assert_eq!(sent, [(1_000, "a"), (1_497, "b"), (1_997, "a")]);
}

#[test]
fn unreachable_endpoint_gets_one_probe_at_a_time_with_backoff() {
    let mut endpoint = endpoint(16);
    let refused = PostResult::NotSent("connection refused".into());
    post(&mut endpoint, "a", false, &refused, &mut 0);
    ask(&mut endpoint, "b", false, 10);
    let mut now = 0;
    for (expected, result) in [(200, &refused), (600, &refused), (1_400, &status(204))] {
        assert!(is_outage(&endpoint, now) && !endpoint.is_available(now) && endpoint.next_turn(now).is_none());
        now = endpoint.next_change(now).unwrap();
        assert!(now == expected && endpoint.is_available(now), "{now}");
        let [probe] = <[Turn; 1]>::try_from(grant(&mut endpoint, now).0).unwrap();
        assert!(!endpoint.is_available(now));
        endpoint.finish(probe, Some(result), now, 0.0);
    }
    assert!(!is_outage(&endpoint, now));
    for expected in [1, 2, 3] {
        let (turns, _) = grant(&mut endpoint, now);
        assert_eq!(turns.len(), expected, "the concurrency starts low and grows");
        turns.into_iter().for_each(|turn| endpoint.finish(turn, Some(&status(204)), now, 0.0));
    }
}

#[test]
fn only_lasting_failures_of_several_tenants_in_a_row_are_an_outage() {
    for code in [429, 500, 503] {
        let mut endpoint = endpoint(16);
        let now = &mut 0;
        for (tenant, code) in [("a", code), ("a", code), ("b", code), ("c", 204), ("d", code), ("e", code)] {
            post(&mut endpoint, tenant, false, &status(code), now);
        }
        *now += 1_000;
        post(&mut endpoint, "a", true, &status(code), now);
        assert!(!is_outage(&endpoint, *now));
        post(&mut endpoint, "f", false, &status(code), now);
        assert!(is_outage(&endpoint, *now) && endpoint.is_available(*now), "files are still opened");
    }
}

#[test]
fn tenants_that_always_fail_do_not_delay_the_others() {
    let mut endpoint = endpoint(16);
    let now = &mut 0;
    ["a", "b", "c"].into_iter().for_each(|tenant| post(&mut endpoint, tenant, false, &status(500), now));
    (0..12).for_each(|_| post(&mut endpoint, "a", true, &status(500), now));
    ask(&mut endpoint, "b", true, 1);
    assert_eq!(await_turn(&mut endpoint, now).1, "b", "this probe hangs");
    let asked_at = *now;
    post(&mut endpoint, "healthy", false, &status(204), now);
    assert!(!is_outage(&endpoint, *now) && *now == asked_at);
}

#[test]
fn tenant_behind_hundreds_that_are_refused_waits_for_about_a_second() {
    let mut endpoint = endpoint(1);
    let now = &mut 0;
    for number in 0..300 {
        endpoint.enqueue(
            TurnRequest { tenant: number.to_string().into(), method: Method::Post, bytes: 10, is_retry: false },
            "refused",
        );
    }
    ask(&mut endpoint, "healthy", false, 1);
    while let (turn, "refused") = await_turn(&mut endpoint, now) {
        endpoint.finish(turn, Some(&status(403)), *now, 0.0);
    }
    assert!(*now < 1_500, "{now}");
}

#[test]
fn retry_after_holds_for_everybody_until_a_reload() {
    let mut endpoint = endpoint(16);
    ask(&mut endpoint, "b", false, 1);
    let (earlier, _) = endpoint.next_turn(0).unwrap();
    let retry_after = Some(Duration::from_secs(7));
    post(&mut endpoint, "a", false, &PostResult::Response { status: 429, retry_after, detail: String::new() }, &mut 0);
    endpoint.finish(earlier, Some(&status(204)), 5, 0.0);
    ask(&mut endpoint, "b", false, 1);
    assert!(is_outage(&endpoint, 5) && endpoint.next_turn(6_999).is_none());
    assert_eq!(endpoint.next_change(5), Some(7_000));
    endpoint.reconfigure(settings(16));
    assert!(endpoint.next_turn(10).is_some());
}
