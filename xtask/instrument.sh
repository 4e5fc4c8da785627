#!/bin/sh
# The compiler wrapper of `cargo xtask coverage`.
#
# Generic and inline functions count their calls only if the calling crate is instrumented too.
# That is why the list includes the dependents of the measured crates.
case "${CARGO_PKG_NAME#kvraft-}" in
raft | kv | store | replica | session | backup | sim | hunt) exec "$@" -C instrument-coverage ;;
*) exec "$@" ;;
esac
