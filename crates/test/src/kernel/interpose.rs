//! The replaced functions of libc and the unwinder. This is the crate's only unsafe code.
//!
//! The linker prefers an executable's own definition of a symbol to that of a shared library, so
//! the standard library and all other crates call these functions.
//!
//! Safety: each function has the contract of its manual page. It accesses only the memory that
//! libc's function would access, and uses a descriptor only during the call.

#![allow(
    unknown_lints,
    invalid_runtime_symbol_definitions,
    suspicious_runtime_symbol_definitions,
    reason = "newer compilers compare a growing list of these functions with libc's declarations, \
              which the variadic ones cannot match"
)]
#![expect(non_snake_case, reason = "the unwinder's function keeps its name")]

use std::{
    ffi::{CStr, c_char, c_int, c_long, c_uint, c_void},
    fs::File,
    io,
    net::{Ipv4Addr, SocketAddrV4},
    os::fd::{AsRawFd as _, BorrowedFd, RawFd},
    ptr, slice,
    sync::{
        Arc,
        atomic::{AtomicPtr, AtomicU32, Ordering},
    },
    time::Duration,
};

use libc::{pthread_t, sockaddr_in, socklen_t, timespec};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity, set_no_new_privs};

use super::{
    Exit, Gate, ThreadId, Wait, block, enter, is_simulated, network::Socket, scheduler::YIELD_TIME,
    sleep,
};

/// The value of every clock at the start of a run. As a date, it is 2030-01-01.
const CLOCK_START: Duration = Duration::from_secs(1_893_456_000);

/// The id that the first process sees. It exceeds Linux's limit, so it names no real process.
const PROCESS_ID_MIN: c_int = 5_000_000;

/// Replaces functions. A body runs only on a simulated thread. It returns the function's result, or
/// `None` to continue in the library. The module `$real` has the library's own functions.
macro_rules! replace {
    ($abi:literal, $real:ident: $(fn $name:ident($($argument:ident: $kind:ty),* $(,)?) -> $result:ty $body:block)*) => {
        $(
            #[unsafe(no_mangle)]
            unsafe extern $abi fn $name($($argument: $kind),*) -> $result {
                let simulate = || -> Option<_> { $body };
                if is_simulated() && let Some(result) = simulate() {
                    return result;
                }
                unsafe { $real::$name($($argument),*) }
            }
        )*

        mod $real {
            use super::*;
            $(
                pub(super) unsafe fn $name($($argument: $kind),*) -> $result {
                    type Function = unsafe extern $abi fn($($kind),*) -> $result;
                    // A `OnceLock` would call `syscall` while another thread initializes it.
                    static ADDRESS: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());
                    let mut address = ADDRESS.load(Ordering::Relaxed);
                    if address.is_null() {
                        let name = concat!(stringify!($name), "\0");
                        address = unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr().cast()) };
                        assert!(!address.is_null(), "no library has the function {name}");
                        ADDRESS.store(address, Ordering::Relaxed);
                    }
                    unsafe { std::mem::transmute::<*mut c_void, Function>(address)($($argument),*) }
                }
            )*
        }
    };
}

