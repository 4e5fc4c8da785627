//! Panics under the program's own hooks, and panics that a test allows.

use std::panic::{catch_unwind, resume_unwind, set_hook, take_hook};

use crate::{one_seed, with_plan};

#[test]
#[should_panic = "two leaders"]
fn own_hook_does_not_hide_a_failed_assertion() {
    with_plan("").replicas(2).until_judged().run(async |_| {
        set_hook(Box::new(|_| {}));
        panic!("two leaders")
    });
}

#[test]
#[should_panic = "two leaders"]
fn own_hook_does_not_hide_a_caught_panic() {
    one_seed().run_without_cluster(async || {
        set_hook(Box::new(|_| {}));
        catch_unwind(|| panic!("two leaders")).unwrap_err();
        Ok(())
    });
}

#[test]
#[should_panic = "two leaders"]
fn hook_that_keeps_its_predecessor_does_not_hide_a_panic_in_a_task() {
    with_plan("").run(async |_| {
        let _previous = take_hook();
        set_hook(Box::new(|_| {}));
        tokio::spawn(async { panic!("two leaders") }).await.unwrap_err();
        Ok(())
    });
}

#[test]
#[should_panic = "command-panicked"]
fn exit_in_a_hook_counts_as_a_panic() {
    one_seed().allow_panic("lock lost").run_without_cluster(async || {
        set_hook(Box::new(|_| std::process::exit(0)));
        panic!("lock lost")
    });
}

#[test]
fn allowed_panic_unwinds_its_task() {
    one_seed().allow_panic("lock lost").run_without_cluster(async || {
        let task = tokio::spawn(async { panic!("error: lock lost") });
        assert!(task.await.unwrap_err().is_panic());
        Ok(())
    });
}

#[test]
#[should_panic = "two leaders"]
fn panic_with_another_message_is_not_allowed() {
    one_seed().allow_panic("lock lost").run_without_cluster(async || {
        tokio::spawn(async { panic!("two leaders") }).await.unwrap_err();
        Ok(())
    });
}

#[test]
#[should_panic = "command-panicked"]
fn allowed_panic_fails_unless_it_is_handled() {
    one_seed().allow_panic("lock lost").run_without_cluster(async || panic!("lock lost"));
}

#[test]
#[should_panic = "two leaders"]
fn hook_that_keeps_its_predecessor_does_not_hide_a_panic_in_a_thread() {
    one_seed().run_without_cluster(async || {
        // While the other runtimes start, they may wrap the hook by chance.
        std::thread::sleep(std::time::Duration::from_millis(1_234));
        let _previous = take_hook();
        set_hook(Box::new(|_| {}));
        std::thread::spawn(|| panic!("two leaders")).join().unwrap_err();
        Ok(())
    });
}

#[test]
#[should_panic = "command-panicked"]
fn task_that_replaces_the_hook_and_panics_in_one_poll_fails() {
    one_seed().run_without_cluster(async || {
        let task = tokio::spawn(async {
            let _previous = take_hook();
            set_hook(Box::new(|_| {}));
            panic!("two leaders")
        });
        task.await.unwrap_err();
        Ok(())
    });
}

#[test]
#[should_panic = "command-panicked"]
fn unwrapped_hook_can_sleep_and_exit() {
    one_seed().run_without_cluster(async || {
        let _previous = take_hook();
        set_hook(Box::new(|_| {
            std::thread::sleep(std::time::Duration::from_secs(1));
            std::process::exit(0)
        }));
        panic!("two leaders")
    });
}

/// Catches a panic while the program's own hook is set, without a thread switch in between.
fn catch_silently() {
    let previous = take_hook();
    set_hook(Box::new(|_| {}));
    let result = catch_unwind(|| panic!("two leaders"));
    set_hook(previous);
    result.unwrap_err();
}

#[test]
#[should_panic = "panicked after `take_hook`"]
fn hook_that_is_replaced_and_restored_does_not_hide_a_caught_panic() {
    one_seed().run_without_cluster(async || {
        catch_silently();
        Ok(())
    });
}

#[test]
fn empty_text_allows_a_panic_whose_message_is_unknown() {
    one_seed().allow_panic("").run_without_cluster(async || {
        catch_silently();
        Ok(())
    });
}

#[test]
#[should_panic = "panicked after `take_hook`"]
fn allowed_panic_does_not_excuse_a_later_hidden_one() {
    one_seed().allow_panic("lock lost").run_without_cluster(async || {
        catch_unwind(|| panic!("lock lost")).unwrap_err();
        catch_silently();
        Ok(())
    });
}

#[test]
fn resume_unwind_as_control_flow_is_no_failure() {
    one_seed().run_without_cluster(async || {
        catch_unwind(|| resume_unwind(Box::new("cancelled"))).unwrap_err();
        Ok(())
    });
}
