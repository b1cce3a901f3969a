//! One daemon that serves a file per tenant.
