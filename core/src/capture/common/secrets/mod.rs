//! Guesses which columns hold secrets.
//!
//! | Module | Evidence |
//! |---|---|
//! | `names` | The names of a column and its table |
//! | `related` | The other columns of the table, and the secret keys that a column refers to |
//! | `settings` | The name of a row in a table of names and values |
//! | `values` | The form of a value |
//! | `rows` | Applies `settings` and `values` to the rows of a declared capture |

mod names;
pub(crate) mod related;
pub(crate) mod rows;
pub(crate) mod settings;
pub(crate) mod values;

pub(crate) use names::{extends, is_id, may_be_secret, suggests_secret, words};
