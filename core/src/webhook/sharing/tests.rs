use super::*;

type Endpoint = SharedEndpoint<&'static str>;

fn endpoint(concurrency: usize) -> Endpoint {
    SharedEndpoint::new(concurrency, MaxRate::default())
}

fn ask(endpoint: &mut Endpoint, tenant: &'static str, is_retry: bool, count: usize) {
    for _ in 0..count {
        endpoint.enqueue(TurnRequest { tenant: tenant.into(), bytes: 10, is_retry }, tenant);
    }
}

/// Returns all turns that are granted now, and whose they are.
fn grant(endpoint: &mut Endpoint, now: Millis) -> (Vec<Turn>, Vec<&'static str>) {
    std::iter::from_fn(|| endpoint.next_turn(now)).unzip()
}

fn status(status: u16) -> PostResult {
    PostResult::Response { status, retry_after: None, detail: String::new() }
}

/// Sends one request at `now`, which must be allowed.
fn post(endpoint: &mut Endpoint, tenant: &'static str, is_retry: bool, result: &PostResult, now: Millis) {
    ask(endpoint, tenant, is_retry, 1);
    let (turn, _) = endpoint.next_turn(now).expect("the request is allowed");
    endpoint.finish(turn, Some(result), now, 0.0);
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
    let mut endpoint = SharedEndpoint::new(16, MaxRate { events: 2, bytes: 0 });
    ask(&mut endpoint, "a", false, 2);
    ask(&mut endpoint, "b", false, 1);
    let (mut now, mut sent) = (Some(1_000), Vec::new());
    while let Some(at) = now {
        sent.extend(grant(&mut endpoint, at).1.into_iter().map(|tenant| (at, tenant)));
        now = endpoint.next_change(at);
    }
    assert_eq!(sent, [(1_000, "a"), (1_401, "b"), (1_901, "a")]);
}

#[test]
fn unreachable_endpoint_gets_one_probe_at_a_time_with_backoff() {
    let (mut endpoint, refused) = (endpoint(16), PostResult::NotSent("connection refused".into()));
    post(&mut endpoint, "a", false, &refused, 0);
    ask(&mut endpoint, "b", false, 10);
    let mut now = 0;
    for (expected, result) in [(200, &refused), (600, &refused), (1_400, &status(204))] {
        assert!(endpoint.is_outage() && !endpoint.is_available(now) && endpoint.next_turn(now).is_none());
        now = endpoint.next_change(now).unwrap();
        assert!(now == expected && endpoint.is_available(now), "{now}");
        let [probe] = <[Turn; 1]>::try_from(grant(&mut endpoint, now).0).unwrap();
        assert!(!endpoint.is_available(now));
        endpoint.finish(probe, Some(result), now, 0.0);
    }
    assert_eq!((endpoint.is_outage(), grant(&mut endpoint, now).1.len()), (false, 7));
}

#[test]
fn only_failures_of_several_tenants_in_a_row_open_the_breaker() {
    for code in [429, 500, 503] {
        let mut endpoint = endpoint(16);
        for (tenant, code) in [("a", code), ("a", code), ("b", code), ("c", 204), ("d", code), ("e", code)] {
            post(&mut endpoint, tenant, false, &status(code), 0);
        }
        post(&mut endpoint, "a", true, &status(code), 0);
        assert!(!endpoint.is_outage());
        post(&mut endpoint, "f", false, &status(code), 0);
        assert!(endpoint.is_outage());
    }
}

#[test]
fn tenants_that_always_fail_do_not_delay_the_others() {
    let (mut endpoint, mut now) = (endpoint(16), 0);
    ["a", "b", "c"].into_iter().for_each(|tenant| post(&mut endpoint, tenant, false, &status(500), now));
    for _ in 0..12 {
        now = endpoint.next_change(now).unwrap();
        post(&mut endpoint, "a", true, &status(500), now);
    }
    ask(&mut endpoint, "b", true, 1);
    assert_eq!(grant(&mut endpoint, now + 60_000).1, ["b"], "this probe hangs");
    post(&mut endpoint, "healthy", false, &status(204), now);
    assert!(!endpoint.is_outage());
}

#[test]
fn retry_after_holds_for_everybody_until_a_reload() {
    let mut endpoint = endpoint(16);
    ask(&mut endpoint, "b", false, 1);
    let (earlier, _) = endpoint.next_turn(0).unwrap();
    let retry_after = Some(Duration::from_secs(7));
    post(&mut endpoint, "a", false, &PostResult::Response { status: 429, retry_after, detail: String::new() }, 0);
    endpoint.finish(earlier, Some(&status(204)), 5, 0.0);
    ask(&mut endpoint, "b", false, 1);
    assert!(endpoint.is_outage() && endpoint.next_turn(6_999).is_none());
    assert_eq!(endpoint.next_change(5), Some(7_000));
    endpoint.reconfigure(16, MaxRate::default());
    assert!(endpoint.next_turn(10).is_some());
}
