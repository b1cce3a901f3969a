//! Forecasts when the disk of the database will be full, and that of the application's file in an external capture.
//!
//! Each warning is logged once, and again only if the condition has worsened.

use std::path::Path;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use crate::database::DatabaseContext;
use crate::telemetry::humanize::file_sizes;
use outboxd_admin::reports::statistics::{self, ApplicationFile, Disk, FileSizes};
use outboxd_capture as capture;
use outboxd_event::Millis;
use outboxd_store::sqlite::disk_forecast::{DiskForecast, DiskUsage};
use outboxd_store::sqlite::error::StoreError;

/// How often the free disk space is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

/// The history of both disks.
#[derive(Default)]
pub(super) struct DiskMonitor {
    sampled_at: Option<Instant>,
    outbox: DiskHistory,
    /// Unused while the application's file is on the outbox's disk.
    application: DiskHistory,
}

#[derive(Default)]
struct DiskHistory {
    forecast: DiskForecast,
    /// When the disk will be full, if it is filling up.
    full_at: Option<Millis>,
    /// The time until the disk is full, as of the last warning.
    logged_full_in: Option<Millis>,
    was_low: bool,
}

struct Sample {
    sizes: FileSizes,
    outbox: Option<DiskUsage>,
    application: Option<ApplicationFile>,
}

impl Sample {
    fn read(conn: &Connection, path: &Path) -> Result<Self, StoreError> {
        // The disk must be watched even if a migration has dropped our tables.
        let application = capture::application_path(conn).unwrap_or_default();
        Ok(Self {
            sizes: statistics::sizes(path),
            outbox: statistics::disk_usage(conn, path)?,
            application: application.map(|file| ApplicationFile::read(&file, path)),
        })
    }

    /// Returns the usage of the databases on one disk, or `None` if its free space is unknown.
    fn usage(&self, disk: Disk<'_>) -> Option<DiskUsage> {
        // A rollback journal is left out, because it ends with its transaction.
        let size = |file: &ApplicationFile| file.sizes.bytes + file.sizes.wal_bytes;
        match disk {
            Disk::Application(file) => Some(DiskUsage { used: size(file), available: file.sizes.disk_free_bytes? }),
            Disk::Outbox { .. } => {
                let outbox = self.outbox?;
                let application = self.application.as_ref().filter(|file| file.shares_disk);
                Some(DiskUsage { used: outbox.used + application.map_or(0, size), ..outbox })
            }
        }
    }
}

impl DiskMonitor {
    /// Takes a sample if one is due, and updates the forecasts in the status.
    pub(super) async fn tick(&mut self, context: &DatabaseContext) {
        if self.sampled_at.is_some_and(|at| at.elapsed() < SAMPLE_INTERVAL) {
            return;
        }
        self.sampled_at = Some(Instant::now());
        let path = context.store.path().to_owned();
        let Ok(sample) = context.store.check(move |conn| Sample::read(conn, &path)).await else { return };
        let path = context.store.path().display().to_string();
        self.record(&sample, &path, context.clock.now(), context.shared_status.tenant());
        context.shared_status.update(|status| {
            status.disk_full_at = self.outbox.full_at;
            status.application_disk_full_at = self.application.full_at;
        });
    }

    fn record(&mut self, sample: &Sample, path: &str, now: Millis, tenant: Option<&str>) {
        self.application.full_at = None;
        for disk in Disk::all(path, sample.sizes, sample.application.as_ref()) {
            let history = match disk {
                Disk::Outbox { .. } => &mut self.outbox,
                Disk::Application(_) => &mut self.application,
            };
            let Some(usage) = sample.usage(disk) else { continue };
            history.forecast(disk, usage, now, tenant);
            // In any other case a full disk fails the daemon's own writes, which is logged.
            if sample.application.is_some() {
                history.warn_if_low(disk);
            }
        }
    }
}

impl DiskHistory {
    fn forecast(&mut self, disk: Disk<'_>, usage: DiskUsage, now: Millis, tenant: Option<&str>) {
        self.forecast.record(now, usage);
        let full_in = self.forecast.time_until_full();
        self.full_at = full_in.map(|left| now.saturating_add(left));
        let Some(full_in) = full_in else { return };
        if !self.forecast.is_alarming() {
            return;
        }
        if self.logged_full_in.is_none_or(|logged| full_in <= logged / 2) {
            self.logged_full_in = Some(full_in);
            let hours = full_in as f64 / 3_600_000.0;
            tracing::warn!(
                tenant,
                bytes_left = usage.available,
                hours = (hours * 10.0).round() / 10.0,
                files = file_sizes(&disk.files()),
                "{} will fill up at the current rate",
                name(disk)
            );
        }
    }

    fn warn_if_low(&mut self, disk: Disk<'_>) {
        let sizes = disk.sizes();
        if sizes.is_disk_low() && !self.was_low {
            let files = file_sizes(&disk.files());
            tracing::warn!(bytes_left = sizes.disk_free_bytes, files, "{} is nearly full", name(disk));
        }
        self.was_low = sizes.is_disk_low();
    }
}

fn name(disk: Disk<'_>) -> &'static str {
    match disk {
        Disk::Outbox { .. } => "the database's disk",
        Disk::Application(_) => "the application's disk",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns the forecasts of both disks after the application's has lost half of its space in a minute, of which
    /// the application's file has taken `growth`.
    fn forecasts(shares_disk: bool, growth: u64) -> [Option<Millis>; 2] {
        let mut monitor = DiskMonitor::default();
        for (now, bytes, free) in [(0, 0, 200 * MIB), (60_000, growth, 100 * MIB)] {
            let sizes = FileSizes { bytes, disk_free_bytes: Some(free), ..FileSizes::default() };
            let sample = Sample {
                sizes: FileSizes::default(),
                outbox: Some(DiskUsage { used: MIB, available: if shares_disk { free } else { 900 * MIB } }),
                application: Some(ApplicationFile { sizes, shares_disk, ..ApplicationFile::default() }),
            };
            monitor.record(&sample, "outboxd.db", now, None);
        }
        [monitor.outbox.full_at, monitor.application.full_at]
    }

    #[test]
    fn each_file_system_has_one_forecast() {
        assert_eq!(forecasts(false, 100 * MIB), [None, Some(120_000)]);
        assert_eq!(forecasts(true, 100 * MIB), [Some(120_000), None]);
    }

    #[test]
    fn writes_of_other_programs_cause_no_forecast() {
        assert_eq!(forecasts(false, 0), [None, None]);
        assert_eq!(forecasts(true, 0), [None, None]);
    }
}
