//! Mutation testing: each patch in `tests/mutants` adds a known bug that one named test must catch.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};

use crate::run::{Cargo, check, git, root, step, target};

/// The `Target` of a Python test.
const PYTEST: &str = "pytest";
/// Git ignores the Node.js client's dependencies, but the Python tests that drive that client need them in the copy.
const NODE_MODULES: &str = "clients/node/node_modules";

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Mutant {
    test: Test,
    name: String,
    patch: PathBuf,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Test {
    package: String,
    /// An integration test target, `lib`, or [`PYTEST`].
    target: String,
    /// For a Python test, its pytest ID, such as `tests/postgres/test_guard.py::GuardTest::test_name`.
    name: String,
}

fn read_all() -> Result<BTreeSet<Mutant>> {
    let mut mutants = BTreeSet::new();
    for entry in fs::read_dir(root().join("tests/mutants"))? {
        let patch = entry?.path();
        if patch
            .extension()
            .is_some_and(|extension| extension == "patch")
        {
            mutants.insert(Mutant::read(patch)?);
        }
    }
    Ok(mutants)
}

/// Every mutant's name, in the order of their tests.
pub fn names() -> Result<Vec<String>> {
    Ok(read_all()?.into_iter().map(|mutant| mutant.name).collect())
}

/// Runs the mutants that `only` names, directly or by their package, or all if it is empty.
pub fn run(only: &[String], check_only: bool) -> Result<()> {
    let root = root();
    let mut mutants = read_all()?;
    for name in only {
        ensure!(
            mutants.iter().any(|mutant| mutant.is_named(name)),
            "no patch in tests/mutants has the name or package {name}"
        );
    }
    mutants.retain(|mutant| only.is_empty() || only.iter().any(|name| mutant.is_named(name)));
    ensure!(!mutants.is_empty(), "tests/mutants has no patches");
    for mutant in &mutants {
        mutant.apply(&root).arg("--check").run()?;
        let test = &mutant.test.name;
        let function = test.rsplit("::").next().unwrap_or(test);
        let files = match test.split_once("::") {
            Some((file, _)) if mutant.test.target == PYTEST => file,
            _ => "*.rs",
        };
        let search = [
            "grep",
            "--quiet",
            "--untracked",
            "--word-regexp",
            function,
            "--",
            files,
        ];
        ensure!(
            git(&root).args(search).output()?.success,
            "{}.patch names {test}, which does not exist",
            mutant.name
        );
    }
    if check_only {
        println!("{} patches apply", mutants.len());
        return Ok(());
    }

    let copy = copy_workspace(&root)?;
    if mutants.iter().any(|mutant| mutant.test.target == PYTEST) {
        check("python_tools").run()?;
        symlink(root.join(NODE_MODULES), copy.join(NODE_MODULES))
            .with_context(|| format!("link {NODE_MODULES}"))?;
    }
    let mut broken = BTreeSet::new();
    for test in mutants
        .iter()
        .map(|mutant| &mutant.test)
        .collect::<BTreeSet<_>>()
    {
        // A compile error ends the run, but one failing test does not.
        let mut has_run = false;
        let result = step(&test.name, || {
            let passes = test.passes(&copy)?;
            has_run = true;
            ensure!(passes, "{} fails without a mutant", test.name);
            Ok(())
        });
        match result {
            Err(error) if has_run => {
                eprintln!("{error:#}");
                broken.insert(test);
            }
            result => result?,
        }
    }
    let mut missed = Vec::new();
    for mutant in &mutants {
        if broken.contains(&mutant.test) {
            missed.push(mutant.name.as_str());
            continue;
        }
        mutant.apply(&copy).run()?;
        let caught = step(&mutant.name, || {
            ensure!(
                !mutant.test.passes(&copy)?,
                "{} still passes",
                mutant.test.name
            );
            Ok(())
        });
        mutant.apply(&copy).arg("--reverse").run()?;
        if let Err(error) = caught {
            eprintln!("{error:#}");
            missed.push(mutant.name.as_str());
        }
    }
    ensure!(missed.is_empty(), "not caught: {}", missed.join(", "));
    println!("all {} mutants were caught", mutants.len());
    Ok(())
}

/// Copies the files that Git does not ignore, so that an interrupted run leaves no bug in the working tree.
/// Files that the last run left equal are not written, so that Cargo does not build them again.
fn copy_workspace(root: &Path) -> Result<PathBuf> {
    let copy = root.join("target/mutants/source");
    fs::create_dir_all(&copy)?;
    // Inside the outer repository, `git apply` would skip the paths of the copy.
    git(&copy).args(["init", "--quiet"]).run()?;
    let sources = git(root)
        .args(["ls-files", "-z", "--cached", "--others"])
        .arg("--exclude-standard")
        .read()?;
    let mut sources = BTreeSet::from_iter(sources.split_terminator('\0'));
    // The index still lists a file whose deletion is not staged.
    sources.retain(|file| root.join(file).exists());
    let present = git(&copy).args(["ls-files", "-z", "--others"]).read()?;
    for file in present.split_terminator('\0') {
        if !sources.contains(file) {
            fs::remove_file(copy.join(file)).with_context(|| format!("remove {file}"))?;
        }
    }
    for file in sources {
        let (from, to) = (root.join(file), copy.join(file));
        if fs::read(&to).ok() != Some(fs::read(&from).with_context(|| format!("read {file}"))?) {
            fs::create_dir_all(to.parent().unwrap_or(&copy))?;
            fs::copy(from, to).with_context(|| format!("copy {file}"))?;
        }
    }
    Ok(copy)
}

impl Mutant {
    fn read(patch: PathBuf) -> Result<Self> {
        let text = fs::read_to_string(&patch)?;
        let name = patch
            .file_stem()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let field = |key: &str| {
            let value = text.lines().find_map(|line| line.strip_prefix(key));
            value
                .map(|value| value.trim().to_owned())
                .with_context(|| format!("{name}.patch has no `{key}` line"))
        };
        let test = Test {
            package: field("Package:")?,
            target: field("Target:")?,
            name: field("Test:")?,
        };
        Ok(Self { test, name, patch })
    }

    fn is_named(&self, name: &str) -> bool {
        name == self.name || name == self.test.package
    }

    fn apply(&self, dir: &Path) -> Cargo {
        git(dir).arg("apply").arg(&self.patch.to_string_lossy())
    }
}

/// A Cargo command on one package of the copied workspace.
fn cargo_in(workspace: &Path, verb: &str, package: &str) -> Cargo {
    Cargo::new([verb, "--target-dir", "../target", "--package", package])
        .with_seeded_tokio()
        .env("CARGO_INCREMENTAL", "1")
        // Otherwise each package would build the dependencies again, with its own set of features.
        .env("CARGO_RESOLVER_FEATURE_UNIFICATION", "workspace")
        .env("CARGO_UNSTABLE_FEATURE_UNIFICATION", "true")
        .env("RUSTC_BOOTSTRAP", "1")
        .dir(workspace)
}

impl Test {
    /// Builds the copy's binary, and runs the copy's test on it with the checkout's tools.
    fn python_passes(&self, workspace: &Path) -> Result<bool> {
        cargo_in(workspace, "build", "annulus-cli").read()?;
        let binary = workspace.with_file_name("target/debug/annulus");
        let output = Cargo::program(&workspace.join(".ci/check"))
            .args(["pytest", "--numprocesses=0", "--quiet", &self.name])
            .env("ANNULUS_BIN", &binary.to_string_lossy())
            .env("CARGO_TARGET_DIR", &target()?.to_string_lossy())
            .output()?;
        let failure = (output.stdout.lines())
            .find(|line| line.starts_with("FAILED ") || line.starts_with("SUBFAILED"));
        let summary = output.stdout.lines().last().unwrap_or_default();
        if failure.is_some() {
            // The reader must be able to tell the mutant's effect from a broken setup.
            // Errors of the test's cleanup come before this heading.
            let reason = (output.stdout.lines())
                .skip_while(|line| !line.contains("= FAILURES ="))
                .find(|line| line.starts_with("E "));
            eprintln!("{:.200}", reason.or(failure).unwrap_or_default());
            return Ok(false);
        }
        ensure!(
            output.success && summary.contains("1 passed"),
            "{} did not run:\n{}{}",
            self.name,
            output.stdout,
            output.stderr
        );
        Ok(true)
    }

    /// Runs the test and returns whether it passed. A compile error or a missing test is an `Err`.
    fn passes(&self, workspace: &Path) -> Result<bool> {
        if self.target == PYTEST {
            return self.python_passes(workspace);
        }
        let cargo = cargo_in(workspace, "test", &self.package);
        let cargo = match self.target.as_str() {
            "lib" => cargo.arg("--lib"),
            target => cargo.args(["--test", target]),
        };
        // A sweep of whole clusters is too slow without optimization.
        let cargo = match self.package.as_str() {
            "annulus-sim" => cargo.args(["--profile", "heavy"]),
            _ => cargo,
        };
        let output = cargo
            .args(["--", "--include-ignored", "--exact", &self.name])
            .output()?;
        for (summary, passed) in [
            (" 1 passed; 0 failed", true),
            (" 0 passed; 1 failed", false),
        ] {
            if output.stdout.contains(summary) {
                return Ok(passed);
            }
        }
        bail!(
            "{} did not run:\n{}{}",
            self.name,
            output.stdout,
            output.stderr
        )
    }
}
