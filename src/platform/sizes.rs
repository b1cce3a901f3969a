//! Sizes that the configuration is checked against. The fuzz targets compile this file on its own.

/// The size of `sun_path`.
pub(crate) const SUN_PATH_BYTES: usize = if cfg!(target_os = "linux") { 108 } else { 104 };
