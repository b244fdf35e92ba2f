//! Paths and folders. Every path is on the disk of the calling thread's machine, and there are no links.

use std::ffi::{CStr, c_char, c_int, c_uint};

use libc::{AT_FDCWD, dirent64};
use rand::seq::SliceRandom;

use super::files::{apply, change, take_room};
use super::{status, to_c};
use crate::kernel::descriptors::{Object, OpenFile};
use crate::kernel::disk::{File, Inode, Node, ROOT, Slot, Write};
use crate::kernel::{Errno, Kernel, with};

/// The size of every disk, in blocks of 1 MiB. Half of it is free, unless it is full.
const DISK_MIB: u64 = 100 << 10;

/// What `opendir` returns.
struct Listing {
    descriptor: c_int,
    left: Vec<(String, Inode, u8)>,
    current: dirent64,
}

replace! {
    fn open64(path: *const c_char, flags: c_int, mode: c_uint) -> c_int => to_c(open_at(AT_FDCWD, text(path), flags, mode));
    fn openat64(from: c_int, path: *const c_char, flags: c_int, mode: c_uint) -> c_int => to_c(open_at(from, text(path), flags, mode));
    fn mkdir(path: *const c_char, mode: c_uint) -> c_int => status(change(|kernel| {
        if find(kernel, AT_FDCWD, text(path)).is_ok() {
            return Err(libc::EEXIST);
        }
        create(kernel, AT_FDCWD, text(path), Node::Folder(Default::default())).map(drop)
    }));
    fn rename(from: *const c_char, to: *const c_char) -> c_int => status(change(|kernel| {
        let from = slot(kernel, AT_FDCWD, text(from))?;
        let to = slot(kernel, AT_FDCWD, text(to))?;
        kernel.here().disk.rename(from, to)
    }));
    fn linkat(from: c_int, old: *const c_char, to: c_int, new: *const c_char, flags: c_int) -> c_int => status(change(|kernel| {
        let inode = find(kernel, from, text(old))?;
        let slot = slot(kernel, to, text(new))?;
        kernel.here().disk.link(slot, inode)
    }));
    fn unlink(path: *const c_char) -> c_int => unlinkat(AT_FDCWD, path, 0);
    fn rmdir(path: *const c_char) -> c_int => unlinkat(AT_FDCWD, path, libc::AT_REMOVEDIR);
    fn unlinkat(from: c_int, path: *const c_char, flags: c_int) -> c_int => status(change(|kernel| {
        let slot = slot(kernel, from, text(path))?;
        kernel.here().disk.remove(slot, flags & libc::AT_REMOVEDIR != 0)
    }));

    fn statx(from: c_int, path: *const c_char, flags: c_int, mask: c_uint, into: *mut libc::statx) -> c_int => status(with(|kernel| {
        // The standard library probes for this function with null pointers.
        if path.is_null() {
            return Err(libc::EFAULT);
        }
        let inode = find(kernel, from, text(path))?;
        into.write_bytes(0, 1);
        describe(kernel, inode, &mut *into);
        Ok(())
    }));
    fn statvfs(path: *const c_char, into: *mut libc::statvfs) -> c_int => status(with(|kernel| {
        find(kernel, AT_FDCWD, text(path))?;
        into.write_bytes(0, 1);
        (*into).f_frsize = 1 << 20;
        (*into).f_blocks = DISK_MIB;
        (*into).f_bavail = if kernel.here().troubles.is_disk_full { 0 } else { DISK_MIB / 2 };
        Ok(())
    }));

    fn opendir(path: *const c_char) -> *mut Listing => match open64(path, libc::O_DIRECTORY, 0) {
        -1 => std::ptr::null_mut(),
        descriptor => fdopendir(descriptor),
    };
    fn fdopendir(descriptor: c_int) -> *mut Listing => {
        let left = with(|kernel| list(kernel, descriptor)).expect("it was opened as a folder");
        Box::into_raw(Box::new(Listing { descriptor, left, current: std::mem::zeroed() }))
    };
    fn dirfd(listing: *mut Listing) -> c_int => (*listing).descriptor;
    fn readdir64(listing: *mut Listing) -> *mut dirent64 => {
        let Listing { left, current, .. } = &mut *listing;
        let Some((name, inode, kind)) = left.pop() else {
            return std::ptr::null_mut();
        };
        current.d_ino = inode.0 as u64;
        current.d_type = kind;
        for (place, byte) in current.d_name.iter_mut().zip(name.bytes().chain([0])) {
            *place = byte as c_char;
        }
        current
    };
    fn closedir(listing: *mut Listing) -> c_int => status(with(|kernel| kernel.close(Box::from_raw(listing).descriptor)));
}

