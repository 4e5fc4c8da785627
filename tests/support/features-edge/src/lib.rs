//! Extends `kvraft-features-core` with the network libraries, for the crates that use them.
