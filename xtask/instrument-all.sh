#!/bin/sh
# The compiler wrapper of `cargo xtask coverage --all`.
#
# Relocation lets a process map its counters to a file, so that they survive SIGKILL.
# COVERAGE_NAME_SOURCE is a C file with that file's name, because tests clear the environment.
case "${CARGO_CRATE_NAME:-}" in
"" | build_script_build) exec "$@" ;;
esac
exec "$@" -C instrument-coverage -C llvm-args=-runtime-counter-relocation \
  -C link-arg="$COVERAGE_NAME_SOURCE" -C link-arg=-Wl,--wrap=__llvm_profile_filename
