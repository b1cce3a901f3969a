use super::*;

fn pattern(path: impl AsRef<Path>) -> TenantPattern {
    TenantPattern::parse(path.as_ref()).unwrap().unwrap()
}

/// Returns the tenant whose database is at `path`.
fn name_of(pattern: &TenantPattern, path: impl AsRef<Path>) -> Option<String> {
    let entry = path.as_ref().strip_prefix(pattern.root()).ok()?.iter().next()?;
    let name = pattern.name_of_entry(entry)?;
    (pattern.path(&name) == path.as_ref()).then(|| name.to_string())
}

#[test]
fn root_is_the_deepest_directory_without_the_placeholder() {
    assert_eq!(TenantPattern::parse(Path::new("/data/app.db")), Ok(None));
    for (text, root, is_nested, path) in [
        ("/data/{tenant}.db", "/data", false, "/data/a.db"),
        ("/data/./x//db-{tenant}", "/data/x", false, "/data/x/db-a"),
        ("/data/{tenant}/db/main.db", "/data", true, "/data/a/db/main.db"),
        ("/data/{tenant}/{tenant}.db", "/data", true, "/data/a/a.db"),
        ("{tenant}-{tenant}.db", ".", false, "./a-a.db"),
    ] {
        let pattern = pattern(text);
        assert_eq!((pattern.root(), pattern.is_nested()), (Path::new(root), is_nested), "{text}");
        assert_eq!(pattern.path("a"), Path::new(path));
        assert_eq!(name_of(&pattern, path).as_deref(), Some("a"));
    }
    for text in ["/data/{tenant}/", "/data/{tenant}/../app.db"] {
        assert!(TenantPattern::parse(Path::new(text)).is_err(), "{text}");
    }
}

#[test]
fn every_placeholder_stands_for_the_same_name() {
    let twice = pattern("/data/{tenant}/{tenant}.db");
    for path in ["/data/a/b.db", "/data/a", "/data/a/a.db/x", "/other/a/a.db"] {
        assert_eq!(name_of(&twice, path), None, "{path}");
    }
}

#[test]
fn sidecars_and_hidden_files_are_not_tenants() {
    let bare = pattern("/data/{tenant}");
    let suffixed = pattern("/data/{tenant}.db");
    for suffix in ["-wal", "-shm", "-journal", ".outboxd.lock", ".schema-5.bak", ".replaced-20260101-wal", ".part-7"] {
        assert_eq!(name_of(&bare, format!("/data/a{suffix}")), None, "{suffix}");
        assert_eq!(name_of(&suffixed, format!("/data/a.db{suffix}")), None, "{suffix}");
        // With an extension after it, the suffix is part of an ordinary name.
        assert_eq!(name_of(&suffixed, format!("/data/a{suffix}.db")), Some(format!("a{suffix}")));
    }
    for path in ["/data/.a.db", "/data/._a.db", "/data/.db"] {
        assert_eq!(name_of(&suffixed, path), None, "{path}");
    }
}

#[test]
fn any_file_name_has_a_name_that_leads_back_to_it() {
    let pattern = pattern("/data/{tenant}.db");
    let texts = ["Acme Inc.", "example.com", "Müller", "100%", "*", ">", "{x}", "a\nb", "caf\u{fffd}E9", "-x"];
    let mut names = Vec::new();
    for stem in texts.map(str::as_bytes).into_iter().chain([&b"caf\xe9"[..], b"\xff\xfe"]) {
        let path = PathBuf::from(OsString::from_vec([b"/data/", stem, b".db"].concat()));
        let name = name_of(&pattern, &path).unwrap();
        assert_eq!((pattern.check_name(&name), pattern.path(&name)), (Ok(()), path));
        assert!(!names.contains(&name), "{name}");
        names.push(name);
    }
    assert_eq!((&*names[2], &*names[10]), ("Müller", "caf\u{fffd}E9"));
}

#[test]
fn name_cannot_leave_the_root() {
    let nested = pattern("/data/{tenant}/main.db");
    for name in ["", ".", "..", "../x", "a/b", "/etc", "a\0", "\u{fffd}2E\u{fffd}2E", "\u{fffd}", &"x".repeat(256)] {
        let error = nested.check_name(name).unwrap_err();
        assert!(error.contains("/data/{tenant}/main.db") && error.len() < 250, "{error}");
    }
    assert!(pattern("/data/.{tenant}/main.db").check_name(".").is_err());
}

#[test]
fn listing_has_only_tenants_with_a_file() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    for name in ["directory.db", "x", "empty"] {
        fs::create_dir(root.join(name)).unwrap();
    }
    for name in ["b.db", "a.db", "a.db-wal", "notes.txt", "x/main.db"] {
        fs::write(root.join(name), "").unwrap();
    }
    std::os::unix::fs::symlink("x/main.db", root.join("link.db")).unwrap();
    std::os::unix::fs::symlink("absent", root.join("dangling.db")).unwrap();
    assert_eq!(pattern(root.join("{tenant}.db")).list().unwrap(), ["a", "b", "link"].map(TenantName::from));
    assert_eq!(pattern(root.join("{tenant}/main.db")).list().unwrap(), [TenantName::from("x")]);
    assert!(pattern(root.join("absent/{tenant}.db")).list().is_err());
}
