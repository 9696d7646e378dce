//! Which source file imports which, read from the paths in their code, and the circles among them.
//!
//! A path counts wherever it stands, in a `use` or in an expression. A name that a module only passes on counts for
//! the file that defines it.

use std::collections::{BTreeMap, BTreeSet};

use crate::Text;

/// A path from a crate's folder: `["node", "repair", "plan"]`.
type Name<'a> = Vec<&'a str>;

/// Longest chain of re-exports that is followed.
const REEXPORT_LIMIT: usize = 8;

/// The module in the file at `path`, if that is a part of a crate's library.
pub(crate) fn module(path: &str) -> Option<Name<'_>> {
    let (folder, inner) = path.strip_suffix(".rs")?.split_once("/src/")?;
    Some([folder].into_iter().chain(inner.split('/').filter(|_| inner != "lib")).collect())
}

/// Splits `code` into words, `::` and single signs.
fn tokens(mut code: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while let Some(first) = code.chars().next() {
        let word = code.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(code.len());
        let (token, rest) = code.split_at(if code.starts_with("::") { 2 } else { word.max(first.len_utf8()) });
        tokens.extend((!first.is_whitespace()).then_some(token));
        code = rest;
    }
    tokens
}

/// Reads one path, or one tree of paths in braces, relative to `name`. Returns the tokens after it.
fn read<'a, 't>(tokens: &'t [&'a str], mut name: Name<'a>, found: &mut Vec<Name<'a>>) -> &'t [&'a str] {
    let Some((first, mut rest)) = tokens.split_first() else { return tokens };
    match *first {
        "{" => loop {
            rest = match rest {
                [] => return rest,
                ["}", after @ ..] => return after,
                [",", after @ ..] | ["as", _, after @ ..] => after,
                _ => read(rest, name.clone(), found),
            };
        },
        "crate" => name.truncate(1),
        "super" => name.truncate(name.len().saturating_sub(1)),
        "self" => {}
        word => name.push(word),
    }
    if let ["::", after @ ..] = rest {
        return read(after, name, found);
    }
    found.push(name);
    rest
}

/// Every path in a file's code, made absolute. A path into another crate ends up below the file's own module.
pub(crate) fn named<'a>(text: &'a Text<'_>) -> Vec<Name<'a>> {
    let Some(own) = module(text.path) else { return Vec::new() };
    let tokens = tokens(&text.code);
    let mut found = Vec::new();
    let mut rest = tokens.as_slice();
    while let [_, second, ..] = rest {
        rest = if *second == "::" { read(rest, own.clone(), &mut found) } else { &rest[1..] };
    }
    found
}

/// Whether a file has a function of this name, other than a method.
fn has_function(text: &Text<'_>, name: &str) -> bool {
    text.code.lines().any(|line| !line.starts_with(' ') && line.contains(&format!("fn {name}(")))
}

/// The files of all crates by their module, each with the paths that it names.
struct Modules<'a>(BTreeMap<Name<'a>, (&'a Text<'a>, Vec<Name<'a>>)>);

impl<'a> Modules<'a> {
    /// The module whose file defines `name`.
    fn defining<'m>(&'m self, mut name: &'m [&'a str]) -> &'m [&'a str] {
        let depth = |name: &[&'a str]| (0..=name.len()).rfind(|end| self.0.contains_key(&name[..*end])).unwrap_or(0);
        for _ in 0..REEXPORT_LIMIT {
            let (module, item) = name.split_at(depth(name));
            let mut named = self.0.get(module).into_iter().flat_map(|(_, named)| named);
            let elsewhere = |other: &[&'a str]| other.len() <= depth(other) + 1 && other[..depth(other)] != *module;
            match named.find(|other| other.last() == item.first() && elsewhere(other)) {
                Some(origin) if !item.first().is_some_and(|item| has_function(self.0[module].0, item)) => name = origin,
                _ => break,
            }
        }
        &name[..depth(name)]
    }

    /// Each module with one that it imports, without the modules above and below it.
    fn imports(&self) -> impl Iterator<Item = (&[&'a str], &[&'a str])> {
        let all = self.0.iter().flat_map(|(own, (_, named))| named.iter().map(|name| (&own[..], self.defining(name))));
        all.filter(|(own, other)| !other.starts_with(own) && !own.starts_with(other))
    }
}

fn modules<'a>(files: &'a [Text<'a>]) -> Modules<'a> {
    let source = files.iter().filter(|text| !text.is_test());
    Modules(source.filter_map(|text| Some((module(text.path)?, (text, named(text))))).collect())
}

/// Each group of files that import each other in a circle, as its imports: `a.rs -> b.rs`.
pub(crate) fn circles(files: &[Text<'_>]) -> BTreeSet<Vec<String>> {
    let modules = modules(files);
    circles_in(modules.imports().map(|(own, other)| (modules.0[own].0.path.into(), modules.0[other].0.path.into())))
}

/// The same for the modules of one folder, each with all that is below it. The circles are listed by that folder.
pub(crate) fn folder_circles(files: &[Text<'_>]) -> BTreeMap<String, BTreeSet<Vec<String>>> {
    let modules = modules(files);
    let mut folders = BTreeMap::<String, Vec<_>>::new();
    for (own, other) in modules.imports() {
        let shared = own.iter().zip(other).take_while(|(one, other)| one == other).count();
        let folder = [&[own[0], "src"], &own[1..shared]].concat().join("/");
        folders.entry(folder).or_default().push((own[shared].into(), other[shared].into()));
    }
    let circles = folders.into_iter().map(|(folder, imports)| (folder, circles_in(imports.into_iter())));
    circles.filter(|(_, circles)| !circles.is_empty()).collect()
}

fn circles_in(all: impl Iterator<Item = (String, String)>) -> BTreeSet<Vec<String>> {
    let mut imports = BTreeMap::<String, BTreeSet<String>>::new();
    for (from, to) in all {
        imports.entry(to.clone()).or_default();
        imports.entry(from).or_default().insert(to);
    }
    let reach = |start| {
        let mut seen = BTreeSet::new();
        let mut open = vec![start];
        while let Some(from) = open.pop() {
            open.extend(imports[from].iter().filter(|other| seen.insert(*other)));
        }
        seen
    };
    let reached: BTreeMap<&String, BTreeSet<&String>> = imports.keys().map(|from| (from, reach(from))).collect();
    let circles = reached.iter().map(|(start, others)| {
        let group: BTreeSet<_> = others.iter().copied().filter(|other| reached[other].contains(start)).collect();
        let pairs = group.iter().flat_map(|from| imports[*from].iter().map(move |to| (from, to)));
        pairs.filter(|(_, to)| group.contains(to)).map(|(from, to)| format!("{from} -> {to}")).collect::<Vec<_>>()
    });
    circles.filter(|circle| !circle.is_empty()).collect()
}