// `syscall`, `fcntl` and `open64` are variadic, and stable Rust cannot define such functions. These
// rely on Linux's ABIs for x86-64 and ARM64, which pass variadic integers like declared ones. An
// argument that the caller has omitted is only passed on.
replace! {
    "C", real:

    fn clock_gettime(clock: c_int, time: *mut timespec) -> c_int {
        let now = CLOCK_START + enter(|kernel, _| kernel.scheduler.read_clock())?;
        let tv_sec = now.as_secs().cast_signed();
        unsafe { time.write(timespec { tv_sec, tv_nsec: now.subsec_nanos().into() }) };
        Some(0)
    }

    fn nanosleep(time: *const timespec, rest: *mut timespec) -> c_int {
        sleep(unsafe { read_timeout(time, false) }?).map(|()| 0)
    }

    fn clock_nanosleep(id: c_int, flags: c_int, time: *const timespec, rest: *mut u8) -> c_int {
        sleep(unsafe { read_timeout(time, flags & libc::TIMER_ABSTIME != 0) }?).map(|()| 0)
    }

    fn sched_yield() -> c_int {
        sleep(YIELD_TIME).map(|()| 0)
    }

    fn getrandom(buffer: *mut u8, size: usize, flags: c_uint) -> isize {
        let bytes = enter(|kernel, thread| kernel.processes.draw_bytes(thread.pid, size))?;
        if size > 0 {
            unsafe { buffer.copy_from(bytes.as_ptr(), size) };
        }
        Some(size.cast_signed())
    }

    fn syscall(n: c_long, a: *mut u8, b: usize, c: usize, d: *mut u8, e: usize, f: usize) -> isize {
        match n {
            libc::SYS_futex => unsafe { futex(a.cast(), b, c, d.cast()) },
            libc::SYS_getrandom => Some(unsafe { getrandom(a, b, 0) }),
            _ => None,
        }
    }

    fn pthread_create(
        handle: *mut pthread_t,
        attributes: *const libc::pthread_attr_t,
        routine: Routine,
        argument: *mut c_void,
    ) -> c_int {
        let (thread, gate) = super::add_thread()?;
        let start = Box::into_raw(Box::new(ThreadStart { thread, gate, routine, argument }));
        let error = unsafe { real::pthread_create(handle, attributes, run_thread, start.cast()) };
        if error == 0 {
            enter(|kernel, _| kernel.scheduler.set_handle(thread, unsafe { *handle }));
        } else {
            drop(unsafe { Box::from_raw(start) });
            enter(|kernel, _| kernel.scheduler.remove_thread(thread));
        }
        Some(error)
    }

    fn pthread_join(handle: pthread_t, result: *mut *mut c_void) -> c_int {
        if enter(|kernel, _| kernel.scheduler.has_thread(handle))? {
            block(Wait::Thread(handle), None);
        }
        None
    }

    fn getpid() -> c_int {
        enter(|_, thread| PROCESS_ID_MIN + thread.pid.cast_signed())
    }

    fn exit(code: c_int) -> ! {
        super::exit(Exit::Code(code))
    }

    // `std::process::exit` lets only its first caller reach `exit`, and pauses all later ones.
    fn pause() -> c_int {
        super::exit(Exit::Code(1))
    }

    fn epoll_wait(epoll: c_int, events: *mut c_void, count: c_int, timeout_ms: c_int) -> c_int {
        let timeout = u64::try_from(timeout_ms).ok().map(Duration::from_millis);
        block(Wait::Epoll(epoll), timeout.map(|timeout| timeout.max(YIELD_TIME)));
        Some(unsafe { real::epoll_wait(epoll, events, count, 0) })
    }

    fn socket(domain: c_int, kind: c_int, protocol: c_int) -> c_int {
        if domain == libc::AF_UNIX {
            return Some(close_at_exit(unsafe { real::socket(domain, kind, protocol) }));
        }
        let is_stream = kind & !(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK) == libc::SOCK_STREAM;
        if domain != libc::AF_INET || !is_stream {
            return Some(fail(libc::EAFNOSUPPORT));
        }
        let fd = unsafe { real::socket(libc::AF_UNIX, kind, 0) };
        if fd >= 0 {
            enter(|kernel, thread| kernel.network.add(fd, thread.pid));
        }
        Some(fd)
    }

    fn bind(fd: c_int, address: *const sockaddr_in, size: socklen_t) -> c_int {
        tcp_socket(fd)?;
        let address = unsafe { read_address(address, size) }?;
        let fd = unsafe { BorrowedFd::borrow_raw(fd) };
        enter(|kernel, _| kernel.network.bind(fd, address).map(drop)).map(status)
    }

    fn listen(fd: c_int, backlog: c_int) -> c_int {
        tcp_socket(fd)?;
        let fd = unsafe { BorrowedFd::borrow_raw(fd) };
        enter(|kernel, _| kernel.network.listen(fd, backlog)).map(status)
    }

    fn connect(fd: c_int, address: *const sockaddr_in, size: socklen_t) -> c_int {
        tcp_socket(fd)?;
        let address = unsafe { read_address(address, size) }?;
        let fd = unsafe { BorrowedFd::borrow_raw(fd) };
        enter(|kernel, _| kernel.network.connect(fd, address)).map(status)
    }

    fn accept4(fd: c_int, address: *mut u8, size: *mut socklen_t, flags: c_int) -> c_int {
        let Some(listener) = tcp_socket(fd) else {
            return Some(close_at_exit(unsafe { real::accept4(fd, address, size, flags) }));
        };
        let accepted = unsafe { real::accept4(fd, ptr::null_mut(), ptr::null_mut(), flags) };
        if accepted >= 0 {
            let port = enter(|kernel, _| kernel.network.add_accepted(listener, accepted))?;
            unsafe { write_address(port, address, size) };
        }
        Some(accepted)
    }

    fn getsockname(fd: c_int, address: *mut u8, size: *mut socklen_t) -> c_int {
        unsafe { write_address(tcp_socket(fd)?.local, address, size) };
        Some(0)
    }

    fn getpeername(fd: c_int, address: *mut u8, size: *mut socklen_t) -> c_int {
        let port = tcp_socket(fd)?.remote;
        if port == 0 {
            return Some(fail(libc::ENOTCONN));
        }
        unsafe { write_address(port, address, size) };
        Some(0)
    }

    // A Unix socket would reject the options of TCP.
    fn setsockopt(fd: c_int, level: c_int, key: c_int, value: *const u8, size: socklen_t) -> c_int {
        tcp_socket(fd).map(|_| 0)
    }

    fn recv(fd: c_int, buffer: *mut u8, size: usize, flags: c_int) -> isize {
        let socket = tcp_socket(fd)?;
        let received = unsafe { real::recv(fd, buffer, size, flags) };
        if received > 0 {
            let size = size.min(received.cast_unsigned());
            let bytes = unsafe { slice::from_raw_parts(buffer, size) };
            enter(|kernel, thread| {
                let sender = kernel.network.owner(socket.remote).unwrap_or_default();
                kernel.processes.record_read(kernel.scheduler.now(), thread.pid, sender, bytes);
            });
        }
        Some(received)
    }

    fn fcntl(fd: c_int, command: c_int, argument: usize) -> c_int {
        if !matches!(command, libc::F_DUPFD | libc::F_DUPFD_CLOEXEC) {
            return None;
        }
        let socket = tcp_socket(fd)?;
        let duplicate = unsafe { real::fcntl(fd, command, argument) };
        if duplicate >= 0 {
            enter(|kernel, _| kernel.network.add_duplicate(duplicate, socket));
        }
        Some(duplicate)
    }

    fn close(fd: c_int) -> c_int {
        enter(|kernel, _| {
            kernel.network.remove(fd);
            kernel.processes.remove_descriptor(fd);
        });
        None
    }

    fn write(fd: c_int, buffer: *const c_void, size: usize) -> isize {
        if !matches!(fd, libc::STDOUT_FILENO | libc::STDERR_FILENO) || size == 0 {
            return None;
        }
        let bytes = unsafe { slice::from_raw_parts(buffer.cast(), size) };
        enter(|kernel, thread| kernel.processes.print(kernel.scheduler.now(), thread.pid, bytes));
        Some(size.cast_signed())
    }

    // These files describe the real machine, such as its memory use.
    fn open64(path: *const c_char, flags: c_int, mode: c_uint) -> c_int {
        let path = unsafe { CStr::from_ptr(path) }.to_bytes();
        (path.starts_with(b"/proc/") || path.starts_with(b"/sys/")).then(|| fail(libc::ENOENT))
    }

    fn flock(fd: c_int, operation: c_int) -> c_int {
        enter(|kernel, thread| kernel.processes.add_descriptor(thread.pid, fd));
        None
    }

    // The delay comes first, so that a power loss can fall between any two writes.
    fn pwrite64(fd: c_int, buffer: *const u8, size: usize, offset: i64) -> isize {
        wait_for_disk();
        None
    }

    // A run's files need not survive the real machine. `VolatileDisk` simulates their durability.
    fn fsync(fd: c_int) -> c_int {
        wait_for_disk().map(|()| 0)
    }

    fn fdatasync(fd: c_int) -> c_int {
        wait_for_disk().map(|()| 0)
    }
}

