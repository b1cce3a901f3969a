//! An event as its receiver sees it. The inbox and the expressions of webhooks both read events this way.

pub mod identity;
