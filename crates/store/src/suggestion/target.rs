//! What a suggested command must address, and how the code that formats it finds out.

use std::cell::RefCell;
use std::pin::pin;
use std::sync::Arc;

use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

/// The target outside of [`Target::enter`].
static PROCESS: RwLock<Option<Arc<Target>>> = RwLock::new(None);

thread_local! {
    static ENTERED: RefCell<Option<Arc<Target>>> = const { RefCell::new(None) };
}

/// The global options that a command needs to reach the database that a message is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// `--config`, unless the file is found without it.
    pub config: Option<String>,
    /// `--database`.
    pub database: Option<String>,
    pub tenants: Tenants,
}

/// The tenants that a message is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Tenants {
    /// The database is a single file.
    #[default]
    None,
    All,
    One(String),
    /// Commands get a placeholder, because without `--tenant` they would act on every file.
    Unknown,
}

impl Target {
    /// Stands for a tenant that the reader has to choose.
    pub const PLACEHOLDER: &str = "NAME";

    /// Returns the target that this thread has entered, or else that of the process.
    pub fn current() -> Arc<Self> {
        ENTERED.with_borrow(Clone::clone).or_else(|| PROCESS.read().clone()).unwrap_or_default()
    }

    /// Returns the current target with other tenants.
    pub fn for_tenants(tenants: Tenants) -> Arc<Self> {
        Arc::new(Self { tenants, ..Self::clone(&Self::current()) })
    }

    /// Returns the current target, narrowed to one tenant.
    pub fn for_tenant(name: &str) -> Arc<Self> {
        Self::for_tenants(Tenants::One(name.to_owned()))
    }

    /// Makes this the target of the process.
    pub fn install(self: Arc<Self>) {
        *PROCESS.write() = Some(self);
    }

    /// Makes this the current target for the rest of this thread.
    pub fn install_for_thread(self: Arc<Self>) {
        ENTERED.set(Some(self));
    }

    /// Calls `work` with this as the current target.
    pub fn enter<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        /// Restores the outer target, also after a panic.
        struct Outer(Option<Arc<Target>>);

        impl Drop for Outer {
            fn drop(&mut self) {
                ENTERED.set(self.0.take());
            }
        }

        let _outer = Outer(ENTERED.replace(Some(self.clone())));
        work()
    }

    /// Runs `work` with this as the current target. Tasks that it spawns do not inherit the target.
    pub async fn scope<T>(self: Arc<Self>, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        std::future::poll_fn(|context| self.enter(|| work.as_mut().poll(context))).await
    }
}
