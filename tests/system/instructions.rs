//! `cargo instructions`, with the real Callgrind and strace.

use outboxd_lab::instructions::{Workload, measure};
use outboxd_lab::workdir::Workdir;

use crate::support::executable;

#[test]
fn counts_of_a_webhook_request_are_plausible() {
    let dir = Workdir::new("test").expect("create temp dir");
    let profile = dir.path().join("profile");
    let cost = measure(&executable(), Workload::Webhook, 500, &profile).expect("measured").expect("supported");
    // The signature alone takes 10,000 instructions.
    assert!((10_000.0..10_000_000.0).contains(&cost.instructions), "{cost:?}");
    assert!((5.0..1_000.0).contains(&cost.allocations), "{cost:?}");
    assert!(cost.system_calls > 0.0, "{cost:?}");
}