/// `path` is a C string that outlives the result.
unsafe fn text<'a>(path: *const c_char) -> &'a str {
    // SAFETY: see above.
    let path = unsafe { CStr::from_ptr(path) };
    path.to_str().expect("simulated paths are UTF-8")
}

fn open_at(from: c_int, path: &str, flags: c_int, mode: c_uint) -> Result<c_int, Errno> {
    let has = |wanted| flags & wanted == wanted;
    let open = |kernel: &mut Kernel| {
        let empty = Node::File(File {
            mode,
            ..File::default()
        });
        let inode = match find(kernel, from, path) {
            Ok(_) if has(libc::O_TMPFILE) => kernel.here().disk.add(empty),
            Ok(_) if has(libc::O_CREAT | libc::O_EXCL) => return Err(libc::EEXIST),
            Ok(folder) if has(libc::O_DIRECTORY) => {
                kernel.here().disk.list(folder).map(|_| folder)?
            }
            Err(libc::ENOENT) if has(libc::O_CREAT) => create(kernel, from, path, empty)?,
            found => found?,
        };
        let descriptor = kernel.open(Object::File(OpenFile {
            inode,
            path: path.to_owned(),
            offset: 0,
            appends: has(libc::O_APPEND),
        }));
        if has(libc::O_TRUNC) {
            apply(kernel, descriptor, Write::Resize(0))?;
        }
        Ok(descriptor)
    };
    if has(libc::O_CREAT) {
        change(open)
    } else {
        with(open)
    }
}

fn create(kernel: &mut Kernel, from: c_int, path: &str, node: Node) -> Result<Inode, Errno> {
    let slot = slot(kernel, from, path)?;
    take_room(kernel)?;
    let disk = &mut kernel.here().disk;
    let inode = disk.add(node);
    disk.link(slot, inode)?;
    Ok(inode)
}

fn base(kernel: &mut Kernel, from: c_int) -> Result<Inode, Errno> {
    match from {
        AT_FDCWD => Ok(ROOT),
        _ => Ok(kernel.open_file(from)?.inode),
    }
}

fn find(kernel: &mut Kernel, from: c_int, path: &str) -> Result<Inode, Errno> {
    let from = base(kernel, from)?;
    kernel.here().disk.find(from, path)
}

fn slot(kernel: &mut Kernel, from: c_int, path: &str) -> Result<Slot, Errno> {
    let from = base(kernel, from)?;
    kernel.here().disk.slot(from, path)
}

/// The entries of a folder, in an order that no program may rely on.
fn list(kernel: &mut Kernel, descriptor: c_int) -> Result<Vec<(String, Inode, u8)>, Errno> {
    let folder = base(kernel, descriptor)?;
    let disk = &kernel.here().disk;
    let entry = |(name, inode): (&String, &Inode)| {
        let kind = disk.file(*inode).map_or(libc::DT_DIR, |_| libc::DT_REG);
        (name.clone(), *inode, kind)
    };
    let mut entries: Vec<_> = disk.list(folder)?.iter().map(entry).collect();
    entries.shuffle(&mut kernel.random);
    Ok(entries)
}

fn describe(kernel: &mut Kernel, inode: Inode, into: &mut libc::statx) {
    let disk = &kernel.here().disk;
    into.stx_mask = libc::STATX_BASIC_STATS;
    into.stx_ino = inode.0 as u64;
    into.stx_nlink = disk.links(inode) as u32;
    let Node::File(file) = disk.node(inode) else {
        into.stx_mode = (libc::S_IFDIR | 0o700) as u16;
        return;
    };
    into.stx_mode = (libc::S_IFREG | file.mode) as u16;
    into.stx_size = file.content.len() as u64;
    into.stx_blocks = into.stx_size.div_ceil(512);
    into.stx_mtime.tv_sec = file.modified.as_secs() as i64;
    into.stx_mtime.tv_nsec = file.modified.subsec_nanos();
}
