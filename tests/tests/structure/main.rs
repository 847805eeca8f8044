//! Rules of the source tree that the compiler does not check, such as which files may use which others.

mod imports;

use imports::{ImportGraph, is_test, without_tests};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the tests are a member of the workspace").to_owned()
}

fn sources(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).expect("lists").flatten() {
        let path = entry.path();
        let hidden = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with('.') || name == "target");
        match path.is_dir() {
            true if !hidden => sources(&path, found),
            false if path.extension().is_some_and(|extension| extension == "rs") => found.push(path),
            _ => (),
        }
    }
}

/// Returns the files that use `library::` in code outside the allowed paths.
fn strays(library: &str, allowed: &[&str]) -> Vec<String> {
    let (mut found, root) = (Vec::new(), root());
    sources(&root, &mut found);
    assert!(found.len() > 50, "the source tree was not found");
    let named = format!("{library}::");
    let names = |path: &PathBuf| {
        let text = std::fs::read_to_string(path).expect("readable");
        text.lines().any(|line| !line.trim_start().starts_with("//") && line.contains(&named))
    };
    let relative = |path: PathBuf| path.strip_prefix(&root).expect("inside").to_string_lossy().into_owned();
    let strays = found.into_iter().filter(names).map(relative);
    strays.filter(|path| !allowed.iter().any(|allowed| path.starts_with(allowed))).collect()
}

#[test]
fn outside_libraries_stay_where_they_belong() {
    let none: Vec<String> = Vec::new();
    assert_eq!(strays("openraft", &["torchfs-meta/src/raft/"]), none);
    // kv/mod.rs declares a module named fjall.
    assert_eq!(strays("fjall", &["torchfs-meta/src/kv/fjall", "torchfs-meta/src/kv/mod.rs"]), none);
    assert_eq!(
        strays("fuser", &["torchfs-fuse/src/adapter", "torchfs-fuse/src/attach.rs", "torchfs-fuse/src/lib.rs"]),
        none
    );
    assert_eq!(strays("tarpc", &["torchfs-protocol/src/rpc/"]), none);
    assert_eq!(strays("reed_solomon_erasure", &["torchfs-core/src/erasure/gf8"]), none);
    // The benchmark compares the external crate with this repository's code.
    assert_eq!(strays("reed_solomon_novelpoly", &["torchfs-core/src/erasure/novelpoly", "benches/"]), none);
    let stores = [
        "torchfs-objects/src/",
        "torchfs-core/src/cluster_store/",
        "torchfs-core/src/client/test/",
        "tests/tests/bytes/",
        "tests/compatibility/",
        "examples/",
    ];
    assert_eq!(strays("object_store", &stores), none);
    assert_eq!(strays("reqwest", &["torchfs-objects/src/", "torchfs-csi/src/api.rs"]), none);
    for library in ["tonic", "prost"] {
        assert_eq!(strays(library, &["torchfs-csi/"]), none);
    }
    assert_eq!(strays("clap", &["torchfs-cli/", "torchfs-csi/"]), none);
    assert_eq!(strays("metrics_exporter_prometheus", &["torchfs-cli/src/cmd/metrics.rs"]), none);
}

/// Fails if a crate depends on one of the `absent` ones, directly or not.
fn assert_independent(name: &str, absent: &[&str]) {
    let mut cargo = std::process::Command::new(env!("CARGO"));
    cargo.args(["tree", "-p", name, "-e", "normal", "--prefix", "none", "--offline"]).current_dir(root());
    let tree = torchfs_tests::run(&mut cargo).ok();
    let names: Vec<&str> = tree.lines().filter_map(|line| line.split(' ').next()).collect();
    assert!(names.contains(&"torchfs-protocol"), "{tree}");
    for absent in absent {
        assert!(!names.contains(absent), "{name} depends on {absent}");
    }
}

/// torchfs-core is the SDK and depends on no server crate.
#[test]
fn the_library_depends_on_no_server_and_no_kernel_interface() {
    let servers = ["openraft", "fjall", "fuser", "clap", "torchfs-meta", "torchfs-store", "torchfs-fuse"];
    assert_independent("torchfs-core", &servers);
}

#[test]
fn metadata_nodes_contain_no_client() {
    assert_independent("torchfs-meta", &["torchfs-core", "reed-solomon-erasure"]);
}

#[test]
fn access_to_providers_knows_no_cluster() {
    assert_independent("torchfs-objects", &["torchfs-core", "torchfs-meta", "torchfs-store"]);
}

