//! The captured queries, and the history of their results as plain SQLite computes them.

use std::collections::BTreeMap;

use outboxd_capture::declared::QueryDeclaration;
use serde_json::Value;

use super::super::rng::Rng;
use super::application::{RowId, Rows};

#[derive(Clone, Copy, Debug)]
pub(super) struct Query {
    pub(super) name: &'static str,
    /// The key is the first column, `id`.
    pub(super) sql: &'static str,
    /// The arguments of `json_object` that turn a row of the result into the data of an event.
    pub(super) members: &'static str,
}

/// Each reads the table `c`, which is not captured.
const QUERIES: [Query; 4] = [
    Query {
        name: "joined",
        sql: "SELECT a.id, a.n, c.n AS partner, (SELECT json_group_array(b.n) FROM b WHERE b.code = a.id) AS children
            FROM a LEFT JOIN c ON c.id = a.code WHERE a.n % 4 <> 0",
        members: "'id', id, 'n', n, 'partner', partner, 'children', json(children)",
    },
    // It reads no stamp, so many writes change nothing, and a document can return to an earlier state.
    Query {
        name: "unmatched",
        sql: "SELECT id, code FROM c WHERE NOT EXISTS (SELECT 1 FROM b WHERE b.code = c.id / 2 + 2)",
        members: "'id', id, 'code', code",
    },
    // Several documents read each row of `c`. The query does not compile while a migration has dropped `extra`.
    Query {
        name: "shared",
        sql: "SELECT b.id, c.code, c.extra FROM b JOIN c ON c.id = b.code % 3 + 1",
        members: "'id', id, 'code', code, 'extra', extra",
    },
    Query {
        name: "grouped",
        sql: "SELECT n AS id, sum(code) AS total FROM c GROUP BY n",
        members: "'id', id, 'total', total",
    },
];

/// Returns one or two queries.
pub(super) fn choose(rng: &mut Rng) -> Vec<Query> {
    let mut queries = vec![rng.pick(&QUERIES), rng.pick(&QUERIES)];
    queries.dedup_by_key(|query| query.name);
    queries
}

/// Declares the queries. A single query is accompanied by one that reads the excluded column, and must send nothing.
pub(super) fn declare(queries: &[Query]) -> Vec<QueryDeclaration> {
    let declare = |name: &str, sql: &str| QueryDeclaration {
        aggregate_type: name.into(),
        sql: sql.into(),
        ..QueryDeclaration::default()
    };
    let mut declared = Vec::from_iter(queries.iter().map(|query| declare(query.name, query.sql)));
    if queries.len() == 1 {
        declared.push(declare("refused", "SELECT * FROM a"));
    }
    declared
}

/// Returns the name of a document's query, or `None` for the row of a table.
pub(super) fn query_of(row: &RowId) -> Option<&'static str> {
    let (aggregate_type, _) = row.split_once(' ')?;
    QUERIES.iter().map(|query| query.name).find(|name| *name == aggregate_type)
}

/// The documents of each query that compiles, by the query's name.
pub(super) type Results = BTreeMap<&'static str, Rows>;

/// The results after each commit of the application.
#[derive(Default)]
pub(super) struct ResultHistory {
    results: Vec<Results>,
    /// The index of the oldest results that the next event may report.
    oldest_visible: usize,
}

impl ResultHistory {
    pub(super) fn record(&mut self, results: Results) {
        self.results.push(results);
    }

    pub(super) fn commits(&self) -> usize {
        self.results.len()
    }

    /// Records that a power failure has left only the first commits.
    pub(super) fn undo(&mut self, commits: usize) {
        self.results.truncate(commits);
    }

    /// Records that a step of the reader begins. No snapshot of that step can show earlier results.
    pub(super) fn begin_step(&mut self) {
        self.oldest_visible = self.results.len().saturating_sub(1);
    }

    /// Records that old events are about to be checked again.
    pub(super) fn rewind(&mut self) {
        self.oldest_visible = 0;
    }

    /// Returns whether the reader can have seen a document with this data, or its absence.
    pub(super) fn was_visible(&self, query: &str, document: &RowId, data: Option<&Value>) -> bool {
        let mut visible = self.results[self.oldest_visible..].iter().filter_map(|results| results.get(query));
        visible.any(|documents| documents.get(document) == data)
    }

    /// Returns the current documents of all queries.
    pub(super) fn documents(&self) -> Rows {
        self.results.last().into_iter().flat_map(Results::values).flat_map(Rows::clone).collect()
    }

    pub(super) fn compiling_queries(&self) -> Vec<&'static str> {
        self.results.last().into_iter().flat_map(Results::keys).copied().collect()
    }

    pub(super) fn current(&self, query: &str) -> Option<&Rows> {
        self.results.last()?.get(query)
    }
}
