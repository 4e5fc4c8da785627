//! Compile-time check that programs written against the first public API still build. Uses every
//! name that `client`, `server` and `sim` exported at that time.
#![expect(deprecated, reason = "former names are tested, too")]

mod client;
mod server;
mod sim;
mod stage;

macro_rules! fields {
    ($($type:ty: $($field:ident)+;)+) => {
        const _: fn() = || {
            $(let _ = |it: &$type| { $(let _ = &it.$field;)+ };)+
        };
    };
}

macro_rules! variants {
    ($($type:ident: $($variant:ident)+;)+) => {
        const _: fn() = || {
            $(let _ = |it: &$type| matches!(it, $($type::$variant { .. })|+);)+
        };
    };
}

/// Checks that these methods and associated constants exist.
macro_rules! members {
    ($($type:ident: $($member:ident)+;)+) => {
        const _: fn() = || { $($(let _ = $type::$member;)+)+ };
    };
}

/// Checks that these functions and constants exist.
macro_rules! items {
    ($($item:ident)+) => {
        const _: fn() = || { $(let _ = $item;)+ };
    };
}

pub(crate) use {fields, items, members, variants};
