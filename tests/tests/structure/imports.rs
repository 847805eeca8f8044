//! The graph of imports between the source files of each crate, and its cycles.

use std::collections::{BTreeMap, BTreeSet};

/// The directory of a crate, followed by the names of modules and perhaps of an item.
type ModulePath = Vec<String>;

/// The modules that each module names.
pub struct ImportGraph(BTreeMap<ModulePath, BTreeSet<ModulePath>>);

impl ImportGraph {
    /// Reads the texts of files by their paths. Tests are left out. An import of a re-exported name counts for the
    /// module that defines it.
    pub fn new(files: &BTreeMap<String, String>) -> Self {
        let code: BTreeMap<ModulePath, String> =
            files.iter().filter_map(|(path, text)| Some((module_of(path)?, without_tests(text)))).collect();
        let uses = code.iter().map(|(module, code)| (module.clone(), used_paths(code))).collect();
        let imports = code.iter().map(|(module, code)| {
            // A visibility names a module, but imports nothing.
            let code = code.replace("pub(in crate::", "pub(in ");
            let targets = paths_in(&code).into_iter().filter_map(|path| resolve(&uses, module, &path));
            (module.clone(), targets.filter(|target| target != module).collect())
        });
        ImportGraph(imports.collect())
    }

    /// The groups of modules that import each other. A cycle through a module that contains all its other members is
    /// allowed.
    pub fn cycles(&self) -> Vec<Vec<String>> {
        self.cycles_among(self.0.keys().collect())
    }

    /// The imports between the submodules of `parent` that run upwards. `layers` names them from the bottom, with `self`
    /// for the items of `parent`. All others lie on top. `parent` itself may import from each.
    pub fn upward_imports(&self, parent: &[&str], layers: &[&str]) -> Vec<String> {
        let layer_of = |module: &ModulePath| {
            let name = module.get(parent.len()).map_or("self", String::as_str);
            let layer = layers.iter().position(|layer| *layer == name).unwrap_or(layers.len());
            (module.get(..parent.len())? == parent).then_some(layer)
        };
        let mut upward = Vec::new();
        for (module, targets) in self.0.iter().filter(|(module, _)| module.len() > parent.len()) {
            let Some(own) = layer_of(module) else { continue };
            let above = targets.iter().filter(|target| layer_of(target).is_some_and(|layer| layer > own));
            upward.extend(above.map(|target| format!("{} imports {}", module.join("::"), target.join("::"))));
        }
        upward
    }

    fn cycles_among(&self, mut modules: BTreeSet<&ModulePath>) -> Vec<Vec<String>> {
        let reached: BTreeMap<_, _> = modules.iter().map(|&module| (module, self.reached(module, &modules))).collect();
        let mut cycles = Vec::new();
        while let Some(first) = modules.pop_first() {
            let is_mutual = |other: &&ModulePath| reached[first].contains(other) && reached[other].contains(first);
            let others: BTreeSet<_>;
            (others, modules) = modules.into_iter().partition(is_mutual);
            if others.is_empty() {
                continue;
            }
            // A parent sorts before its submodules.
            if others.iter().all(|other| other.starts_with(first)) {
                cycles.extend(self.cycles_among(others));
            } else {
                cycles.push([first].into_iter().chain(others).map(|module| module.join("::")).collect());
            }
        }
        cycles
    }

    /// The modules that `start` imports, directly or through others of `among`.
    fn reached<'a>(&'a self, start: &'a ModulePath, among: &BTreeSet<&ModulePath>) -> BTreeSet<&'a ModulePath> {
        let (mut reached, mut pending) = (BTreeSet::new(), vec![start]);
        while let Some(module) = pending.pop() {
            pending.extend(self.0[module].iter().filter(|&next| among.contains(next) && reached.insert(next)));
        }
        reached
    }
}

/// The module in a file. `None` for tests, and for files outside of `src`.
fn module_of(path: &str) -> Option<ModulePath> {
    let (member, inner) = path.strip_suffix(".rs")?.split_once("/src/")?;
    let names = inner.split('/').filter(|name| !["lib", "main", "mod"].contains(name));
    (!is_test(path)).then(|| [member].into_iter().chain(names).map(str::to_owned).collect())
}

/// Whether a file contains only tests.
pub fn is_test(path: &str) -> bool {
    path.trim_end_matches(".rs")
        .split('/')
        .skip(1)
        .any(|name| ["test", "tests"].contains(&name) || name.ends_with("_test"))
}

/// The code of a formatted file, without comments and without items that only tests have.
pub fn without_tests(text: &str) -> String {
    let (mut code, mut lines) = (String::new(), text.lines());
    while let Some(line) = lines.next() {
        if let Some(indent) = line.strip_suffix("#[cfg(test)]") {
            let is_outer = |line: &&str| line.strip_prefix(indent).is_some_and(|rest| !rest.starts_with([' ', '/']));
            lines.by_ref().filter(is_outer).find(|line| line.ends_with([';', ',', '}']));
        } else {
            code += line.split("//").next().unwrap_or_default();
            code.push('\n');
        }
    }
    code
}

