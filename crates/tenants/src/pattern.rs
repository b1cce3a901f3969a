//! The path pattern that maps tenants to files, such as `tenants/{tenant}.db` or `storage/{tenant}/main.sqlite3`.
//!
//! A tenant's name is the text that the placeholder stands for. File names need not be UTF-8, so a byte that is not is
//! written as U+FFFD and two hex digits, as is each byte of a real U+FFFD. Names and files correspond one to one.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};
use std::{fmt, fs, io};

use crate::types::TenantName;
use outboxd_store::sqlite::connection::parent_dir;
use outboxd_store::sqlite::orphaned_wal;

/// The text in a path that stands for a tenant's name.
pub const PLACEHOLDER: &str = "{tenant}";

/// The longest file name that common file systems allow, in bytes.
const NAME_MAX: usize = 255;

/// Starts an escaped byte in a name.
const ESCAPE: char = char::REPLACEMENT_CHARACTER;

/// A path with at least one placeholder. All of them stand for the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TenantPattern {
    root: PathBuf,
    /// The path below `root`, by component. There is at least one, and the first has a placeholder.
    components: Vec<NamePattern>,
}

impl TenantPattern {
    /// Parses a path. Returns `None` if it has no placeholder, and so names a single file.
    ///
    /// # Errors
    /// Returns the reason why the path cannot be a pattern.
    pub fn parse(path: &Path) -> Result<Option<Self>, String> {
        let parts: Vec<Component<'_>> = path.components().collect();
        let Some(first) = parts.iter().position(|part| part.as_os_str().to_string_lossy().contains(PLACEHOLDER)) else {
            return Ok(None);
        };
        let (root, below) = parts.split_at(first);
        if below.contains(&Component::ParentDir) {
            return Err(format!("it has .. after {PLACEHOLDER}; write the path without it"));
        }
        if path.as_os_str().as_bytes().ends_with(b"/") {
            return Err(format!("it names directories; add the name of the file, as in {PLACEHOLDER}/app.db"));
        }
        let component = |part: &Component<'_>| {
            let text = part.as_os_str().to_str().ok_or("it is not UTF-8")?;
            Ok(NamePattern(text.split(PLACEHOLDER).map(str::to_owned).collect()))
        };
        let components = below.iter().map(component).collect::<Result<_, String>>()?;
        Ok(Some(Self { root: if root.is_empty() { ".".into() } else { root.iter().collect() }, components }))
    }

    /// Returns the deepest directory whose path has no placeholder.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the same pattern below another directory.
    pub fn with_root(&self, root: PathBuf) -> Self {
        Self { root, components: self.components.clone() }
    }

    /// Returns whether each tenant has a directory of its own.
    pub fn is_nested(&self) -> bool {
        self.components.len() > 1
    }

    /// Returns the path of a tenant's file. A name from a user must pass [`Self::check_name`] first.
    pub fn path(&self, name: &str) -> PathBuf {
        let name = unescape(name);
        let mut path = self.root.clone();
        path.extend(self.components.iter().map(|component| OsString::from_vec(component.expand(&name))));
        path
    }

    /// Checks that `name` can be a tenant's, whether or not its file exists.
    ///
    /// # Errors
    /// Returns a message that quotes the name.
    pub fn check_name(&self, name: &str) -> Result<(), String> {
        let bytes = unescape(name);
        let problem = if escape(&bytes) == name { self.name_problem(&bytes) } else { Some("it is not valid UTF-8") };
        let Some(problem) = problem else { return Ok(()) };
        let shown: String = name.chars().take(64).collect();
        let ellipsis = if shown.len() < name.len() { "..." } else { "" };
        Err(format!(
            "{shown:?}{ellipsis} cannot be a tenant's name, because {problem}; a name is what {PLACEHOLDER} stands for \
             in {self}"
        ))
    }

    fn name_problem(&self, name: &[u8]) -> Option<&'static str> {
        let file = self.components.last().expect("a pattern has a component");
        let is_hidden = |component: &NamePattern| component.0[0].is_empty() && name.starts_with(b".");
        if name.is_empty() {
            Some("it is empty")
        } else if name.contains(&b'/') {
            Some("it contains a slash")
        } else if name.contains(&0) {
            Some("it contains a NUL character")
        } else if name == b"." || self.components.iter().any(is_hidden) {
            Some("it starts with a dot, and hidden files are ignored")
        } else if self.components.iter().any(|component| component.expand(name).len() > NAME_MAX) {
            Some("it is too long for a file name")
        } else if file.is_sidecar(&file.expand(name)) {
            Some("its file name would be that of another database's auxiliary file, such as a -wal file")
        } else {
            None
        }
    }

    /// Returns the tenant that an entry of the root belongs to: its file, or its directory if the pattern is nested.
    pub fn name_of_entry(&self, entry: &OsStr) -> Option<TenantName> {
        let name = self.components[0].extract(entry.as_bytes())?;
        // Only root can read the directory of fsck, so it would be reported as an unreadable tenant.
        (self.name_problem(name).is_none() && entry != "lost+found").then(|| escape(name).into())
    }

    /// Returns the sorted names of the tenants that have a file. That includes a file that cannot be reached for lack
    /// of permission, so that it is reported.
    ///
    /// # Errors
    /// Fails if the root cannot be read.
    pub fn list(&self) -> io::Result<Vec<TenantName>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.root)? {
            let entry = entry?;
            let Some(name) = self.name_of_entry(&entry.file_name()) else { continue };
            let is_plain_file = !self.is_nested() && entry.file_type().is_ok_and(|kind| kind.is_file());
            if is_plain_file || may_be_file(&self.path(&name)) {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    /// Lists the WALs that were set aside in the tenants' directories, including those of tenants whose file is gone.
    pub fn orphaned_wals(&self) -> Vec<PathBuf> {
        let mut directories = BTreeSet::from([self.root.clone()]);
        for entry in fs::read_dir(&self.root).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_file()) {
                continue;
            }
            let Some(name) = self.name_of_entry(&entry.file_name()) else { continue };
            let target = orphaned_wal::link_target(&self.path(&name));
            directories.insert(parent_dir(&target).to_owned());
        }
        directories.iter().flat_map(|directory| orphaned_wal::in_directory(directory)).collect()
    }
}

