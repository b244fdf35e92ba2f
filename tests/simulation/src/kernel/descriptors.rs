//! File descriptors, the objects behind them, and the readiness that `epoll` reports.

use std::collections::BTreeMap;
use std::net::SocketAddrV4;

use super::disk::Inode;
use super::threads::Wait;
use super::{Errno, Kernel, ProcessId};

/// Lower descriptors are real ones, such as standard output.
pub const FIRST: i32 = 1 << 20;

#[derive(Default)]
pub struct Descriptors {
    /// The owner of each, and its index in `objects`.
    open: BTreeMap<i32, (ProcessId, usize)>,
    opened: i32,
    objects: Vec<Object>,
    /// For an object, the `epoll` object that watches it and the token to report.
    watchers: BTreeMap<usize, (usize, u64)>,
}

/// What one or more descriptors refer to.
pub enum Object {
    File(OpenFile),
    Socket(Option<SocketAddrV4>),
    /// The tokens that it has yet to report.
    Epoll(Vec<u64>),
    Event,
}

pub struct OpenFile {
    pub inode: Inode,
    pub path: String,
    pub offset: usize,
    pub appends: bool,
}

impl Kernel {
    pub(super) fn open(&mut self, object: Object) -> i32 {
        self.descriptors.objects.push(object);
        self.refer_to(self.descriptors.objects.len() - 1)
    }

    /// A new descriptor for an object.
    pub(super) fn refer_to(&mut self, object: usize) -> i32 {
        let owner = self.own_process();
        let descriptors = &mut self.descriptors;
        descriptors.opened += 1;
        let descriptor = FIRST + descriptors.opened;
        descriptors.open.insert(descriptor, (owner, object));
        descriptor
    }

    pub(super) fn close(&mut self, descriptor: i32) -> Result<(), Errno> {
        let descriptors = &mut self.descriptors;
        let (_, object) = descriptors.open.remove(&descriptor).ok_or(libc::EBADF)?;
        if let Object::Socket(Some(address)) = &descriptors.objects[object] {
            self.network.sockets.remove(address);
        }
        Ok(())
    }

    pub(super) fn close_all(&mut self, process: ProcessId) {
        let open = self.descriptors.open.iter();
        let own = open.filter(|(_, (owner, _))| *owner == process);
        for descriptor in own.map(|(it, _)| *it).collect::<Vec<_>>() {
            self.close(descriptor).expect("it is open");
        }
    }

    pub(super) fn index_of(&self, descriptor: i32) -> Result<usize, Errno> {
        let found = self.descriptors.open.get(&descriptor);
        found.map(|(_, object)| *object).ok_or(libc::EBADF)
    }

    pub(super) fn object(&mut self, descriptor: i32) -> Result<&mut Object, Errno> {
        let index = self.index_of(descriptor)?;
        Ok(&mut self.descriptors.objects[index])
    }

    pub(super) fn open_file(&mut self, descriptor: i32) -> Result<&mut OpenFile, Errno> {
        match self.object(descriptor)? {
            Object::File(file) => Ok(file),
            _ => Err(libc::EINVAL),
        }
    }

    /// Has `epoll` report an object under a token, or no longer.
    pub(super) fn watch(
        &mut self,
        epoll: i32,
        watched: i32,
        token: Option<u64>,
    ) -> Result<(), Errno> {
        let epoll = self.index_of(epoll)?;
        let watched = self.index_of(watched)?;
        let Some(token) = token else {
            // Tokio frees what the token points to.
            if let Some((_, token)) = self.descriptors.watchers.remove(&watched)
                && let Object::Epoll(ready) = &mut self.descriptors.objects[epoll]
            {
                ready.retain(|other| *other != token);
            }
            return Ok(());
        };
        self.descriptors.watchers.insert(watched, (epoll, token));
        self.signal(watched);
        Ok(())
    }

    /// Reports once that an object is ready, as an edge-triggered `epoll` does.
    pub(super) fn signal(&mut self, object: usize) {
        if let Some(&(epoll, token)) = self.descriptors.watchers.get(&object)
            && let Object::Epoll(ready) = &mut self.descriptors.objects[epoll]
            && !ready.contains(&token)
        {
            ready.push(token);
            self.wake(Wait::Epoll(epoll), 1);
        }
    }
}