/// All paths with `::` in code. `a::{b, c as d}` gives `a::b` and `a::c`.
fn paths_in(code: &str) -> Vec<ModulePath> {
    let is_name = |character: char| character.is_alphanumeric() || character == '_';
    let (mut paths, mut path, mut groups) = (Vec::new(), ModulePath::new(), Vec::<ModulePath>::new());
    let mut rest = code;
    while let Some(start) = rest.find(|character| is_name(character) || character == '}') {
        rest = &rest[start..];
        let name;
        (name, rest) = rest.split_at(rest.find(|character| !is_name(character)).unwrap_or(rest.len()).max(1));
        if name == "}" {
            groups.pop();
            continue;
        }
        if path.is_empty() {
            path = groups.last().cloned().unwrap_or_default();
        }
        path.push(name.to_owned());
        if rest.starts_with("::{") {
            groups.push(std::mem::take(&mut path));
        } else if !rest.starts_with("::") || rest.starts_with("::*") || rest.starts_with("::<") {
            paths.extend(Some(std::mem::take(&mut path)).filter(|path| path.len() > 1 || rest.starts_with("::*")));
        }
    }
    paths
}

/// The paths in the `use` declarations of a module.
fn used_paths(code: &str) -> Vec<ModulePath> {
    let starts = ["\nuse ", "\npub use ", "\npub(crate) use ", "\npub(super) use "];
    let declarations = starts.into_iter().flat_map(|start| code.split(start).skip(1));
    declarations.flat_map(|rest| paths_in(rest.split_inclusive(';').next().unwrap_or_default())).collect()
}

/// The module that defines what `path` means in `module`. `None` if that is in another crate.
fn resolve(uses: &BTreeMap<ModulePath, Vec<ModulePath>>, module: &[String], path: &[String]) -> Option<ModulePath> {
    let mut target = module.to_vec();
    for (depth, name) in path.iter().enumerate() {
        let child = [&target[..], std::slice::from_ref(name)].concat();
        match name.as_str() {
            "crate" => target.truncate(1),
            "super" => drop(target.pop()),
            "self" => {}
            _ if uses.contains_key(&child) => target = child,
            _ if depth == 0 => return None,
            _ => match uses.get(&target)?.iter().find(|source| source.last() == Some(name)) {
                Some(source) => return resolve(uses, &target, source),
                None => break,
            },
        }
    }
    uses.contains_key(&target).then_some(target)
}

#[test]
fn whole_cycles_are_found_unless_they_pass_a_parent() {
    let cycles = |files: &[(&str, &str)]| {
        let files = files.iter().map(|(name, code)| (format!("c/src/{name}.rs"), format!("//! A module.\n{code}\n")));
        ImportGraph::new(&files.collect()).cycles()
    };
    let (a, b) = (("a", "use crate::{b::{self, B}};"), ("b", "fn b() { super::d::e::call() }"));
    let rest = [a, b, ("lib", "pub use a::A;"), ("d/mod", "")];
    let with = |code| cycles(&[&rest[..], &[("d/e", code)]].concat());
    assert_eq!(with("use crate::A;"), [["c::a", "c::b", "c::d::e"]]);
    assert!(with("// crate::A\n#[cfg(test)]\nmod tests {\n    use crate::A;\n}").is_empty());

    let (parent, first) = (("p", "use x::X;\nuse y::Y;"), ("p/x", "use super::{P, Y};"));
    assert!(cycles(&[parent, first, ("p/y", "use super::P;")]).is_empty());
    assert_eq!(cycles(&[parent, first, ("p/y", "use super::{P, x::X};")]), [["c::p::x", "c::p::y"]]);
}

#[test]
fn imports_from_higher_layers_and_from_the_parent_are_found() {
    let upward = |code: &str| {
        let files = [("p/mod", "use top::T;"), ("p/low/x", code), ("p/mid", "use super::{P, low::x::X};")];
        let others = [("lib", "pub use p::P;"), ("p/low/mod", ""), ("p/top", "use super::mid::M;")];
        let file = |(name, code)| (format!("c/src/{name}.rs"), format!("//! A module.\n{code}\n"));
        let graph = ImportGraph::new(&files.into_iter().chain(others).map(file).collect());
        graph.upward_imports(&["c", "p"], &["low", "self", "mid"])
    };
    assert!(upward("pub(in crate::p) struct X;").is_empty());
    assert_eq!(upward("use crate::P;"), ["c::p::low::x imports c::p"]);
    assert_eq!(upward("use crate::p::mid::M;"), ["c::p::low::x imports c::p::mid"]);
    assert_eq!(upward("use crate::p::top::T;"), ["c::p::low::x imports c::p::top"]);
}
