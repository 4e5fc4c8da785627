//! Disables the randomization of memory addresses, which seed some hash maps and allocators.

use std::{
    io,
    process::{Command, ExitStatus},
};

use nix::sys::personality::{self, Persona};

/// Runs `command`. Also returns whether its addresses were fixed, which a container may forbid.
pub(super) fn run_with_fixed_addresses(command: &mut Command) -> io::Result<(ExitStatus, bool)> {
    // The setting belongs to this thread, and takes effect in the processes that it starts.
    let previous =
        personality::get().and_then(|it| personality::set(it | Persona::ADDR_NO_RANDOMIZE));
    let status = command.status();
    if let Ok(previous) = previous {
        personality::set(previous)?;
    }
    Ok((status?, previous.is_ok()))
}
