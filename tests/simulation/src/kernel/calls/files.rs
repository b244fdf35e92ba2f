//! Reading, writing and syncing open files, and the disk's faults.

use std::ffi::{c_int, c_uint, c_void};
use std::slice;
use std::time::Duration;

use super::{is_simulated_descriptor as is_ours, status, to_c};
use crate::kernel::descriptors::Object;
use crate::kernel::disk::Write;
use crate::kernel::{Errno, Kernel, threads, with};

/// The longest sync of a healthy disk.
const SYNC: Duration = Duration::from_millis(2);

replace! {
    fn close(file: c_int) -> c_int, if is_ours(file) => status(with(|kernel| kernel.close(file)));
    fn read(file: c_int, into: *mut c_void, length: usize) -> isize, if is_ours(file) => {
        to_c(with(|kernel| read_at(kernel, file, None, slice::from_raw_parts_mut(into.cast(), length))))
    };
    fn pread64(file: c_int, into: *mut c_void, length: usize, offset: i64) -> isize, if is_ours(file) => {
        let into = slice::from_raw_parts_mut(into.cast(), length);
        to_c(with(|kernel| read_at(kernel, file, Some(offset as usize), into)))
    };
    fn write(file: c_int, bytes: *const c_void, length: usize) -> isize, if is_ours(file) => {
        if with(|kernel| signal_event(kernel, file)) {
            threads::maybe_yield();
            return length as isize;
        }
        to_c(change(|kernel| write_at(kernel, file, None, slice::from_raw_parts(bytes.cast(), length))))
    };
    fn writev(file: c_int, buffers: *const libc::iovec, count: c_int) -> isize, if is_ours(file) => {
        let first = slice::from_raw_parts(buffers, count as usize).iter().find(|buffer| buffer.iov_len > 0);
        first.map_or(0, |buffer| write(file, buffer.iov_base, buffer.iov_len))
    };
    fn pwrite64(file: c_int, bytes: *const c_void, length: usize, offset: i64) -> isize, if is_ours(file) => {
        let bytes = slice::from_raw_parts(bytes.cast(), length);
        to_c(change(|kernel| write_at(kernel, file, Some(offset as usize), bytes)))
    };
    fn ftruncate64(file: c_int, length: i64) -> c_int, if is_ours(file) => {
        status(change(|kernel| apply(kernel, file, Write::Resize(length as usize))))
    };
    fn lseek64(file: c_int, offset: i64, from: c_int) -> i64, if is_ours(file) => to_c(with(|kernel| {
        let base = match from {
            libc::SEEK_CUR => kernel.open_file(file)?.offset,
            libc::SEEK_END => length_of(kernel, file)?,
            _ => 0,
        };
        kernel.open_file(file)?.offset = base.checked_add_signed(offset as isize).ok_or(libc::EINVAL)?;
        Ok(base as i64 + offset)
    }));
    fn fsync(file: c_int) -> c_int, if is_ours(file) => status(sync(file));
    fn fdatasync(file: c_int) -> c_int, if is_ours(file) => status(sync(file));

    // A machine runs one process at a time, so every lock is free.
    fn flock(file: c_int, operation: c_int) -> c_int, if is_ours(file) => 0;
    fn fcntl(file: c_int, command: c_int, argument: usize) -> c_int, if is_ours(file) => match command {
        libc::F_DUPFD_CLOEXEC => to_c(with(|kernel| Ok(kernel.refer_to(kernel.index_of(file)?)))),
        libc::F_OFD_GETLK => {
            (*(argument as *mut libc::flock)).l_type = libc::F_UNLCK as i16;
            0
        }
        _ => 0,
    };
    fn fchmod(file: c_int, mode: c_uint) -> c_int, if is_ours(file) => 0;
    // The standard library then copies by reading and writing.
    fn copy_file_range(from: c_int, at: *mut i64, to: c_int, to_at: *mut i64, length: usize, flags: c_uint) -> isize => to_c(Err(libc::ENOSYS));
    fn sendfile64(to: c_int, from: c_int, at: *mut i64, length: usize) -> isize => to_c(Err(libc::ENOSYS));
}

