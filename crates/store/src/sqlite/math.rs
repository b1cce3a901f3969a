//! SQLite's [math functions](https://sqlite.org/lang_mathfunc.html).
//!
//! Distributions build SQLite with these functions, so schemas and handlers use them. The bundled SQLite lacks them,
//! and a build flag would not apply to programs that depend on this crate. The results must equal those of the built-in
//! functions, because indexes and generated columns store them.

use std::f64::consts::{LN_2, PI};

use rusqlite::Connection;
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::{Value, ValueRef};

type Unary = fn(f64) -> f64;
type Binary = fn(f64, f64) -> f64;

/// These return an integer argument unchanged.
const ROUNDING: [(&str, Unary); 4] =
    [("ceil", f64::ceil), ("ceiling", f64::ceil), ("floor", f64::floor), ("trunc", f64::trunc)];

/// These return NULL for zero instead of negative infinity.
const LOGARITHMS: [(&str, Unary); 4] =
    [("ln", f64::ln), ("log", f64::log10), ("log10", f64::log10), ("log2", f64::log2)];

const UNARY: [(&str, Unary); 16] = [
    ("acos", f64::acos),
    ("acosh", acosh),
    ("asin", f64::asin),
    ("asinh", asinh),
    ("atan", f64::atan),
    ("atanh", atanh),
    ("cos", f64::cos),
    ("cosh", f64::cosh),
    ("degrees", |x| x * (180.0 / PI)),
    ("exp", f64::exp),
    ("radians", |x| x * (PI / 180.0)),
    ("sin", f64::sin),
    ("sinh", f64::sinh),
    ("sqrt", f64::sqrt),
    ("tan", f64::tan),
    ("tanh", f64::tanh),
];

const BINARY: [(&str, Binary); 4] =
    [("atan2", f64::atan2), ("mod", |x, y| x % y), ("pow", f64::powf), ("power", f64::powf)];

/// Registers the functions. SQLite turns a NaN result into NULL, which covers domain errors.
pub fn register(conn: &Connection) -> rusqlite::Result<()> {
    // Indexes and generated columns require deterministic functions; an untrusted schema requires innocuous ones.
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_INNOCUOUS;
    for (name, round) in ROUNDING {
        conn.create_scalar_function(name, 1, flags, move |call| {
            Ok(match numeric(call.get_raw(0)) {
                Value::Real(x) => Value::Real(round(x)),
                other => other,
            })
        })?;
    }
    for (name, log) in LOGARITHMS {
        conn.create_scalar_function(name, 1, flags, move |call| Ok(real(call, 0).filter(|x| *x > 0.0).map(log)))?;
    }
    for (name, function) in UNARY {
        conn.create_scalar_function(name, 1, flags, move |call| Ok(real(call, 0).map(function)))?;
    }
    for (name, function) in BINARY {
        conn.create_scalar_function(name, 2, flags, move |call| {
            Ok(real(call, 0).zip(real(call, 1)).map(|(x, y)| function(x, y)))
        })?;
    }
    conn.create_scalar_function("log", 2, flags, |call| Ok(log_with_base(call)))?;
    conn.create_scalar_function("pi", 0, flags, |_| Ok(PI))
}

/// `log(B, X)`. SQLite requires a base above 1, and casts `X` instead of requiring a number.
fn log_with_base(call: &Context<'_>) -> Option<f64> {
    let divisor = real(call, 0)?.ln();
    let x = match call.get_raw(1) {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => split_number(bytes).0.parse().ok()?,
        _ => real(call, 1)?,
    };
    (divisor > 0.0 && x > 0.0).then(|| x.ln() / divisor)
}

fn real(call: &Context<'_>, index: usize) -> Option<f64> {
    match numeric(call.get_raw(index)) {
        Value::Integer(n) => Some(n as f64),
        Value::Real(x) => Some(x),
        _ => None,
    }
}

/// Converts like `sqlite3_value_numeric_type`: text counts if all of it is a number. Anything else becomes NULL.
fn numeric(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Integer(n) => Value::Integer(n),
        ValueRef::Real(x) => Value::Real(x),
        ValueRef::Text(bytes) => match split_number(bytes) {
            (number, [] | [0, ..]) => {
                number.parse().map(Value::Integer).or_else(|_| number.parse().map(Value::Real)).unwrap_or(Value::Null)
            }
            _ => Value::Null,
        },
        ValueRef::Null | ValueRef::Blob(_) => Value::Null,
    }
}

