//! Lints and runs the programs of "Your first program", and compares their output with the page's.

use std::fs;
use std::io::Seek as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::{Go, install_python, on_cluster};
use crate::processes::Guard;
use crate::run::{Step, cargo, empty_folder, line, run, target_folder};

const PAGE: &str = "docs/getting-started/first-program.md";
const RUST_EXAMPLE: &str = "crates/client/examples/first_program.rs";
const TIME_MAX: Duration = Duration::from_secs(120);

pub(crate) fn step<'a>(root: &'a Path, binary: &'a Path) -> Step<'a> {
    Step::new("the first program, in Go, Python and Rust", || check(root, binary))
        .needs(&["python3"])
}

fn check(root: &Path, binary: &Path) -> Result<()> {
    let page = fs::read_to_string(root.join(PAGE)).context(PAGE)?;
    let expected = code_block(&page, "text")?;
    let folder = target_folder(root)?.join("conformance/first-program");
    empty_folder(&folder)?;
    let programs = [
        prepare_go(root, &folder, code_block(&page, "go")?)?,
        prepare_python(root, &folder, code_block(&page, "python")?)?,
        prepare_rust(root, code_block(&page, "rust")?)?,
    ];
    on_cluster(binary, 0, &[], |cluster| {
        for mut program in programs {
            let mut stdout = tempfile::tempfile()?;
            program.env("KVRAFT_ENDPOINTS", cluster.endpoints()).stdout(stdout.try_clone()?);
            Guard::spawn(&mut program)?.wait(TIME_MAX).with_context(|| line(&program))?;
            stdout.rewind()?;
            let printed = std::io::read_to_string(stdout)?;
            ensure!(printed == expected, "{} printed:\n{printed}", line(&program));
        }
        Ok(())
    })
}

fn code_block<'a>(page: &'a str, language: &str) -> Result<&'a str> {
    let tag = format!("{language}\n");
    let block = page.split("```").find_map(|block| block.strip_prefix(&tag));
    block.with_context(|| format!("{PAGE} has no block of {language}"))
}

fn prepare_go(root: &Path, folder: &Path, source: &str) -> Result<Command> {
    let file = folder.join("main.go");
    fs::write(&file, source)?;
    let go = Go::find(root)?;
    run(go.command("vet").arg(&file))?;
    Ok(Command::new(go.tool("first-program-go", &file.to_string_lossy())?))
}

fn prepare_python(root: &Path, folder: &Path, source: &str) -> Result<Command> {
    let file = folder.join("first.py");
    fs::write(&file, source)?;
    let programs = install_python(root, "python", "python3")?;
    let program = |name| {
        let mut command = Command::new(programs.join(name));
        command.current_dir(root.join("tests/conformance/python"));
        command
    };
    run(program("ruff").args(["check", "--quiet", "--config", "pyproject.toml"]).arg(&file))?;
    run(program("ty").arg("check").arg(&file))?;
    let mut python = program("python");
    python.arg(file);
    Ok(python)
}

/// Builds the program as an example, because a crate of its own would compile all libraries again.
fn prepare_rust(root: &Path, source: &str) -> Result<Command> {
    let example = fs::read_to_string(root.join(RUST_EXAMPLE))?;
    let (_header, program) = example.split_once("\n\n").context(RUST_EXAMPLE)?;
    ensure!(program == source, "{PAGE} differs from {RUST_EXAMPLE}");
    let build = ["build", "--locked", "--package=kvraft-client", "--example=first_program"];
    run(cargo(root).args(build))?;
    Ok(Command::new(target_folder(root)?.join("debug/examples/first_program")))
}