impl fmt::Display for TenantPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path(PLACEHOLDER).display().fmt(f)
    }
}

fn may_be_file(path: &Path) -> bool {
    match fs::metadata(path) {
        Ok(metadata) => metadata.is_file(),
        Err(error) => !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
    }
}

/// One component of a pattern, as the literal text around its placeholders.
#[derive(Clone, Debug, PartialEq, Eq)]
struct NamePattern(Vec<String>);

impl NamePattern {
    fn expand(&self, name: &[u8]) -> Vec<u8> {
        self.0.iter().map(String::as_bytes).collect::<Vec<_>>().join(name)
    }

    /// Returns the name for which this expands to `text`.
    fn extract<'a>(&self, text: &'a [u8]) -> Option<&'a [u8]> {
        let literal_len: usize = self.0.iter().map(String::len).sum();
        let name_len = text.len().checked_sub(literal_len)?.checked_div(self.0.len() - 1)?;
        let name = &text[self.0[0].len()..][..name_len];
        (self.expand(name) == text).then_some(name)
    }

    /// Returns whether `file` is the name of another matching file, followed by the suffix of a sidecar.
    fn is_sidecar(&self, file: &[u8]) -> bool {
        (0..file.len()).any(|at| is_sidecar_suffix(&file[at..]) && self.extract(&file[..at]).is_some())
    }
}

/// Returns whether SQLite or outboxd appends `suffix` to the name of a database for a file that it keeps beside it.
fn is_sidecar_suffix(suffix: &[u8]) -> bool {
    let is_numbered =
        |prefix: &&str| suffix.strip_prefix(prefix.as_bytes()).and_then(<[u8]>::first).is_some_and(u8::is_ascii_digit);
    matches!(suffix, b"-wal" | b"-shm" | b"-journal")
        || suffix.starts_with(b".outboxd.")
        || [".schema-", ".part-", ".restore-", ".replaced-"].iter().any(is_numbered)
}

fn escape(name: &[u8]) -> String {
    let escaped = |bytes: &[u8]| bytes.iter().map(|byte| format!("{ESCAPE}{byte:02X}")).collect::<String>();
    let mut text = String::with_capacity(name.len());
    for chunk in name.utf8_chunks() {
        for c in chunk.valid().chars() {
            if c == ESCAPE { text.push_str(&escaped(c.to_string().as_bytes())) } else { text.push(c) }
        }
        text.push_str(&escaped(chunk.invalid()));
    }
    text
}

fn unescape(name: &str) -> Vec<u8> {
    let mut pieces = name.split(ESCAPE);
    let mut bytes = pieces.next().unwrap_or_default().as_bytes().to_vec();
    for piece in pieces {
        let byte = piece.get(..2).and_then(|hex| u8::from_str_radix(hex, 16).ok()).filter(|byte| !byte.is_ascii());
        bytes.extend(byte);
        bytes.extend(&piece.as_bytes()[if byte.is_some() { 2 } else { 0 }..]);
    }
    bytes
}

#[cfg(test)]
mod tests;