// Every panic starts to unwind here, after its hook has returned. Like libc, the unwinder must be a
// shared library, which is the default of the GNU targets.
replace! {
    "C-unwind", unwinder:

    fn _Unwind_RaiseException(exception: *mut c_void) -> c_int {
        super::hooks::on_unwind();
        None
    }
}

type Routine = unsafe extern "C" fn(*mut c_void) -> *mut c_void;

struct ThreadStart {
    thread: ThreadId,
    gate: Arc<Gate>,
    routine: Routine,
    argument: *mut c_void,
}

/// `start` must be a `Box<ThreadStart>`, whose ownership this function takes.
unsafe extern "C" fn run_thread(start: *mut c_void) -> *mut c_void {
    let start = unsafe { Box::from_raw(start.cast::<ThreadStart>()) };
    super::begin_thread(start.thread, &start.gate);
    unsafe { (start.routine)(start.argument) }
}

/// Implements the operations that the standard library and `parking_lot` use.
#[expect(clippy::cast_possible_truncation, reason = "the arguments have 32 bits")]
unsafe fn futex(
    word: *mut u32,
    operation: usize,
    value: usize,
    time: *const timespec,
) -> Option<isize> {
    let operation = operation as c_int & libc::FUTEX_CMD_MASK;
    let value = value as u32;
    let event = Wait::Futex(word.addr());
    match operation {
        libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET => {
            if unsafe { AtomicU32::from_ptr(word) }.load(Ordering::SeqCst) != value {
                return Some(fail(libc::EAGAIN));
            }
            let timeout = unsafe { read_timeout(time, operation == libc::FUTEX_WAIT_BITSET) };
            Some(if block(event, timeout)? { 0 } else { fail(libc::ETIMEDOUT) })
        }
        libc::FUTEX_WAKE => {
            let count = enter(|kernel, _| kernel.scheduler.wake(event, value as usize))?;
            if count > 0 {
                block(Wait::Turn, None);
            }
            Some(count.cast_signed())
        }
        _ => Some(fail(libc::ENOSYS)),
    }
}

