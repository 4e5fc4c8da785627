//! The program's allocator.
//!
//! The program returns free pages explicitly, because mimalloc's options either keep the free pages
//! of an idle server, or return each page at once, which costs page faults.

/// Uses mimalloc, because a put executes about 12% more CPU instructions with the system allocator.
/// Tests use a counting allocator.
#[cfg(not(test))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Returns the pages that have been free for a second to the system, or with `is_urgent` all free
/// pages. By itself, mimalloc does so only while the program keeps freeing memory.
pub(crate) fn release_free_pages(is_urgent: bool) {
    mimalloc::collect(is_urgent);
}
