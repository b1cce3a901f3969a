//! `outboxd dashboard` and `outboxd token`, which give access to the HTTP API.

use serde::Serialize;

use crate::cli::CliError;
use crate::cli::context::Context;
use crate::cli::report::{Output, Report};
use crate::control::protocol::{DashboardAccess, Request};
use crate::http::{self, Role};
use outboxd_store::suggest;

#[derive(Serialize)]
pub(super) struct DashboardLink {
    /// The address with the key.
    pub(super) url: String,
    #[serde(flatten)]
    access: DashboardAccess,
}

impl Report for DashboardLink {
    fn text(&self, out: &mut Output) {
        out.line(&self.url);
    }
}

/// Runs `dashboard`. Only users with access to the daemon's socket can obtain a key.
pub(super) fn dashboard(context: &Context) -> Result<DashboardLink, CliError> {
    let Some(access) = context.ask::<DashboardAccess>(&Request::Dashboard)? else {
        let fix = format!("start it with `{}`, or use `{}`", suggest!(Run), suggest!(Status));
        return Err(CliError::unavailable("no daemon is running on this database, so there is no dashboard")
            .fix(context.advise_other_database().unwrap_or(fix)));
    };
    // The key goes in the URL fragment, which browsers do not send, so logs and proxies never see it.
    Ok(DashboardLink { url: format!("{}#key={}", access.address, access.key), access })
}

#[derive(Serialize)]
pub(super) struct IssuedToken {
    name: String,
    token: String,
    /// The file that has its hash.
    file: String,
}

impl Report for IssuedToken {
    fn text(&self, out: &mut Output) {
        out.line(&self.token);
        self.json_notes(out);
    }

    fn json_notes(&self, out: &mut Output) {
        let file = &self.file;
        out.note(format!(
            "the token is shown only once; its hash is stored in {file}, and deleting that line revokes it"
        ));
    }
}

/// Runs `token`, which adds a token to the `http.tokens` file. The daemon rereads the file when it changes.
pub(super) fn token(context: &Context, name: String, role: Role) -> Result<IssuedToken, CliError> {
    let Some(path) = &context.config().http.tokens else {
        let fix =
            format!("add `tokens = \"tokens\"` under [http] in the configuration, then run `{}`", suggest!(Reload));
        return Err(CliError::config("http.tokens is not set, so there is no file to store the token in").fix(fix));
    };
    let is_legal = |c: char| c.is_ascii_alphanumeric() || "-._@".contains(c);
    if name.is_empty() || name.len() > 64 || !name.chars().all(is_legal) {
        let message = "a token name must be 1 to 64 characters long and contain only letters, digits and -._@";
        return Err(CliError::usage(message));
    }
    let file = path.display().to_string();
    let write_error = |error| CliError::failure(format!("cannot write {file}: {error}"));
    let token = http::issue(path, &name, role).map_err(write_error)?;
    Ok(IssuedToken { name, token, file })
}
