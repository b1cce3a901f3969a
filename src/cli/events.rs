//! `outboxd events`. `list`, `show` and `tail` read the database directly, and changes go through
//! [`control`](super::control).

mod args;
mod change;
mod list;
mod replay;
mod selection;
mod show;
mod tail;

use crate::cli::tenants::{self, FileUse, Scope};
use crate::cli::{CliError, Exit};
pub(super) use args::EventsCommand;

pub(super) fn dispatch(scope: &Scope, command: EventsCommand) -> Result<Exit, CliError> {
    let file = || match scope {
        Scope::File(context) => Ok(context),
        Scope::Tenants(all) => Err(tenants::selection::tenant_required(all.pattern())),
    };
    match command {
        EventsCommand::List(options) => list::list(scope, &options),
        EventsCommand::Show(options) => options.json.print(&show::show(file()?, &options)?),
        EventsCommand::Tail(options) => tail::tail(file()?, &options),
        EventsCommand::Retry { which, change } => {
            if !which.is_for_all_tenants() {
                file()?;
            }
            let filter = which.filter()?;
            scope.run("retry", FileUse::Write, change.json, |context| change::retry(context, &which, &filter, change))
        }
        EventsCommand::Discard(options) => options.change.json.print(&change::discard(file()?, &options)?),
        EventsCommand::Replay(options) => options.change.json.print(&replay::replay(file()?, &options)?),
    }
}
