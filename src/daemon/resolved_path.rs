//! Resolves a path for root, who must know whose symbolic links decide where it leads.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

/// The kernel's limit for one path.
const MAX_LINKS: usize = 40;

/// A symbolic link that was followed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FollowedLink {
    pub(crate) path: PathBuf,
    pub(crate) owner: u32,
}

/// An absolute path without symbolic links, and the links that led to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResolvedPath {
    pub(crate) path: PathBuf,
    pub(crate) links: Vec<FollowedLink>,
}

impl ResolvedPath {
    /// Resolves `path`. Components that do not exist are kept as they are.
    pub(crate) fn of(path: &Path) -> io::Result<Self> {
        let mut resolved = Self::default();
        let mut rest = std::path::absolute(path)?;
        loop {
            let mut parts = rest.components();
            let Some(part) = parts.next() else { return Ok(resolved) };
            let remainder = parts.as_path().to_path_buf();
            rest = match resolved.advance(part)? {
                Some(target) => target.join(remainder),
                None => remainder,
            };
        }
    }

    /// Appends one component. If it is a symbolic link, records the link and returns its target instead.
    fn advance(&mut self, part: Component<'_>) -> io::Result<Option<PathBuf>> {
        if part == Component::ParentDir {
            self.path.pop();
            return Ok(None);
        }
        let next = self.path.join(part);
        match next.symlink_metadata() {
            Ok(entry) if entry.is_symlink() => {
                if self.links.len() == MAX_LINKS {
                    return Err(rustix::io::Errno::LOOP.into());
                }
                let target = std::fs::read_link(&next)?;
                self.links.push(FollowedLink { path: next, owner: entry.uid() });
                Ok(Some(target))
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(_) | Err(_) => {
                self.path = next;
                Ok(None)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_are_listed_in_order_and_a_missing_end_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        std::fs::create_dir_all(dir.join("releases/1")).unwrap();
        symlink("releases/1", dir.join("current")).unwrap();
        symlink("../../shared/app.db", dir.join("releases/1/app.db")).unwrap();
        let resolved = ResolvedPath::of(&dir.join("current/app.db")).unwrap();
        assert_eq!(resolved.path, dir.join("shared/app.db"));
        let links = Vec::from_iter(resolved.links.into_iter().map(|link| link.path));
        assert_eq!(links, [dir.join("current"), dir.join("releases/1/app.db")]);

        symlink("loop", dir.join("loop")).unwrap();
        assert!(ResolvedPath::of(&dir.join("loop")).is_err());
    }
}