/// Splits text into the decimal number at its start and the rest, skipping white space around the number. The first
/// part does not parse if it has no digit.
fn split_number(text: &[u8]) -> (&str, &[u8]) {
    let skip = |at: usize, class: &[u8]| at + text[at..].iter().take_while(|byte| class.contains(byte)).count();
    let skip_one = |at: usize, class: &[u8]| at + usize::from(text.get(at).is_some_and(|byte| class.contains(byte)));
    const SPACE: &[u8] = b" \t\n\x0b\x0c\r";
    const DIGITS: &[u8] = b"0123456789";
    let start = skip(0, SPACE);
    let integer_end = skip(skip_one(start, b"+-"), DIGITS);
    let mut end = skip(skip_one(integer_end, b"."), DIGITS);
    if skip_one(end, b"eE") > end {
        let exponent = skip_one(end + 1, b"+-");
        if skip(exponent, DIGITS) > exponent {
            end = skip(exponent, DIGITS);
        }
    }
    (std::str::from_utf8(&text[start..end]).unwrap_or_default(), &text[skip(end, SPACE)..])
}

// The standard library calls the C library for every function above, as SQLite does, except for the inverse hyperbolic
// ones. Its formulas for those round differently, so these are the ones that C libraries use.

/// Above this, 1 is negligible beside the square of the argument.
const LARGE: f64 = (1u32 << 28) as f64;

fn asinh(x: f64) -> f64 {
    let a = x.abs();
    let square = x * x;
    let magnitude = if a < 1.0 / LARGE {
        a
    } else if a > LARGE {
        a.ln() + LN_2
    } else if a > 2.0 {
        (2.0 * a + 1.0 / ((square + 1.0).sqrt() + a)).ln()
    } else {
        (a + square / (1.0 + (1.0 + square).sqrt())).ln_1p()
    };
    magnitude.copysign(x)
}

fn acosh(x: f64) -> f64 {
    if x < 1.0 {
        f64::NAN
    } else if x >= LARGE {
        x.ln() + LN_2
    } else if x > 2.0 {
        (2.0 * x - 1.0 / (x + (x * x - 1.0).sqrt())).ln()
    } else {
        let t = x - 1.0;
        (t + (2.0 * t + t * t).sqrt()).ln_1p()
    }
}

fn atanh(x: f64) -> f64 {
    let a = x.abs();
    let twice = 2.0 * x.abs();
    let magnitude = if a < 1.0 / LARGE {
        a
    } else if a < 0.5 {
        0.5 * (twice + twice * a / (1.0 - a)).ln_1p()
    } else {
        0.5 * (twice / (1.0 - a)).ln_1p()
    };
    magnitude.copysign(x)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection() -> Connection {
        let conn = Connection::open_in_memory().unwrap();
        register(&conn).unwrap();
        conn
    }

    /// The expected values are those of a SQLite with the built-in functions.
    #[test]
    fn results_and_their_types_match_the_built_in_functions() {
        use Value::{Integer, Null, Real};
        let conn = connection();
        for (call, expected) in [
            ("floor(-1.5)", Real(-2.0)),
            ("ceil(9223372036854775807)", Integer(i64::MAX)),
            ("ceiling(' +12 ')", Integer(12)),
            ("trunc('-1.9e1')", Real(-19.0)),
            ("floor('5.')", Real(5.0)),
            ("floor('9223372036854775808')", Real(9_223_372_036_854_775_808.0)),
            ("floor('12 apples')", Null),
            ("floor('1e')", Null),
            ("floor('inf')", Null),
            ("floor('0x10')", Null),
            ("floor('')", Null),
            ("floor(x'31')", Null),
            ("floor(NULL)", Null),
            ("sqrt(16)", Real(4.0)),
            ("sqrt(-1)", Null),
            ("ln(0)", Null),
            ("log(100)", Real(2.0)),
            ("log2(8)", Real(3.0)),
            ("log(2, '8 bits')", Real(3.0)),
            ("log(1, 8)", Null),
            ("log(0.5, 8)", Null),
            ("pow(2, '10')", Real(1024.0)),
            ("exp(1000)", Real(f64::INFINITY)),
            ("mod(-7, 2)", Real(-1.0)),
            ("mod(7, 0)", Null),
            ("degrees(pi())", Real(180.0)),
            ("acosh(0.5)", Null),
            ("acosh(1)", Real(0.0)),
            ("atanh(-1)", Real(f64::NEG_INFINITY)),
            ("atanh(2)", Null),
            ("asinh(-0.75)", Real(-LN_2)),
        ] {
            let found: Value = conn.query_row(&format!("SELECT {call}"), [], |row| row.get(0)).unwrap();
            assert_eq!(found, expected, "{call}");
        }
    }

    #[test]
    fn functions_are_allowed_in_an_untrusted_schema() {
        let conn = connection();
        conn.execute_batch(
            "PRAGMA trusted_schema = OFF;
             CREATE TABLE t (x CHECK (sqrt(x) < 9), whole AS (floor(x)) STORED, y DEFAULT (pi()));
             CREATE INDEX i ON t (ln(x)) WHERE ceil(x) > 0;
             CREATE TRIGGER g AFTER INSERT ON t BEGIN UPDATE t SET y = pow(whole, 2); END;
             INSERT INTO t (x) VALUES (3.5)",
        )
        .unwrap();
        assert_eq!(conn.query_row("SELECT y FROM t", [], |row| row.get::<_, f64>(0)).unwrap(), 9.0);
    }
}
