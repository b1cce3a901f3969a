//! `outboxd db init`, the only command that creates a missing database. It is idempotent.

use serde::Serialize;

use super::advice::{self, ApplicationAdvice};
use crate::cli::CliError;
use crate::cli::args::JsonFlag;
use crate::cli::context::Context;
use crate::cli::report::{Output, Report};
use crate::cli::tenants::selection;
use outboxd_store::schema::ddl;
use outboxd_store::sqlite::separate_wal;
use outboxd_store::suggest;

#[derive(Serialize)]
pub(super) struct Initialized {
    path: String,
    created_file: bool,
    created_tables: bool,
    created_example: bool,
    converted_to_wal: bool,
    /// `None` for a tenant, which gets its source when the daemon first opens its file.
    source: Option<String>,
    notes: Vec<String>,
    migration_tools: Vec<String>,
    settings: ApplicationAdvice,
    #[serde(skip)]
    wal_notice: Option<String>,
    /// Whether the configuration has webhooks, or otherwise rules out the default destination.
    #[serde(skip)]
    has_chosen_destination: bool,
}

pub(super) fn init(context: &Context, example: bool, json: JsonFlag) -> Result<Initialized, CliError> {
    let path = context.database();
    let config = context.config();
    if config.tenant.is_some() {
        selection::create_directories(path)?;
    }
    let wal_notice = advice::wal_notice(path)?;
    let created_file = !path.exists();
    separate_wal::ensure_absent(path)?;
    // A conversion that does not happen must not be announced.
    if wal_notice.is_some() {
        outboxd_setup::try_init(path, &config.source, example, |_| Ok::<_, CliError>(()))?;
    }
    let wal_notice = advice::announce(context, json, wal_notice)?;
    let done = outboxd_setup::init_for_data_of(config.capture.database.as_slice(), path, &config.source, example)?;
    // No application opens the outbox of an external capture.
    let is_external = config.capture.database.is_some();
    let settings = if is_external { ApplicationAdvice::default() } else { ApplicationAdvice::read(path)? };
    Ok(Initialized {
        path: path.display().to_string(),
        created_file,
        created_tables: done.created_tables,
        created_example: done.created_example,
        converted_to_wal: done.wal_conversion.is_some(),
        source: config.tenant.is_none().then_some(done.source),
        notes: [done.notes, done.restored].concat(),
        migration_tools: advice::migration_tools(path)?,
        settings,
        wal_notice,
        has_chosen_destination: !config.webhooks.is_empty() || !context.broker_setting().is_on(),
    })
}

impl Report for Initialized {
    fn text(&self, out: &mut Output) {
        let path = &self.path;
        out.lines(&self.wal_notice);
        if self.created_file {
            out.line(format!("{path}: created a new database"));
        }
        out.lines(&self.notes);
        let source = self.source.as_ref().map(|source| format!(", source {source}")).unwrap_or_default();
        out.line(if self.created_tables {
            format!("{path}: created outboxd's tables, schema version {}{source}", ddl::VERSION)
        } else {
            format!("{path}: already initialized{source}")
        });
        if self.created_example {
            out.line("created the example table assets");
        }
        out.lines(&self.migration_tools);
        self.settings.text(out);
        if self.created_tables {
            out.line(self.next_step());
        }
    }
}

impl Initialized {
    fn next_step(&self) -> String {
        let run = suggest!(Run);
        if self.source.is_none() {
            format!("a running daemon serves a new tenant at once; otherwise start it with `{run}`")
        } else if self.has_chosen_destination {
            format!("start the daemon with `{run}`")
        } else {
            let post = suggest!(Run, "--webhook", "URL");
            format!("start the daemon with `{run}`, or with `{post}` to post events to a URL without NATS")
        }
    }
}
