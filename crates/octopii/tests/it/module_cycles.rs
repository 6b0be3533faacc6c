//! The modules of a folder import each other in one direction.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// Modules that must not import each other, not even through other modules.
const INDEPENDENT: [(&str, &str); 1] = [("octopii-transfer/sender", "octopii-transfer/receiver")];

/// Folder in which no module imports another one.
const COMMANDS: &str = "octopii-cli/command";

/// Folders with all layers of one feature, some below the node and some above it. Their modules
/// count as those of their crate.
const SLICES: [&str; 2] = ["octopii/release", "octopii-files/release"];

/// Maps modules like `octopii-wal/format/frame` to their code, without comments and unit tests.
type Sources = BTreeMap<String, String>;

/// Maps modules to the modules of the same folder that they import. A subfolder counts as one
/// module.
type Graph = BTreeMap<String, BTreeSet<String>>;

fn read_sources(dir: &Path, parent: &str, sources: &mut Sources) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let module = match path.file_stem().unwrap().to_str().unwrap() {
            "lib" | "main" => parent.to_owned(),
            "tests" => continue,
            name => format!("{parent}/{name}"),
        };
        if path.is_dir() {
            read_sources(&path, &module, sources);
        } else {
            let text = fs::read_to_string(&path).unwrap();
            let code = text.split("\nmod tests {").next().unwrap();
            let code = code.lines().filter(|line| !line.trim_start().starts_with("//"));
            sources.entry(module).or_default().extend(code.flat_map(|line| [line, "\n"]));
        }
    }
}

/// Adds the path at the start of `code` to `paths`, or several for a group `a::{b, c}`. Returns the
/// rest.
fn parse_path<'a>(code: &'a str, module: &str, paths: &mut Vec<String>) -> &'a str {
    if let Some(mut group) = code.strip_prefix('{') {
        while !group.trim_start().starts_with('}') {
            group = parse_path(group.trim_start(), module, paths);
            group = group.trim_start_matches(|c| c != ',' && c != '}').trim_start_matches(',');
        }
        return &group.trim_start()[1..];
    }
    let (name, rest) =
        code.split_at(code.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(code.len()));
    let path = match name {
        "crate" => module.split('/').next().unwrap().to_owned(),
        "super" => module.rsplit_once('/').unwrap().0.to_owned(),
        "self" => module.to_owned(),
        name => format!("{module}/{name}"),
    };
    match rest.strip_prefix("::") {
        Some(rest) => parse_path(rest, &path, paths),
        None => {
            paths.push(path);
            rest
        }
    }
}

/// Returns the paths behind each `start` in the code of `module`.
fn parse_paths(module: &str, code: &str, start: &str) -> Vec<String> {
    let mut paths = Vec::new();
    for (at, _) in code.match_indices(start) {
        parse_path(code[at..].trim_start_matches("use "), module, &mut paths);
    }
    paths
}

/// Returns the module that defines the item at `path`. Follows `pub use`.
fn resolve<'a>(path: &str, uses: &BTreeMap<&'a str, Vec<String>>) -> &'a str {
    let (mut module, mut item) = (path, path);
    while !uses.contains_key(module) {
        (module, item) = module.rsplit_once('/').unwrap();
    }
    let (module, imports) = uses.get_key_value(module).unwrap();
    let is_item = |import: &&String| {
        import
            .rsplit_once('/')
            .is_some_and(|(from, name)| name == item && from != *module && *import != path)
    };
    imports.iter().find(is_item).map_or(*module, |import| resolve(import, uses))
}

fn find_imports(sources: &Sources) -> Graph {
    let uses = sources
        .iter()
        .map(|(module, code)| (module.as_str(), parse_paths(module, code, "use ")))
        .collect();
    let mut graph = Graph::new();
    for (module, code) in sources {
        for path in ["use ", "crate::", "super::"]
            .into_iter()
            .flat_map(|start| parse_paths(module, code, start))
        {
            let lifted = |module: &str| {
                SLICES.iter().fold(module.to_owned(), |module, slice| {
                    module.replace(&format!("{slice}/"), &format!("{slice}::"))
                })
            };
            let imported = &lifted(resolve(&path, &uses));
            let module = &lifted(module);
            // The first names that differ are modules of the same folder.
            let differs = module.split('/').zip(imported.split('/')).position(|(a, b)| a != b);
            if let Some(at) = differs {
                let sibling =
                    |module: &str| module.split('/').take(at + 1).collect::<Vec<_>>().join("/");
                graph.entry(sibling(module)).or_default().insert(sibling(imported));
            }
        }
    }
    graph
}

fn reaches<'a>(graph: &'a Graph, from: &str, to: &str, seen: &mut BTreeSet<&'a str>) -> bool {
    let mut imports = graph.get(from).into_iter().flatten();
    imports.any(|next| next == to || seen.insert(next) && reaches(graph, next, to, seen))
}

#[test]
fn modules_have_no_cycles() {
    let mut sources = Sources::new();
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("..")).unwrap() {
        let dir = entry.unwrap().path();
        // The simulator has only tests.
        if !dir.ends_with("octopii-sim") {
            read_sources(
                &dir.join("src"),
                dir.file_name().unwrap().to_str().unwrap(),
                &mut sources,
            );
        }
    }
    let graph = find_imports(&sources);
    let mut cycles: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (from, to) in
        graph.iter().flat_map(|(from, imports)| imports.iter().map(move |to| (from, to)))
    {
        if reaches(&graph, to, from, &mut BTreeSet::new()) {
            let (folder, from) = from.rsplit_once('/').unwrap();
            cycles
                .entry(folder)
                .or_default()
                .push(format!("{from} -> {}", &to[folder.len() + 1..]));
        }
    }
    assert!(cycles.is_empty(), "imports that close a cycle, by folder: {cycles:#?}");
    let commands =
        graph.iter().filter(|(module, _)| module.rsplit_once('/').unwrap().0 == COMMANDS);
    let commands: Vec<_> = commands.collect();
    assert!(sources.contains_key(COMMANDS), "{COMMANDS} does not exist");
    assert!(commands.is_empty(), "commands that import other commands: {commands:#?}");
    for (one, other) in INDEPENDENT {
        assert!(
            graph.contains_key(one) && graph.contains_key(other),
            "{one} or {other} does not exist"
        );
        for (from, to) in [(one, other), (other, one)] {
            assert!(!reaches(&graph, from, to, &mut BTreeSet::new()), "{from} depends on {to}");
        }
    }
}
