//! Commands, files, documents, certificates, seeds and parallel jobs, for tests, `xtask`,
//! `conditions` and `damage`.

mod certificates;
mod documents;
mod files;

use std::{ops::Range, path::Path, process::Command, sync::Mutex};

use anyhow::{Context as _, Result, ensure};

pub use certificates::{Authority, Certificate};
pub use documents::{code_blocks, substitute};
pub use files::{files_below, remove_folder, repository_path};

/// Makes a wrapper dereference to one of its fields. Tests use wrappers to add their own clients
/// to the launcher's types.
#[macro_export]
macro_rules! deref_to_field {
    ($wrapper:ty, $field:ident: $target:ty) => {
        impl std::ops::Deref for $wrapper {
            type Target = $target;

            fn deref(&self) -> &$target {
                &self.$field
            }
        }

        impl std::ops::DerefMut for $wrapper {
            fn deref_mut(&mut self) -> &mut $target {
                &mut self.$field
            }
        }
    };
}

/// Runs `command` and returns its stdout. On failure, the error includes stdout and stderr.
pub fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("starting {}", line(command)))?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr);
    let status = output.status;
    ensure!(status.success(), "{} exited with {status}: {stdout}{stderr}", line(command));
    Ok(stdout)
}

/// Formats a command for messages.
pub fn line(command: &Command) -> String {
    let name =
        Path::new(command.get_program()).file_name().unwrap_or_else(|| command.get_program());
    let mut line = name.to_string_lossy().into_owned();
    for argument in command.get_args() {
        line.push(' ');
        line.push_str(&argument.to_string_lossy());
    }
    line
}

/// Builds a command that runs `program` in new user, network and mount namespaces, with the
/// loopback interface up. The user namespace makes root unnecessary.
pub fn isolated(program: &Path) -> Command {
    in_own_network(&["--map-root-user", "--net", "--mount"], program)
}

/// Like [`isolated`], with other arguments for `unshare`, which must include `--net`.
pub fn in_own_network(unshare: &[&str], program: &Path) -> Command {
    let mut command = Command::new("unshare");
    command.args(unshare).args(["sh", "-c", "ip link set lo up && exec \"$@\"", "sh"]);
    command.arg(program);
    command
}

/// Parses one seed, or a range such as `0..1000`.
pub fn parse_seeds(text: &str) -> Result<Range<u64>> {
    let Some((first, end)) = text.split_once("..") else {
        let seed: u64 = text.parse()?;
        return Ok(seed..seed.checked_add(1).context("the seed is too large")?);
    };
    let seeds = first.parse()?..end.parse()?;
    ensure!(!seeds.is_empty(), "the range has no seed");
    Ok(seeds)
}

/// Calls `work` for each item, on `jobs` threads. The results are in arbitrary order.
pub fn map_parallel<T, R: Send>(
    items: impl IntoIterator<Item = T, IntoIter: Send>,
    jobs: impl Into<usize>,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let items = Mutex::new(items.into_iter());
    let next = || items.lock().expect("the iterator does not panic").next();
    let job = || std::iter::from_fn(next).map(&work).collect::<Vec<_>>();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..jobs.into()).map(|_| scope.spawn(job)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("no job panics")).collect()
    })
}
