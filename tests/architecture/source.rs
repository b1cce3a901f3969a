//! Loads and parses the workspace's source files.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use quote::ToTokens;

/// A parsed source file.
#[derive(Clone)]
pub(crate) struct Source {
    /// Relative to the workspace root.
    pub(crate) path: PathBuf,
    pub(crate) text: String,
    /// The name of each struct, enum, trait and type alias at the top level, with its line.
    pub(crate) types: Vec<(String, usize)>,
    /// Every identifier and path outside of test modules, macro arguments included, with its line. `a::{b, c}` yields two paths.
    pub(crate) paths: Vec<(Vec<String>, usize)>,
    /// The value of every string literal outside of test modules, with its line.
    pub(crate) strings: Vec<(String, usize)>,
}

impl Source {
    pub(crate) fn new(path: impl Into<PathBuf>, text: &str) -> Self {
        let mut source = Self {
            path: path.into(),
            text: text.to_owned(),
            types: Vec::new(),
            paths: Vec::new(),
            strings: Vec::new(),
        };
        let items = source.items();
        source.types = items.iter().filter_map(type_name).collect();
        source.scan(items.iter().flat_map(ToTokens::to_token_stream).collect(), &[]);
        source
    }

    /// Parses the items, without inline test modules. A syntax tree cannot be shared between threads, so it is not kept.
    pub(crate) fn items(&self) -> Vec<syn::Item> {
        let mut items =
            syn::parse_file(&self.text).unwrap_or_else(|error| panic!("{}: {error}", self.path.display())).items;
        items.retain(|item| !is_test_module(item));
        items
    }

    /// Collects paths and strings. Works on tokens because a syntax tree does not cover macro arguments.
    fn scan(&mut self, tokens: TokenStream, prefix: &[String]) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        let is_colon = |at: usize| matches!(tokens.get(at), Some(TokenTree::Punct(punct)) if punct.as_char() == ':');
        let mut path = prefix.to_vec();
        for (at, token) in tokens.iter().enumerate() {
            let line = token.span().start().line;
            match token {
                TokenTree::Ident(name) => {
                    path.push(name.to_string());
                    if is_colon(at + 1) && is_colon(at + 2) {
                        continue;
                    }
                }
                TokenTree::Punct(_) if is_colon(at) => continue,
                TokenTree::Group(group) if group.delimiter() == Delimiter::Brace && path.len() > prefix.len() => {
                    self.scan(group.stream(), &std::mem::replace(&mut path, prefix.to_vec()));
                }
                TokenTree::Group(group) if is_doc_comment(group) => {}
                TokenTree::Group(group) => self.scan(group.stream(), &[]),
                TokenTree::Literal(literal) => {
                    if let syn::Lit::Str(string) = syn::Lit::new(literal.clone()) {
                        self.strings.push((string.value(), line));
                    }
                }
                TokenTree::Punct(_) => {}
            }
            if path.len() > prefix.len() {
                self.paths.push((std::mem::replace(&mut path, prefix.to_vec()), line));
            }
        }
    }

    /// Formats a violation as `file:line: message`.
    pub(crate) fn violation(&self, line: usize, message: impl std::fmt::Display) -> String {
        format!("{}:{line}: {message}", self.path.display())
    }

    /// Reports each path that contains one of `patterns`, such as `File::open`, as consecutive segments.
    pub(crate) fn mentions(&self, patterns: &[&str]) -> Vec<String> {
        let mut found = Vec::new();
        for pattern in patterns {
            let segments: Vec<&str> = pattern.split("::").collect();
            let matches =
                self.paths.iter().filter(|(path, _)| path.windows(segments.len()).any(|part| part == segments));
            found.extend(matches.map(|(_, line)| self.violation(*line, pattern)));
        }
        found
    }

    /// Returns whether the file is one of `paths` or is inside one of them.
    pub(crate) fn is_in<'a>(&self, paths: impl IntoIterator<Item = &'a str>) -> bool {
        paths.into_iter().any(|path| self.path.starts_with(path))
    }
}

fn type_name(item: &syn::Item) -> Option<(String, usize)> {
    let name = match item {
        syn::Item::Struct(item) => &item.ident,
        syn::Item::Enum(item) => &item.ident,
        syn::Item::Trait(item) => &item.ident,
        syn::Item::Type(item) => &item.ident,
        _ => return None,
    };
    Some((name.to_string(), name.span().start().line))
}

fn is_doc_comment(group: &proc_macro2::Group) -> bool {
    let first = group.stream().into_iter().next();
    group.delimiter() == Delimiter::Bracket && matches!(first, Some(TokenTree::Ident(name)) if name == "doc")
}

fn is_test_module(item: &syn::Item) -> bool {
    let is_cfg_test = |attribute: &syn::Attribute| {
        attribute.path().is_ident("cfg") && attribute.parse_args::<syn::Ident>().is_ok_and(|name| name == "test")
    };
    matches!(item, syn::Item::Mod(module) if module.attrs.iter().any(is_cfg_test))
}

pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

pub(crate) fn read(path: impl AsRef<Path>) -> String {
    let path = root().join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Lists the Rust files below a directory, relative to the workspace root.
pub(crate) fn rust_files(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(root().join(&directory)).unwrap() {
        let path = directory.as_ref().join(entry.unwrap().file_name());
        if root().join(&path).is_dir() {
            files.extend(rust_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// Returns the production code below a directory.
pub(crate) fn sources(directory: &str) -> Vec<Source> {
    SOURCES.iter().filter(|source| source.path.starts_with(directory)).cloned().collect()
}

/// The source directory of each crate.
pub(crate) static CRATES: LazyLock<Vec<PathBuf>> = LazyLock::new(|| {
    let crates = std::fs::read_dir(root().join("crates")).unwrap();
    let internal = crates.map(|entry| Path::new("crates").join(entry.unwrap().file_name()).join("src"));
    ["src", "core/src", "lab/src"].into_iter().map(PathBuf::from).chain(internal).collect()
});

/// Returns the production code of the crates that have no runtime and no network.
pub(crate) fn library_sources() -> Vec<Source> {
    [sources("core"), sources("crates")].concat()
}

/// Lists the Rust files of all crates and of their tests.
pub(crate) fn files_with_tests() -> Vec<PathBuf> {
    let tests = ["tests", "crates/simulation/tests"].map(PathBuf::from);
    CRATES.iter().chain(&tests).flat_map(rust_files).collect()
}

/// Returns the production code of all crates.
pub(crate) fn all_sources() -> Vec<Source> {
    SOURCES.clone()
}

/// Parsing takes seconds, so the tests share its result.
static SOURCES: LazyLock<Vec<Source>> = LazyLock::new(|| {
    let is_test = |path: &PathBuf| path.with_extension("").iter().any(|part| part == "tests");
    let paths = CRATES.iter().flat_map(rust_files).filter(|path| !is_test(path));
    paths.map(|path| Source::new(&path, &read(&path))).collect()
});

#[test]
fn scan_separates_code_from_strings_and_comments() {
    let text = "/// a::doc\nuse a::{b, c::d};\n// a::comment\nfn f() { m!(e::g::<u8>(), r#\"a::\"text\"\"#); }";
    let source = Source::new("src/x.rs", text);
    let paths: Vec<String> = source.paths.iter().map(|(path, line)| format!("{line} {}", path.join("::"))).collect();
    assert_eq!(paths, ["2 use", "2 a::b", "2 a::c::d", "4 fn", "4 f", "4 m", "4 e::g", "4 u8"]);
    assert_eq!(source.strings, [("a::\"text\"".to_owned(), 4)]);
}
