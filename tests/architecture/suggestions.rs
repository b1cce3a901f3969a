//! The commands that messages suggest are values, and run as printed.

use clap::Parser;
use outboxd::cli::Cli;
use outboxd_store::suggestion::{Command, Suggestion, Target, Tenants};
use proc_macro2::{TokenStream, TokenTree};
use quote::ToTokens;
use syn::punctuated::Punctuated;
use syn::{Expr, ExprLit, Lit, Token};

use crate::assert_none;
use crate::source::{Source, library_sources, sources};

/// Files whose commands are the same for every reader.
const GENERAL_TEXT: &[&str] = &[
    // Help, and the comments of the default configuration.
    "src/cli/capture/args.rs",
    "src/cli/events/args.rs",
    "src/cli/examples.rs",
    "src/config/generate.rs",
    "src/config/keys.rs",
    // Settings and SQL that go into the application's own files.
    "crates/store/src/schema/frameworks.rs",
    "crates/store/src/schema/migration_tools.rs",
    "crates/store/src/schema/portable/migration.rs",
    // The error of an application that uses the library.
    "core/src/enqueue.rs",
    // Reasons that are stored with a failed event.
    "crates/event/src/wire/validation.rs",
    "crates/relay/src/webhook/request.rs",
];

/// Commands that messages name as a cause, not as a remedy.
const CAUSES: &[&str] = &["`outboxd maintenance`", "`outboxd dev`"];

fn product() -> Vec<Source> {
    [sources("src"), library_sources()].concat()
}

/// Returns each use of `suggest!` in `tokens` with its line. An argument that is computed becomes `1`.
fn suggestions(tokens: TokenStream) -> Vec<(Suggestion, usize)> {
    let tokens = Vec::from_iter(tokens);
    let mut found = Vec::new();
    for (at, token) in tokens.iter().enumerate() {
        let TokenTree::Group(group) = token else { continue };
        if !matches!(&tokens[..at], [.., TokenTree::Ident(name), TokenTree::Punct(_)] if name == "suggest") {
            found.extend(suggestions(group.stream()));
            continue;
        }
        let words = syn::parse::Parser::parse2(Punctuated::<Expr, Token![,]>::parse_terminated, group.stream());
        let mut words = words.unwrap().into_iter();
        let variant = words.next().unwrap().to_token_stream().to_string();
        let command = Command::ALL.iter().find(|command| format!("{command:?}") == variant).unwrap();
        let arguments = words.map(|word| match word {
            Expr::Lit(ExprLit { lit: Lit::Str(text), .. }) if text.value() != "ID" => text.value(),
            _ if *command == Command::Token => "read".into(),
            _ if *command == Command::Erase => "users/1".into(),
            _ => "1".into(),
        });
        found.push((Suggestion::new(*command).args(arguments), token.span().start().line));
    }
    found
}

#[test]
fn every_suggested_command_is_accepted_by_the_parser() {
    let target =
        Target { config: Some("a.toml".into()), database: Some("b.db".into()), tenants: Tenants::One("c".into()) };
    let mut violations = Vec::new();
    let mut used = Vec::new();
    for source in product().iter().filter(|source| source.text.contains("suggest!")) {
        for (suggestion, line) in suggestions(source.items().iter().flat_map(ToTokens::to_token_stream).collect()) {
            let text = suggestion.render(&target);
            // An operator chooses the role.
            if let Err(error) = Cli::try_parse_from(text.replace("ROLE", "read").split(' ')) {
                violations.push(source.violation(line, format!("`{text}`: {:?}", error.kind())));
            }
            used.push(text);
        }
    }
    let is_unused =
        |command: &&Command| !used.iter().any(|text| text.starts_with(&format!("outboxd {}", command.name())));
    violations.extend(Command::ALL.iter().filter(is_unused).map(|command| format!("{command:?} is never suggested")));
    assert_none(violations);
}

#[test]
fn no_message_spells_out_a_command() {
    let is_spelled_out = |text: &str| {
        let text = CAUSES.iter().fold(text.to_owned(), |text, cause| text.replace(cause, ""));
        let mut rests = text.split("outboxd ").skip(1);
        let starts_with =
            |rest: &str, name| rest.strip_prefix(name).is_some_and(|after| !after.starts_with(char::is_alphabetic));
        rests.any(|rest| Command::ALL.iter().any(|command| starts_with(rest, command.name())))
    };
    let mut violations = Vec::new();
    for source in product().iter().filter(|source| !source.is_in(GENERAL_TEXT.iter().copied())) {
        let literals = source.strings.iter().filter(|(text, _)| is_spelled_out(text));
        violations.extend(literals.map(|(_, line)| source.violation(*line, "build the command with `suggest!`")));
    }
    assert_none(violations);
}
