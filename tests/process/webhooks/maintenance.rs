//! Retention, backups and schema repair beside a daemon that delivers to webhooks.
