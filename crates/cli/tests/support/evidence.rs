//! Test directories and logs, which remain under `target/tmp` if their test fails.

use std::{
    cell::RefCell,
    fs, panic,
    path::{Path, PathBuf},
    sync::Once,
};

use kvraft_launcher::Log;
use kvraft_wait::{TEST_TIME_MAX, retry};

/// The directories to remove when a test's thread ends. A guard for each directory would not do: a
/// helper could drop it before the test fails.
struct Folders(Vec<PathBuf>);

impl Drop for Folders {
    fn drop(&mut self) {
        self.0.iter().for_each(|path| drop(fs::remove_dir_all(path)));
    }
}

thread_local!(static FOLDERS: RefCell<Folders> = const { RefCell::new(Folders(Vec::new())) });

/// Creates an empty directory with a unique name. Call it on the test's own thread.
pub(crate) fn folder(name: &str) -> PathBuf {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            report(info);
            let kept = FOLDERS.with_borrow_mut(|folders| std::mem::take(&mut folders.0));
            kept.iter().for_each(|path| eprintln!("kept {}", path.display()));
        }));
    });
    let root = Path::new(env!("CARGO_TARGET_TMPDIR"));
    fs::create_dir_all(root).unwrap();
    let path = tempfile::TempDir::with_prefix_in(format!("{name}-"), root).unwrap().keep();
    FOLDERS.with_borrow_mut(|folders| folders.0.push(path.clone()));
    path
}

/// Retries `attempt` until it succeeds, and shows `log` if that takes too long.
pub(crate) fn wait_for<T>(log: &Log, attempt: impl FnMut() -> Result<T, String>) -> T {
    retry(TEST_TIME_MAX, attempt).unwrap_or_else(|error| panic!("{error}\nlog:\n{}", log.read()))
}

#[test]
fn only_a_failed_test_keeps_its_folder() {
    let passed = std::thread::spawn(|| folder("evidence")).join().unwrap();
    let failed = std::thread::spawn(|| panic::panic_any(folder("evidence"))).join().unwrap_err();
    assert!(!passed.exists());
    fs::remove_dir(failed.downcast_ref::<PathBuf>().unwrap()).unwrap();
}
