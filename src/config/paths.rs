//! Resolves the paths in the configuration file, the environment and the command line.
//!
//! A file that exists under the exact name given always wins. Otherwise white space and quotes are removed, `~/` is
//! expanded, and the database may be named by a connection string.

use std::path::{Path, PathBuf};

use crate::config::load::exists;
use crate::config::normalize::unquote;
use crate::config::{connection_string, tenants};

/// Where a path was written, which decides what it is relative to.
#[derive(Clone, Copy)]
pub(super) enum PathOrigin<'a> {
    /// Relative to the directory of this configuration file.
    File(&'a Path),
    /// Relative to the current directory, unless the file exists beside this configuration file. Existing deployments
    /// rely on that exception.
    Environment(&'a Path),
    /// Relative to the current directory.
    Argument,
}

/// An absolute path, and a warning if the user may have meant another file.
pub(super) struct ResolvedPath {
    pub(super) path: PathBuf,
    pub(super) warning: Option<String>,
}

pub(super) struct PathResolver<'a> {
    pub(super) origin: PathOrigin<'a>,
    /// The value of `HOME`.
    pub(super) home: Option<&'a str>,
    /// Replaces the current directory, for the variables and flags of a service.
    pub(super) directory: Option<&'a Path>,
}

impl PathResolver<'_> {
    /// Resolves the path of any file other than the database.
    pub(super) fn file(&self, text: &str) -> Result<ResolvedPath, String> {
        self.prefer_literal(text, self.expand(clean(text)))
    }

    /// Resolves the path or connection string of the database.
    pub(super) fn database(&self, text: &str) -> Result<ResolvedPath, String> {
        let resolved = self.prefer_literal(text, self.connection_string(clean(text)))?;
        tenants::check_path(&resolved.path)?;
        Ok(resolved)
    }

    fn prefer_literal(&self, text: &str, interpreted: Result<ResolvedPath, String>) -> Result<ResolvedPath, String> {
        let literal = self.locate(Path::new(text)).path;
        if text.is_empty() || !exists(&literal) {
            return interpreted;
        }
        let warning = match interpreted {
            Ok(resolved) if resolved.path == literal => return Ok(resolved),
            Ok(ResolvedPath { path, .. }) if exists(&path) => {
                Some(format!("a file with exactly this name exists, so it is used instead of {}", path.display()))
            }
            Ok(_) | Err(_) => None,
        };
        Ok(ResolvedPath { path: literal, warning })
    }

    fn connection_string(&self, text: &str) -> Result<ResolvedPath, String> {
        if text.is_empty() {
            return Err("it is empty".into());
        }
        let mut candidates = Vec::new();
        for path in connection_string::paths(text)? {
            let path = clean(&path);
            let candidate = self.expand(path)?;
            if (path.starts_with('$') || path.contains("${")) && !path.contains("${tenant}") && !exists(&candidate.path)
            {
                return Err("it contains an unexpanded variable; write the variable's value instead".into());
            }
            candidates.push(candidate);
        }
        // In the root directory, the relative and the absolute reading are the same file.
        candidates.sort_by(|one, other| one.path.cmp(&other.path));
        candidates.dedup_by(|one, other| one.path == other.path);
        let names: Vec<_> = candidates.iter().map(|candidate| candidate.path.display().to_string()).collect();
        if candidates.len() > 1 {
            candidates.retain(|candidate| tenants::is_present(&candidate.path));
        }
        match <[ResolvedPath; 1]>::try_from(candidates) {
            Ok([only]) => Ok(only),
            Err(existing) => Err(format!(
                "depending on the driver, this URL means {}, and {}; write the plain path",
                names.join(" or "),
                if existing.is_empty() { "none of them exists" } else { "more than one of them exists" }
            )),
        }
    }

    fn expand(&self, text: &str) -> Result<ResolvedPath, String> {
        if text.is_empty() {
            return Err("it is empty".into());
        }
        if text.contains('\0') {
            return Err("it contains a NUL character".into());
        }
        match (text.strip_prefix("~/"), self.origin, self.home) {
            (None, ..) => Ok(self.locate(Path::new(text))),
            (Some(_), PathOrigin::File(_), _) => {
                Err("~ is a different directory for each user who reads this file; write the full path".into())
            }
            (Some(_), _, None) => Err("it starts with ~, but HOME is not set; write the full path".into()),
            (Some(rest), _, Some(home)) => Ok(self.locate(Path::new(&format!("{home}/{rest}")))),
        }
    }

    fn locate(&self, path: &Path) -> ResolvedPath {
        let in_directory = self.directory.map_or_else(|| path.to_owned(), |directory| directory.join(path));
        let here = || std::path::absolute(&in_directory).unwrap_or_else(|_| in_directory.clone());
        let (path, warning) = match self.origin {
            PathOrigin::File(file) => (resolve_against_file(file, path), None),
            PathOrigin::Environment(file) if exists(&resolve_against_file(file, path)) => {
                let old = resolve_against_file(file, path);
                let here = here();
                let is_hidden = exists(&here) && here.canonicalize().ok() != old.canonicalize().ok();
                let warning = is_hidden.then(|| {
                    format!(
                        "{} is used, not {}; both files exist, so write an absolute path to choose between them",
                        old.display(),
                        here.display()
                    )
                });
                (old, warning)
            }
            PathOrigin::Environment(_) | PathOrigin::Argument => (here(), None),
        };
        ResolvedPath { path, warning }
    }
}

/// Rejects a URL, a signing secret or a header that was written in place of the path of the file that should contain
/// it. As a path, it would appear in errors and in `config show`.
pub(super) fn reject_inline_secret(text: &str, path: &Path) -> Result<(), String> {
    let text = clean(text);
    let is_secret = text.strip_prefix("whsec_").is_some_and(|rest| rest.len() >= 24 && !rest.contains(['.', '_', '-']));
    let is_header = text.split_once(": ").is_some_and(|(name, _)| !name.contains(['/', ' ']));
    if (is_secret || is_header || text.contains("://")) && !exists(path) {
        return Err("it looks like the contents of the file; save them in a file and name that file here".into());
    }
    Ok(())
}

/// Removes the white space and the quotes around a path.
pub(super) fn clean(text: &str) -> &str {
    unquote(text.trim()).trim()
}

/// Returns whether `file` names a device or a file descriptor, such as `/dev/null` or the `/dev/fd/63` of `<(command)`.
pub(super) fn is_device(file: &Path) -> bool {
    let Some(directory) = file.parent() else { return false };
    let is_number = file.file_name().is_some_and(|name| name.as_encoded_bytes().iter().all(u8::is_ascii_digit));
    let is_descriptor = is_number && directory.ends_with("fd");
    is_descriptor || directory == Path::new("/dev")
}

/// Resolves `path` against the directory of `file`, or against the current directory if `file` is a device.
pub(super) fn resolve_against_file(file: &Path, path: &Path) -> PathBuf {
    if is_device(file) {
        return std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    }
    file.parent().map_or_else(|| path.to_owned(), |directory| directory.join(path))
}