/// Makes a change to the disk, unless the power fails just before it.
pub(super) fn change<T>(work: impl FnOnce(&mut Kernel) -> Result<T, Errno>) -> Result<T, Errno> {
    with(|kernel| match &mut kernel.here().troubles.power_cut_in {
        Some(0) => kernel.cut_power(kernel.own_machine()),
        Some(left) => *left -= 1,
        None => {}
    });
    threads::stop_if_killed();
    with(work)
}

/// Fails if the disk is full.
pub(super) fn take_room(kernel: &mut Kernel) -> Result<(), Errno> {
    if kernel.here().troubles.is_disk_full {
        return Err(refuse(kernel, libc::ENOSPC));
    }
    Ok(())
}

pub(super) fn apply(kernel: &mut Kernel, file: c_int, write: Write) -> Result<(), Errno> {
    let inode = kernel.open_file(file)?.inode;
    let now = kernel.read_wall_clock();
    kernel.here().disk.write(inode, write, now)
}

fn refuse(kernel: &mut Kernel, error: Errno) -> Errno {
    let process = kernel.own_process();
    kernel.processes[process.0].had_disk_error = true;
    error
}

/// Signals an `eventfd`. Returns false for anything else.
fn signal_event(kernel: &mut Kernel, descriptor: c_int) -> bool {
    let is_event = matches!(kernel.object(descriptor), Ok(Object::Event));
    if is_event {
        kernel.signal(kernel.index_of(descriptor).expect("it is open"));
    }
    is_event
}

fn length_of(kernel: &mut Kernel, file: c_int) -> Result<usize, Errno> {
    let inode = kernel.open_file(file)?.inode;
    Ok(kernel.here().disk.file(inode)?.content.len())
}

/// Without an offset, it reads at the file's own, and moves that.
fn read_at(
    kernel: &mut Kernel,
    file: c_int,
    offset: Option<usize>,
    into: &mut [u8],
) -> Result<isize, Errno> {
    let open = kernel.open_file(file)?;
    let inode = open.inode;
    let at = offset.unwrap_or(open.offset);
    let count = kernel.here().disk.file(inode)?.content.read(at, into);
    if offset.is_none() {
        kernel.open_file(file)?.offset += count;
    }
    Ok(count as isize)
}

fn write_at(
    kernel: &mut Kernel,
    file: c_int,
    offset: Option<usize>,
    bytes: &[u8],
) -> Result<isize, Errno> {
    take_room(kernel)?;
    let length = length_of(kernel, file)?;
    let open = kernel.open_file(file)?;
    let at = if open.appends {
        length
    } else {
        offset.unwrap_or(open.offset)
    };
    if offset.is_none() {
        open.offset = at + bytes.len();
    }
    kernel.absorb(bytes);
    apply(kernel, file, Write::Bytes(at, bytes.to_vec()))?;
    Ok(bytes.len() as isize)
}

fn sync(file: c_int) -> Result<(), Errno> {
    while with(|kernel| kernel.here().troubles.syncs_hang) {
        threads::sleep(Duration::from_secs(1));
    }
    threads::sleep(with(|kernel| {
        let machine = kernel.here();
        // A sync waits for several threads of the operating system.
        let load = machine.load + machine.troubles.load;
        let longest = SYNC + 3 * load + machine.troubles.slow_sync;
        kernel.up_to(longest)
    }));
    change(|kernel| {
        if std::mem::take(&mut kernel.here().troubles.fails_next_sync) {
            return Err(refuse(kernel, libc::EIO));
        }
        let is_ignored = kernel.ignores_sync;
        let open = kernel.open_file(file)?;
        let inode = open.inode;
        if !is_ignored(&open.path) {
            kernel.here().disk.sync(inode);
        }
        Ok(())
    })
}
