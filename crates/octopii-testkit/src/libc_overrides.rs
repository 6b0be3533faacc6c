//! Redirects the operating system's clock and random numbers to the simulation of the calling
//! thread.
//!
//! The functions here replace those of the C library in the whole test binary, including its
//! dependencies: ring, `getrandom`, std's hash keys and `SystemTime` all call them. On threads
//! outside a simulation they call the system.
#![expect(unsafe_code, reason = "C symbols can only be replaced by C symbols")]

use std::arch::asm;
use std::ffi::{c_char, c_int, c_long, c_uint, c_void};
use std::sync::LazyLock;

use crate::world;

#[cfg(target_arch = "x86_64")]
mod number {
    pub(super) const CLOCK_GETTIME: i64 = 228;
    pub(super) const GETRANDOM: i64 = 318;
}

#[cfg(target_arch = "aarch64")]
mod number {
    pub(super) const CLOCK_GETTIME: i64 = 113;
    pub(super) const GETRANDOM: i64 = 278;
}

const CLOCK_REALTIME: c_int = 0;

#[repr(C)]
struct Timespec {
    seconds: i64,
    nanoseconds: i64,
}

unsafe extern "C" {
    // Returns the location of `errno`. glibc and musl both use this name.
    fn __errno_location() -> *mut c_int;
    fn dlsym(handle: *mut c_void, name: *const c_char) -> *mut c_void;
}

type ClockGettime = unsafe extern "C" fn(c_int, *mut Timespec) -> c_int;

/// The function of the C library, unless that is linked statically. It needs no system call, which
/// would take a third of a scenario's time.
static LIBRARY_CLOCK: LazyLock<Option<ClockGettime>> = LazyLock::new(|| {
    const RTLD_NEXT: *mut c_void = -1_isize as *mut c_void;
    // SAFETY: the name ends with a zero byte. Its symbol has this signature, and a null pointer
    // becomes `None`.
    unsafe {
        std::mem::transmute::<*mut c_void, Option<ClockGettime>>(dlsym(
            RTLD_NEXT,
            c"clock_gettime".as_ptr(),
        ))
    }
});

/// `getrandom(2)`.
///
/// # Safety
///
/// `buf` must be valid for writing `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buf: *mut c_void, len: usize, flags: c_uint) -> isize {
    // SAFETY: the caller guarantees that `buf` is valid for writing `len` bytes.
    if unsafe { simulated_random(buf, len) } {
        return len as isize;
    }
    // SAFETY: the arguments are those of the system call, and the caller guarantees that `buf` is
    // valid.
    unsafe {
        result(raw(number::GETRANDOM, [buf as i64, len as i64, i64::from(flags), 0, 0, 0])) as isize
    }
}

/// `clock_gettime(2)`. Simulates only the wall clock: tokio pauses its own clock in a simulation.
///
/// # Safety
///
/// `time` must be valid for writing.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut Timespec) -> c_int {
    if clock == CLOCK_REALTIME
        && let Some(now) = world::wall_clock()
    {
        let now =
            Timespec { seconds: now.as_secs() as i64, nanoseconds: i64::from(now.subsec_nanos()) };
        // SAFETY: the caller guarantees that `time` is valid for writing.
        unsafe { time.write(now) };
        return 0;
    }
    if let Some(library_clock) = *LIBRARY_CLOCK {
        // SAFETY: the caller guarantees that `time` is valid for writing.
        return unsafe { library_clock(clock, time) };
    }
    // SAFETY: the arguments are those of the system call, and the caller guarantees that `time` is
    // valid.
    unsafe {
        result(raw(number::CLOCK_GETTIME, [i64::from(clock), time as i64, 0, 0, 0, 0])) as c_int
    }
}

/// `syscall(2)`. Some code calls `getrandom` through it, and std uses it for futexes.
///
/// C declares it as variadic. On these platforms, variadic and ordinary functions receive their
/// first six integers in the same registers. The kernel ignores arguments that the caller did not
/// set.
///
/// # Safety
///
/// The arguments must meet the requirements of the system call.
#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    a: c_long,
    b: c_long,
    c: c_long,
    d: c_long,
    e: c_long,
    f: c_long,
) -> c_long {
    // SAFETY: the caller guarantees the requirements of `getrandom`.
    if number == number::GETRANDOM && unsafe { simulated_random(a as *mut c_void, b as usize) } {
        return b;
    }
    // SAFETY: the caller guarantees the requirements of the system call.
    unsafe { result(raw(number, [a, b, c, d, e, f])) }
}

/// Fills the buffer if this thread runs a simulation, and returns whether it does.
unsafe fn simulated_random(buf: *mut c_void, len: usize) -> bool {
    // Some callers pass a length of 0 to check that the call exists. Their pointer may be dangling.
    if len == 0 {
        return false;
    }
    // SAFETY: the caller of `getrandom` provides `len` writable bytes. They may be uninitialised:
    // zero them first.
    let out = unsafe {
        buf.cast::<u8>().write_bytes(0, len);
        std::slice::from_raw_parts_mut(buf.cast::<u8>(), len)
    };
    world::fill_random(out)
}

/// Converts the kernel's result (a negative error number) to C's convention (`-1` and `errno`).
unsafe fn result(returned: i64) -> i64 {
    if (-4095..0).contains(&returned) {
        // SAFETY: the location belongs to this thread and is always valid.
        unsafe { *__errno_location() = -returned as c_int };
        return -1;
    }
    returned
}

#[cfg(target_arch = "x86_64")]
unsafe fn raw(number: i64, args: [i64; 6]) -> i64 {
    let returned;
    // SAFETY: this follows the kernel's calling convention. The caller guarantees the requirements
    // of the call.
    unsafe {
        asm!(
            "syscall",
            inlateout("rax") number => returned,
            in("rdi") args[0],
            in("rsi") args[1],
            in("rdx") args[2],
            in("r10") args[3],
            in("r8") args[4],
            in("r9") args[5],
            lateout("rcx") _,
            lateout("r11") _,
            options(nostack),
        );
    }
    returned
}

#[cfg(target_arch = "aarch64")]
unsafe fn raw(number: i64, args: [i64; 6]) -> i64 {
    let returned;
    // SAFETY: this follows the kernel's calling convention. The caller guarantees the requirements
    // of the call.
    unsafe {
        asm!(
            "svc 0",
            in("x8") number,
            inlateout("x0") args[0] => returned,
            in("x1") args[1],
            in("x2") args[2],
            in("x3") args[3],
            in("x4") args[4],
            in("x5") args[5],
            options(nostack),
        );
    }
    returned
}
