//! Runs a test in virtual time, where its sleeps take no time and its timeouts are exact.

/// Like `bounded_test`, in virtual time. `KVRAFT_TEST_SEEDS=0..100` tries more schedules. On a
/// system that `kvraft-test` does not support, such as musl or qemu-user, the test runs in real
/// time.
macro_rules! simulated_test {
    ($(#[$attribute:meta])* async fn $name:ident() { $($body:tt)* }) => {
        std::cfg_select! {
            all(
                target_os = "linux",
                target_env = "gnu",
                any(target_arch = "x86_64", target_arch = "aarch64"),
                not(target_feature = "crt-static"),
            ) => {
                $(#[$attribute])*
                #[test]
                fn $name() {
                    async fn test() { $($body)* }
                    if !kvraft_test::is_supported() {
                        return kvraft_wait::run_bounded(Box::pin(test()));
                    }
                    kvraft_test::Simulation::new()
                        .seeds(0..1)
                        .repeat_only_failed_seeds()
                        .timeout(kvraft_wait::TEST_TIME_MAX)
                        .run_without_cluster(async || {
                            test().await;
                            Ok(())
                        });
                }
            }
            _ => {
                kvraft_wait::bounded_test! { $(#[$attribute])* async fn $name() { $($body)* } }
            }
        }
    };
}

pub(crate) use simulated_test;