/// Returns the remaining time, or `None` for a null pointer or a negative time.
unsafe fn read_timeout(time: *const timespec, is_absolute: bool) -> Option<Duration> {
    let time = unsafe { time.as_ref() }?;
    let time = Duration::new(time.tv_sec.try_into().ok()?, time.tv_nsec.try_into().ok()?);
    if is_absolute {
        return enter(|kernel, _| time.saturating_sub(CLOCK_START + kernel.scheduler.now()));
    }
    Some(time)
}

unsafe fn read_address(address: *const sockaddr_in, size: socklen_t) -> Option<SocketAddrV4> {
    if (size as usize) < size_of::<sockaddr_in>() {
        return None;
    }
    let sockaddr_in { sin_addr, sin_port, .. } = unsafe { address.read_unaligned() };
    Some(SocketAddrV4::new(u32::from_be(sin_addr.s_addr).into(), u16::from_be(sin_port)))
}

unsafe fn write_address(port: u16, buffer: *mut u8, size: *mut socklen_t) {
    if !buffer.is_null() {
        let address = socket2::SockAddr::from(SocketAddrV4::new(Ipv4Addr::LOCALHOST, port));
        let capacity = unsafe { size.replace(address.len()) };
        unsafe { buffer.copy_from(address.as_ptr().cast(), capacity.min(address.len()) as usize) };
    }
}

