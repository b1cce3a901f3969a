//! The shape of the catalog: the columns that every kind of problem has, and the macro that declares them.

use super::{ProblemLevel, ProblemTopic};
use crate::control::status::TenantProblem;
use outboxd_core::maintenance::check::Level;

/// How the views treat a kind of problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Policy {
    /// The stable name in JSON and in the metric.
    pub name: &'static str,
    pub topic: ProblemTopic,
    /// The level in `status`, the dashboard and the metric. `None` if they leave it out.
    pub status: Option<ProblemLevel>,
    pub doctor: Check,
    /// The class in the list of tenants. `None` if the problem concerns the daemon rather than one file.
    pub tenant: Option<TenantProblem>,
}

/// The check of `doctor` that fails because of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Check {
    pub name: &'static str,
    /// It decides the exit code, and therefore differs from the level in `status` for some released problems.
    pub level: Level,
    /// `doctor` also examines this itself, in more detail. The problem is shown only if that finds nothing wrong.
    pub is_probed: bool,
}

impl Check {
    pub(super) const fn new(name: &'static str, level: Level) -> Self {
        Self { name, level, is_probed: false }
    }

    pub(super) const fn probed(name: &'static str, level: Level) -> Self {
        Self { name, level, is_probed: true }
    }
}

/// Declares `Problem`, whose variants hold facts, and `ProblemKind`, which has the same variants and their [`Policy`].
macro_rules! catalog {
    ($(
        $(#[$doc:meta])* $variant:ident { $($field:ident: $type:ty),* } =>
            $name:literal, $topic:ident, $status:expr, $doctor:expr, $tenant:expr;
    )*) => {
        /// Something that is wrong, with the facts that describe it.
        #[derive(Clone, Copy, Debug)]
        pub(in crate::control) enum Problem<'a> {
            $($(#[$doc])* $variant { $($field: $type),* },)*
        }

        impl Problem<'_> {
            pub(in crate::control) fn kind(&self) -> ProblemKind {
                match self {
                    $(Self::$variant { .. } => ProblemKind::$variant,)*
                }
            }
        }

        /// The stable name of a problem. Later versions may add names.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[derive(serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
        pub(crate) enum ProblemKind {
            $(#[serde(rename = $name)] $variant,)*
            /// A value from a newer daemon that this version does not know.
            #[serde(rename = "unknown", other)]
            Unknown,
        }

        impl ProblemKind {
            /// The kinds that this version reports.
            pub(crate) const ALL: &[Self] = &[$(Self::$variant,)*];

            pub(crate) fn policy(self) -> Policy {
                use TenantProblem::*;
                match self {
                    $(Self::$variant => Policy {
                        name: $name,
                        topic: ProblemTopic::$topic,
                        status: $status,
                        doctor: $doctor,
                        tenant: $tenant,
                    },)*
                    Self::Unknown => Policy {
                        name: "unknown",
                        topic: ProblemTopic::Unknown,
                        status: Some(ProblemLevel::Warn),
                        doctor: Check::new("daemon", Warn),
                        tenant: None,
                    },
                }
            }
        }
    };
}

pub(super) use catalog;
