//! Tests wait for conditions. They neither sleep for a fixed time nor limit how long something may take.
//!
//! A sleep in a `while` or `loop` is the interval of a poll, and a sleep on Tokio's paused clock takes no time. A lower
//! bound on a duration is allowed too, because a busy machine cannot break it.

use std::path::Path;

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use quote::ToTokens;
use syn::visit::Visit;

use crate::assert_none;
use crate::source::{files_with_tests, read};

/// The functions in which a sleep is the input of the test. Neither a shorter nor a longer one makes the test fail.
const SLEEPS_AS_INPUT: &[(&str, &str)] = &[
    // The pace of an application or an operator.
    ("tests/process/capture/external/life_cycle.rs", "write_through_kills"),
    ("tests/process/capture/external/life_cycle.rs", "migrate_after_a_long_read"),
    ("tests/process/chaos.rs", "random_sleep"),
    ("tests/process/lifecycle.rs", "signals_within_milliseconds_count_as_one"),
    ("tests/process/reload.rs", "sighup_storm_under_load_loses_no_event"),
    // The length of a fault.
    ("crates/store/src/sqlite/wal.rs", "waiting_for_a_writer_is_exempt_from_the_timeout"),
    ("src/database/commit_watcher.rs", "own_commit_is_reported_after_a_slow_fsync"),
    ("tests/components/actors/fixture.rs", "send"),
    ("tests/process/chaos/faults.rs", "lock_database"),
    ("tests/process/copy/resync.rs", "resync_outlasts_a_lock_that_the_daemon_reports"),
    // The period of a measurement.
    ("lab/src/lock_sampler.rs", "held_lock_is_always_sampled_and_free_lock_never"),
];

/// The functions that may compare the elapsed time with a limit.
const TIMED_RUNS: &[(&str, &str)] = &[
    // They run for a configured time.
    ("tests/process/chaos/ordinary_use.rs", "receivers_equal_their_sources_after_each_act_of_an_owner"),
    ("tests/process/chaos/pipeline.rs", "every_event_takes_effect_once_and_in_order_through_power_failures"),
    ("tests/process/chaos.rs", "random_faults_and_operator_actions_preserve_guarantees"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    Sleep,
    TimeLimit,
}

/// Collects the waits in test code, with their function and line.
struct Finder {
    is_test: bool,
    found: Vec<(Wait, String, usize)>,
}

impl Finder {
    fn function(&mut self, attributes: &[syn::Attribute], name: &syn::Ident, body: &syn::Block) {
        let is_paused = attributes.iter().any(|attribute| mentions(attribute, "start_paused"));
        if self.is_test && !is_paused {
            self.scan(&name.to_string(), body.to_token_stream(), false);
        }
    }

    /// Works on tokens because a syntax tree does not cover macro arguments.
    fn scan(&mut self, function: &str, tokens: TokenStream, is_polling: bool) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        let mut is_loop_head = false;
        for (at, token) in tokens.iter().enumerate() {
            let mut report = |wait| self.found.push((wait, function.to_owned(), token.span().start().line));
            match token {
                TokenTree::Ident(name) if name == "while" || name == "loop" => is_loop_head = true,
                TokenTree::Ident(name) if (name == "sleep" || name == "sleep_until") && !is_polling => {
                    report(Wait::Sleep);
                }
                TokenTree::Ident(name) if name == "elapsed" && is_followed_by_less_than(&tokens[at + 1..]) => {
                    report(Wait::TimeLimit);
                }
                TokenTree::Group(group) => {
                    let is_loop_body = group.delimiter() == Delimiter::Brace && std::mem::take(&mut is_loop_head);
                    self.scan(function, group.stream(), is_polling || is_loop_body);
                }
                TokenTree::Ident(_) | TokenTree::Punct(_) | TokenTree::Literal(_) => {}
            }
        }
    }
}

impl Visit<'_> for Finder {
    fn visit_item_mod(&mut self, module: &syn::ItemMod) {
        let outer = self.is_test;
        self.is_test |= module.attrs.iter().any(|attribute| mentions(attribute, "cfg (test)"));
        syn::visit::visit_item_mod(self, module);
        self.is_test = outer;
    }

    fn visit_item_fn(&mut self, function: &syn::ItemFn) {
        self.function(&function.attrs, &function.sig.ident, &function.block);
    }

    fn visit_impl_item_fn(&mut self, function: &syn::ImplItemFn) {
        self.function(&function.attrs, &function.sig.ident, &function.block);
    }
}

fn mentions(attribute: &syn::Attribute, text: &str) -> bool {
    !attribute.path().is_ident("doc") && attribute.to_token_stream().to_string().contains(text)
}

/// Returns whether the first operator after a chain of method calls is `<` or `<=`.
fn is_followed_by_less_than(tokens: &[TokenTree]) -> bool {
    let operator = tokens.iter().find_map(|token| match token {
        TokenTree::Punct(punct) if punct.as_char() != '.' => Some(punct.as_char()),
        _ => None,
    });
    operator == Some('<')
}

fn waits(path: &Path, text: &str) -> Vec<(Wait, String, usize)> {
    let is_test = path.with_extension("").iter().any(|part| part == "tests");
    let mut finder = Finder { is_test, found: Vec::new() };
    finder.visit_file(&syn::parse_file(text).unwrap_or_else(|error| panic!("{}: {error}", path.display())));
    finder.found
}

#[test]
fn tests_wait_for_conditions() {
    let mut unused = [SLEEPS_AS_INPUT, TIMED_RUNS].concat();
    let mut violations = Vec::new();
    for path in files_with_tests() {
        let text = read(&path);
        if !text.contains("sleep") && !text.contains("elapsed") {
            continue;
        }
        for (wait, function, line) in waits(&path, &text) {
            let (exempt, advice) = match wait {
                Wait::Sleep => (SLEEPS_AS_INPUT, "sleeps; wait for a condition or use a paused clock"),
                Wait::TimeLimit => (TIMED_RUNS, "limits a duration; assert an order of events or a count"),
            };
            match exempt.iter().find(|(file, name)| path == Path::new(file) && function == *name) {
                Some(used) => unused.retain(|other| other != used),
                None => violations.push(format!("{}:{line}: {function} {advice}", path.display())),
            }
        }
    }
    violations.extend(unused.iter().map(|(file, name)| format!("{file}: {name} needs no exemption")));
    assert_none(violations);
}

#[test]
fn only_fixed_waits_and_upper_bounds_in_test_code_are_found() {
    let text = "fn product() { sleep(d); }
        #[cfg(test)] mod tests {
            fn fixed() { while a {} for _ in b { thread::sleep(d); } }
            fn polls() { while !done() { if a { sleep(d); } } assert!(t.elapsed() >= d, \"{}\", a < b); }
            fn limited() { assert!(t.elapsed().as_secs() < 5); }
            #[tokio::test(start_paused = true)] async fn paused() { sleep(d).await; }
        }";
    let expected = [(Wait::Sleep, "fixed".to_owned(), 3), (Wait::TimeLimit, "limited".to_owned(), 5)];
    assert_eq!(waits(Path::new("src/x.rs"), text), expected);
}
