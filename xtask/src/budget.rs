//! Limits the size of the first build, which every new user waits for.
//!
//! Times vary too much between machines, so the budgets count their causes: the compiled packages,
//! and the machine code of the development program.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::run::{build_debug, cargo, output};
use crate::tools::need;

// Each budget is about 5 % above the figure that `cargo xtask budget` printed when it was set.
const PROGRAM_PACKAGE_COUNT_MAX: u64 = 325;
const TEST_PACKAGE_COUNT_MAX: u64 = 418;
const CODE_SIZE_KIB_MAX: u64 = 87_200;
/// For the build of `.ci/run`, which optimizes more crates.
const CI_CODE_SIZE_KIB_MAX: u64 = 73_300;

/// The platform for which the budgets were set.
const TARGET: &str = "x86_64-unknown-linux-gnu";

/// The code of another architecture or compiler may be this much larger.
const OTHER_COMPILER_EXTRA_PERCENT: u64 = 30;

/// A measured quantity, and its limit.
struct Figure {
    description: &'static str,
    value: u64,
    value_max: u64,
    /// The constant that sets `value_max`.
    constant: &'static str,
}

/// Prints each figure, and fails if one exceeds its budget.
pub(crate) fn check_budget(root: &Path) -> Result<()> {
    need(&["size"])?;
    let sections = output(Command::new("size").arg("-A").arg(build_debug(root)?))?;
    let compiler = output(Command::new("rustc").arg("-vV").current_dir(root))?;
    let (size_kib_max, size_constant) = match std::env::var_os("CARGO_PROFILE_DEV_OPT_LEVEL") {
        Some(_) => (CI_CODE_SIZE_KIB_MAX, "CI_CODE_SIZE_KIB_MAX"),
        None => (CODE_SIZE_KIB_MAX, "CODE_SIZE_KIB_MAX"),
    };
    check_figures(&[
        Figure {
            description: "packages of `cargo build`",
            value: count_packages(root, &["--package=kvraft", "--edges=no-dev"])?,
            value_max: PROGRAM_PACKAGE_COUNT_MAX,
            constant: "PROGRAM_PACKAGE_COUNT_MAX",
        },
        Figure {
            description: "packages of `cargo test --workspace`",
            value: count_packages(root, &["--workspace"])?,
            value_max: TEST_PACKAGE_COUNT_MAX,
            constant: "TEST_PACKAGE_COUNT_MAX",
        },
        Figure {
            description: "KiB of code in the development program",
            value: code_size_kib(&sections)?,
            value_max: budget_for_compiler(size_kib_max, &compiler),
            constant: size_constant,
        },
    ])
}

fn check_figures(figures: &[Figure]) -> Result<()> {
    let mut errors = Vec::new();
    for Figure { description, value, value_max, constant } in figures {
        println!("{value} {description}; the budget is {value_max}");
        if value > value_max {
            errors.push(format!(
                "{value} {description} exceed the budget of {value_max}: reduce them, or raise \
                 {constant} in xtask/src/budget.rs, and give the reason in the commit"
            ));
        }
    }
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Counts the packages that a build for [`TARGET`] compiles. Each version counts.
fn count_packages(root: &Path, selection: &[&str]) -> Result<u64> {
    let mut tree = cargo(root);
    tree.args(["tree", "--locked", "--prefix=none", "--color=never", "--target", TARGET]);
    let text = output(tree.args(selection))?;
    let lines = text.lines().filter(|line| !line.is_empty());
    let packages: BTreeSet<_> = lines.map(|line| line.trim_end_matches(" (*)")).collect();
    Ok(packages.len().try_into()?)
}

/// Reads the size of the text section from the output of `size -A`.
fn code_size_kib(sections: &str) -> Result<u64> {
    let columns = sections.lines().find_map(|line| line.strip_prefix(".text "));
    let size = columns.and_then(|it| it.split_whitespace().next());
    let size_bytes: u64 = size.context("`size -A` lists no section .text")?.parse()?;
    Ok(size_bytes / 1024)
}

/// The budget for the compiler that the output of `rustc -vV` describes.
fn budget_for_compiler(budget: u64, compiler: &str) -> u64 {
    let release = concat!("\nrelease: ", env!("CARGO_PKG_RUST_VERSION"), ".");
    if compiler.contains(release) && compiler.contains(&format!("\nhost: {TARGET}\n")) {
        return budget;
    }
    budget * (100 + OTHER_COMPILER_EXTRA_PERCENT) / 100
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figure_above_its_budget_fails_and_names_the_constant() {
        let figure = |value| Figure { description: "crates", value, value_max: 7, constant: "MAX" };
        check_figures(&[figure(7)]).unwrap();
        let error = check_figures(&[figure(7), figure(8)]).unwrap_err().to_string();
        assert!(error.starts_with("8 crates exceed the budget of 7"), "{error}");
        assert!(error.contains("raise MAX in xtask/src/budget.rs"), "{error}");
    }

    #[test]
    fn code_size_is_that_of_the_text_section() {
        let others = "section  size  addr\n.rodata  8192  64\n.text.hot  1024  9000\n";
        assert_eq!(code_size_kib(&format!("{others}.text  4096  10024\n")).unwrap(), 4);
        code_size_kib(others).unwrap_err();
    }

    #[test]
    fn only_other_compilers_and_architectures_get_extra_room() {
        let budget = |host: &str, release: &str| {
            budget_for_compiler(
                CODE_SIZE_KIB_MAX,
                &format!("rustc\nhost: {host}\nrelease: {release}.0\n"),
            )
        };
        let release = env!("CARGO_PKG_RUST_VERSION");
        assert_eq!(budget(TARGET, release), CODE_SIZE_KIB_MAX);
        assert!(budget("aarch64-unknown-linux-gnu", release) > CODE_SIZE_KIB_MAX);
        assert!(budget(TARGET, "2.0") > CODE_SIZE_KIB_MAX);
    }
}
