//! Masks [quotations](outboxd_event::quote) in every field of a log line.
//!
//! Any write can run a trigger of the application, whose error may contain a payload. The mask is therefore applied
//! where lines are formatted, and does not depend on the code that logs the error.

use std::fmt;

use tracing::field::{Field, Visit};
use tracing_subscriber::field::{MakeVisitor, VisitFmt, VisitOutput};

use outboxd_event::quote;

/// Wraps a formatter of fields, or its visitor.
pub(super) struct Masked<T>(pub(super) T);

impl<Target, T: MakeVisitor<Target>> MakeVisitor<Target> for Masked<T> {
    type Visitor = Masked<T::Visitor>;

    fn make_visitor(&self, target: Target) -> Self::Visitor {
        Masked(self.0.make_visitor(target))
    }
}

impl<T: Visit> Visit for Masked<T> {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.record_str(field, &quote::hide(value));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = format!("{value:?}");
        self.0.record_debug(field, &format_args!("{}", quote::hide(&text)));
    }
}

impl<T: VisitOutput<fmt::Result>> VisitOutput<fmt::Result> for Masked<T> {
    fn finish(self) -> fmt::Result {
        self.0.finish()
    }
}

impl<T: VisitFmt> VisitFmt for Masked<T> {
    fn writer(&mut self) -> &mut dyn fmt::Write {
        self.0.writer()
    }
}

/// Returns a line of the JSON format with masks, or `None` if it needs none. That format takes no formatter of fields.
pub(super) fn json_line(line: &str) -> Option<String> {
    if !quote::is_in(line) {
        return None;
    }
    let mut document = serde_json::from_str(line).ok()?;
    quote::hide_in_json(&mut document);
    Some(format!("{document}\n"))
}