fn tcp_socket(fd: RawFd) -> Option<Socket> {
    enter(|kernel, _| kernel.network.socket(fd))?
}

fn wait_for_disk() -> Option<()> {
    sleep(enter(|kernel, _| kernel.scheduler.draw_disk_delay())?)
}

fn status(result: io::Result<()>) -> c_int {
    result.map_or_else(|error| fail(error.raw_os_error().unwrap_or(libc::EINVAL)), |()| 0)
}

/// Sets `errno`, and returns -1.
fn fail<T: From<i8>>(errno: c_int) -> T {
    // SAFETY: the location is valid for the life of the thread.
    unsafe { *libc::__errno_location() = errno };
    T::from(-1)
}

/// Ends the real process. `std::process::exit` would hang if a simulated process has called it.
pub(crate) fn exit_real_process(code: i32) -> ! {
    // SAFETY: no other thread calls libc's `exit`, because those of the run reach its replacement.
    unsafe { real::exit(code) }
}

/// Selects the descriptors that are readable now.
pub(super) fn find_readable(descriptors: &[RawFd]) -> Vec<RawFd> {
    let entry = |fd: &RawFd| libc::pollfd { fd: *fd, events: libc::POLLIN, revents: 0 };
    let mut entries: Vec<_> = descriptors.iter().map(entry).collect();
    // SAFETY: the pointer and the length belong to one vector.
    while unsafe { libc::poll(entries.as_mut_ptr(), entries.len() as libc::nfds_t, 0) } < 0 {
        assert_eq!(io::Error::last_os_error().kind(), io::ErrorKind::Interrupted);
    }
    entries.iter().filter(|entry| entry.revents != 0).map(|entry| entry.fd).collect()
}

/// Has the end of the calling process close `fd`, unless it is an error code. Returns `fd`.
fn close_at_exit(fd: c_int) -> c_int {
    if fd >= 0 {
        enter(|kernel, thread| kernel.processes.add_descriptor(thread.pid, fd));
    }
    fd
}

/// Closes the socket or file behind a descriptor of a process that has ended.
pub(super) fn revoke(descriptor: RawFd) {
    let null = File::open("/dev/null").expect("the limit of open files was raised");
    // SAFETY: the descriptor stays open, so a value that still owns it remains valid.
    assert_eq!(unsafe { libc::dup2(null.as_raw_fd(), descriptor) }, descriptor);
}

/// Hides the machine's cores, free disk space and page cache from the threads that start later.
pub(super) fn restrict_process() -> io::Result<()> {
    // Switching threads is also faster on one core.
    let mut cores = CpuSet::new();
    cores.set(sched_getcpu());
    sched_setaffinity(None, &cores)?;

    // The server makes these calls without libc, and supports file systems that lack them.
    let instruction = |code: u32, skipped_if_false, k| {
        let code = code.try_into().expect("an opcode has 16 bits");
        libc::sock_filter { code, jt: 0, jf: skipped_if_false, k }
    };
    let unsupported = libc::SECCOMP_RET_ERRNO | libc::ENOSYS.cast_unsigned();
    let mut filter = vec![instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
    for call in [libc::SYS_statfs, libc::SYS_fstatfs, libc::SYS_preadv2] {
        let call = call.try_into().expect("a call's number is small");
        filter.push(instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, call));
        filter.push(instruction(libc::BPF_RET, 0, unsupported));
    }
    filter.push(instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW));
    let len = filter.len().try_into().expect("the filter is short");
    let program = libc::sock_fprog { len, filter: filter.as_mut_ptr() };
    set_no_new_privs(true)?;
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: `program` and `filter` outlive the call, which copies them.
    match unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