/// The table of functions in ARCHITECTURE.md names functions that exist.
#[test]
fn the_functions_in_the_architecture_document_exist() {
    let document = std::fs::read_to_string(root().join("ARCHITECTURE.md")).expect("readable");
    let files = rust_files();
    let mut functions = 0;
    for row in document.lines().filter(|line| line.starts_with("| `") && line.contains("::")) {
        let mut cells = row.split('`').skip(1).step_by(2);
        let (Some((_, function)), Some(file)) = (cells.next().and_then(|name| name.split_once("::")), cells.next())
        else {
            continue;
        };
        let mut texts = files.iter().filter(|(path, _)| path.ends_with(&format!("/{file}")));
        assert!(texts.any(|(_, text)| text.contains(&format!("fn {function}"))), "{file} has no {function}");
        functions += 1;
    }
    assert!(functions >= 10, "the table was not found");
}

/// The text of every Rust file by its path.
fn rust_files() -> BTreeMap<String, String> {
    let (mut found, root) = (Vec::new(), root());
    sources(&root, &mut found);
    let relative = |path: &PathBuf| path.strip_prefix(&root).expect("inside").to_string_lossy().into_owned();
    found.iter().map(|path| (relative(path), std::fs::read_to_string(path).expect("readable"))).collect()
}

/// These macros panic on a full disk or a closed pipe. The program has `note!`, `announce!` and `print_result!` instead.
#[test]
fn no_output_can_panic() {
    let can_panic = |text: &str| ["print!(", "println!("].iter().any(|name| without_tests(text).contains(name));
    let is_shipped = |path: &str| path.starts_with("torchfs-") && path.contains("/src/") && !is_test(path);
    let mut files = rust_files();
    files.retain(|path, text| is_shipped(path) && can_panic(text));
    assert_eq!(files.into_keys().collect::<Vec<_>>(), Vec::<String>::new());
}

/// `.ci/run` runs all ignored tests as the long tier, so the attribute cannot switch a test off.
#[test]
fn only_tests_of_the_long_tier_are_ignored() {
    for (path, text) in rust_files() {
        for line in text.lines().map(str::trim).filter(|line| line.starts_with("#[ignore")) {
            assert_eq!(line, r#"#[ignore = "long tier"]"#, "{path}");
        }
    }
}

/// A test that only prints that it was skipped would pass in `.ci/run`.
#[test]
fn tests_skip_with_the_function_for_it() {
    let mut files = rust_files();
    files.retain(|path, text| !path.starts_with("tests/skip/") && text.contains(concat!("println!(\"", "skipped")));
    assert_eq!(files.into_keys().collect::<Vec<_>>(), Vec::<String>::new());
}

#[test]
fn modules_do_not_import_each_other() {
    let cycles = ImportGraph::new(&rust_files()).cycles();
    assert!(cycles.is_empty(), "move what the modules of a group need into a module below them: {cycles:#?}");
}

/// The layers are those of ARCHITECTURE.md. The single files of `client/` lie on top.
#[test]
fn the_imports_of_the_client_have_one_direction() {
    let parts = ["writing", "recovery", "tables", "records", "batch", "frozen", "orders"];
    let methods = ["bulk", "files", "write_back", "reading", "paths", "lazy", "publishing", "separation", "upload"];
    let layers = [&parts[..], &["self"], &methods].concat();
    let upward = ImportGraph::new(&rust_files()).upward_imports(&["torchfs-core", "client"], &layers);
    assert!(upward.is_empty(), "pass the parts that a module needs, or move them below it: {upward:#?}");

    for entry in std::fs::read_dir(root().join("torchfs-core/src/client")).expect("lists").flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        assert!(!entry.path().is_dir() || name == "test" || layers.contains(&name.as_str()), "give {name}/ a layer");
    }
}

/// Front ends use the session of their client. The store below it and a second session know neither the client's locks
/// nor its queued changes.
#[test]
fn front_ends_do_not_bypass_the_session_of_their_client() {
    // How code uses each way around the session, and how torchfs-protocol defines it.
    let bypasses = [
        (".store()", "pub fn store(&self) -> &Arc<dyn MetaStore>"),
        (".below_layer(", "pub fn below_layer("),
        ("MetaSession::new(", "pub fn new(store: Arc<dyn MetaStore>"),
        ("MetaSession::with_deadline(", "pub fn with_deadline(store: Arc<dyn MetaStore>"),
        ("MetaClient", "pub struct MetaClient"),
    ];
    let front_ends = ["fuse", "cli", "agent", "s3", "transfer", "trace"].map(|name| format!("torchfs-{name}/src/"));
    let code = rust_files().into_iter().filter(|(path, _)| !is_test(path));
    let code: Vec<(String, String)> = code.map(|(path, text)| (path, without_tests(&text))).collect();
    let find = |directory: &str, text: &str| {
        code.iter().find(|(path, code)| path.starts_with(directory) && code.contains(text)).map(|(path, _)| path)
    };
    for (usage, definition) in bypasses {
        assert!(find("torchfs-protocol/src/", definition).is_some(), "update this test: there is no `{definition}`");
        let user = front_ends.iter().find_map(|directory| find(directory, usage));
        assert_eq!(user, None, "it uses `{usage}`; add a function to torchfs-core instead");
    }
}
