//! The program's allocator. This file has the program's only unsafe code.
//!
//! It calls `mi_collect`, because mimalloc's options either keep the free pages of an idle server,
//! or return each page at once, which costs page faults.

/// Uses mimalloc, because a put executes about 12% more CPU instructions with the system allocator.
/// Tests use a counting allocator.
#[cfg(not(test))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Returns the pages that have been free for a second to the system, or with `is_urgent` all free
/// pages. By itself, mimalloc does so only while the program keeps freeing memory.
#[expect(unsafe_code, reason = "mimalloc has no safe function for this")]
pub(crate) fn release_free_pages(is_urgent: bool) {
    // SAFETY: `mi_collect` has no preconditions, is thread-safe, and affects no live allocation.
    unsafe { libmimalloc_sys::mi_collect(is_urgent) }
}
