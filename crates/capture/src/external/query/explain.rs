//! Reads from EXPLAIN which lookups SQLite has chosen for a query, and how it uses them.
//!
//! The output of EXPLAIN can change between versions. SQLite is bundled, and the tests of queries cover each fact here.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::Connection;

use super::compile::KeySource;
use super::lookup::{Lookup, Place};
use super::order::Order;
use super::sandbox::Sandbox;

/// The output of EXPLAIN QUERY PLAN for the statement that computes one document.
pub(super) struct QueryPlan(Vec<PlanStep>);

struct PlanStep {
    id: i64,
    parent: i64,
    kind: StepKind,
}

#[derive(PartialEq, Eq)]
enum StepKind {
    /// A subquery in an expression.
    Subquery {
        is_correlated: bool,
    },
    /// A view or a subquery in a FROM clause that SQLite computes separately.
    View {
        name: String,
    },
    Compound,
    /// The loop over a table. SQLite turns some EXISTS subqueries into a loop that ends at its first match.
    Lookup {
        number: usize,
        is_exists: bool,
    },
    Other,
}

impl StepKind {
    fn parse(detail: &str) -> Self {
        // For example, `SCAN lines VIRTUAL TABLE INDEX 3:3`. `json_each` is a virtual table too, and has no number.
        if let Some((table, index)) = detail.rsplit_once(" VIRTUAL TABLE INDEX ") {
            let number = index.split([':', ' ']).nth(1).and_then(|number| number.parse().ok());
            return number.map_or(Self::Other, |number| Self::Lookup { number, is_exists: table.ends_with(" EXISTS") });
        }
        match detail.split_once(' ') {
            Some(("CORRELATED", _)) => Self::Subquery { is_correlated: true },
            Some(("SCALAR" | "LIST", _)) => Self::Subquery { is_correlated: false },
            Some(("MATERIALIZE" | "CO-ROUTINE", name)) => Self::View { name: name.into() },
            Some(("COMPOUND" | "MERGE", _)) => Self::Compound,
            _ => Self::Other,
        }
    }
}

impl QueryPlan {
    pub(super) fn read(conn: &Connection, sql: &str) -> rusqlite::Result<Self> {
        let mut statement = conn.prepare(&format!("EXPLAIN QUERY PLAN {sql}"))?;
        let steps = statement.raw_query().mapped(|row| {
            let kind = StepKind::parse(row.get_ref("detail")?.as_str()?);
            Ok(PlanStep { id: row.get("id")?, parent: row.get("parent")?, kind })
        });
        Ok(Self(steps.collect::<rusqlite::Result<_>>()?))
    }

    /// Returns whether the documents come from a compound SELECT, whose keys may be in several tables.
    pub(super) fn is_compound(&self) -> bool {
        let is_subquery = |step: &PlanStep| matches!(step.kind, StepKind::Subquery { .. });
        self.0.iter().any(|step| step.kind == StepKind::Compound && !self.ancestors(step).any(is_subquery))
    }

    /// Returns the lookups that the planner has chosen for `sql`, out of all that it has considered, by their numbers.
    pub(super) fn chosen_lookups(
        &self,
        sandbox: &Sandbox,
        sql: &str,
        key: &KeySource,
    ) -> rusqlite::Result<BTreeMap<usize, Lookup>> {
        let uses = LookupUse::read_all(&sandbox.conn, sql)?;
        let considered = sandbox.catalog.lookups.lock();
        let is_uncorrelated = |step: &PlanStep| match &step.kind {
            StepKind::Subquery { is_correlated } => !is_correlated,
            StepKind::View { name } => {
                let is_named_view = sandbox.views.iter().any(|view| view.name.eq_ignore_ascii_case(name));
                let may_be_correlated = !is_named_view && self.is_in_correlated_subquery(step);
                !may_be_correlated && self.ignores_key(step, &considered, key)
            }
            _ => false,
        };
        let is_view = |step: &PlanStep| matches!(step.kind, StepKind::View { .. });
        let mut chosen = BTreeMap::new();
        for (number, usage) in uses {
            let Some(mut lookup) = considered.get(number).cloned() else { continue };
            // Equal lookups in several places of a query have one number.
            let steps = Vec::from_iter(self.lookups().filter(|(own, _)| *own == number).map(|(_, step)| step));
            let everywhere = |holds: &dyn Fn(&PlanStep) -> bool| !steps.is_empty() && steps.iter().copied().all(holds);
            lookup.place = Place {
                is_uncorrelated: everywhere(&|step| self.ancestors(step).any(is_uncorrelated)),
                is_in_view: everywhere(&|step| self.ancestors(step).any(is_view)),
            };
            let is_exists_loop = everywhere(&|step| step.kind == StepKind::Lookup { number, is_exists: true });
            if (is_exists_loop || !usage.is_outside_exists) && lookup.order.requested.is_empty() {
                lookup.order = Order::default();
            }
            lookup.used.retain(|column| usage.columns.contains(column));
            chosen.insert(number, lookup);
        }
        Ok(chosen)
    }

    /// Returns whether SQLite computes all of a view, instead of the rows for one key.
    fn ignores_key(&self, view: &PlanStep, considered: &[Lookup], key: &KeySource) -> bool {
        let is_inside = |step: &PlanStep| self.ancestors(step).any(|ancestor| ancestor.id == view.id);
        let first = self.lookups().find(|(_, step)| is_inside(step));
        let begins_broadly = first.is_some_and(|(number, _)| considered[number].is_broad);
        let mut outside = self.lookups().filter(|(_, step)| !is_inside(step));
        begins_broadly && outside.any(|(number, _)| key.is_searched_by(&considered[number]))
    }

    fn is_in_correlated_subquery(&self, step: &PlanStep) -> bool {
        self.ancestors(step).any(|ancestor| ancestor.kind == StepKind::Subquery { is_correlated: true })
    }

    fn lookups(&self) -> impl Iterator<Item = (usize, &PlanStep)> {
        self.0.iter().filter_map(|step| match step.kind {
            StepKind::Lookup { number, .. } => Some((number, step)),
            _ => None,
        })
    }

    fn ancestors(&self, step: &PlanStep) -> impl Iterator<Item = &PlanStep> {
        let find = |id: i64| self.0.iter().find(|other| other.id == id);
        std::iter::successors(find(step.parent), move |ancestor| find(ancestor.parent))
    }
}

/// What the bytecode does with the rows of a lookup.
#[derive(Default)]
struct LookupUse {
    /// The columns that it reads. The planner's own list has all columns for `EXISTS (SELECT * ...)`, and cannot tell
    /// the columns after the 63rd apart.
    columns: BTreeSet<usize>,
    is_outside_exists: bool,
}

struct Instruction {
    opcode: String,
    p1: i64,
    p2: i64,
    /// The operand P4, if it is a number. For `VFilter`, that is the number of the lookup.
    p4: Option<usize>,
}

/// The code of a subquery.
struct Subroutine {
    return_register: i64,
    is_exists: bool,
}

impl LookupUse {
    fn read_all(conn: &Connection, sql: &str) -> rusqlite::Result<BTreeMap<usize, Self>> {
        let program = read_program(conn, sql)?;
        let mut uses = BTreeMap::<usize, Self>::new();
        let mut open = Vec::<Subroutine>::new();
        for (address, instruction) in program.iter().enumerate() {
            match (instruction.opcode.as_str(), instruction.p4) {
                ("BeginSubrtn", _) => {
                    let is_exists = begins_exists(&program[address + 1..]);
                    open.push(Subroutine { return_register: instruction.p2, is_exists });
                }
                ("Return", _) => open.retain(|subroutine| subroutine.return_register != instruction.p1),
                ("VFilter", Some(number)) => {
                    let usage = uses.entry(number).or_default();
                    usage.is_outside_exists |= !open.last().is_some_and(|subroutine| subroutine.is_exists);
                    let reads = program.iter().filter(|other| other.opcode == "VColumn" && other.p1 == instruction.p1);
                    usage.columns.extend(reads.filter_map(|read| usize::try_from(read.p2).ok()));
                }
                _ => {}
            }
        }
        Ok(uses)
    }
}

/// EXISTS first sets its result to 0, and its limit to 1. Any other subquery begins with NULL or with an empty table.
fn begins_exists(subroutine: &[Instruction]) -> bool {
    let instructions = subroutine.iter().filter(|instruction| instruction.opcode != "Once");
    let start = instructions.map(|instruction| (instruction.opcode.as_str(), instruction.p1));
    start.take(2).eq([("Integer", 0), ("Integer", 1)])
}

fn read_program(conn: &Connection, sql: &str) -> rusqlite::Result<Vec<Instruction>> {
    let mut statement = conn.prepare(&format!("EXPLAIN {sql}"))?;
    let instructions = statement.raw_query().mapped(|row| {
        let p4 = row.get_ref("p4")?.as_str().ok().and_then(|text| text.parse().ok());
        Ok(Instruction { opcode: row.get("opcode")?, p1: row.get("p1")?, p2: row.get("p2")?, p4 })
    });
    instructions.collect()
}
