//! UDP sockets over IPv4, and `epoll`. There is no TCP, so nothing can reach the real network.

use std::ffi::{c_int, c_uint, c_ulong, c_void};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use libc::{epoll_event, mmsghdr, msghdr, sockaddr_in, socklen_t, timespec};

use super::{is_simulated_descriptor, status, to_c};
use crate::kernel::descriptors::Object;
use crate::kernel::net::Datagram;
use crate::kernel::threads::{self, Wait};
use crate::kernel::{Errno, Kernel, with};

replace! {
    fn socket(domain: c_int, kind: c_int, protocol: c_int) -> c_int => {
        let kind = kind & !(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK);
        to_c(match (domain, kind) {
            (libc::AF_INET, libc::SOCK_DGRAM) => Ok(with(|kernel| kernel.open(Object::Socket(None)))),
            _ => Err(libc::EAFNOSUPPORT),
        })
    };
    fn bind(socket: c_int, address: *const sockaddr_in, length: socklen_t) -> c_int => status(with(|kernel| {
        let address = kernel.bind(from_c(&*address), kernel.index_of(socket)?)?;
        *kernel.object(socket)? = Object::Socket(Some(address));
        Ok(())
    }));
    fn getsockname(socket: c_int, address: *mut sockaddr_in, length: *mut socklen_t) -> c_int => {
        *length = size_of::<sockaddr_in>() as socklen_t;
        status(with(|kernel| bound(kernel, socket)).map(|own| *address = in_c(own)))
    };
    fn setsockopt(socket: c_int, level: c_int, name: c_int, value: *const c_void, length: socklen_t) -> c_int => {
        // Without offloads, each message is one datagram.
        status(if level == libc::SOL_UDP { Err(libc::ENOPROTOOPT) } else { Ok(()) })
    };
    fn ioctl(descriptor: c_int, request: c_ulong, argument: usize) -> c_int, if is_simulated_descriptor(descriptor) => 0;

    fn sendmsg(socket: c_int, message: *const msghdr, flags: c_int) -> isize => to_c(with(|kernel| {
        let message = &*message;
        assert_eq!(message.msg_iovlen, 1, "a datagram is in one buffer");
        let buffer = *message.msg_iov;
        let datagram = Datagram {
            from: bound(kernel, socket)?,
            to: from_c(&*message.msg_name.cast()),
            bytes: std::slice::from_raw_parts(buffer.iov_base.cast(), buffer.iov_len).to_vec(),
        };
        kernel.send(datagram);
        Ok(buffer.iov_len as isize)
    }));
    fn recvmmsg(socket: c_int, messages: *mut mmsghdr, most: c_uint, flags: c_int, timeout: *mut timespec) -> c_int => to_c(with(|kernel| {
        let own = bound(kernel, socket)?;
        let arrived = &mut kernel.network.sockets.get_mut(&own).ok_or(libc::EBADF)?.arrived;
        let count = arrived.len().min(most as usize);
        for (datagram, message) in arrived.drain(..count).zip(std::slice::from_raw_parts_mut(messages, count)) {
            let header = &mut message.msg_hdr;
            let length = datagram.bytes.len().min((*header.msg_iov).iov_len);
            datagram.bytes.as_ptr().copy_to((*header.msg_iov).iov_base.cast(), length);
            *header.msg_name.cast() = in_c(datagram.from);
            header.msg_namelen = size_of::<sockaddr_in>() as socklen_t;
            header.msg_controllen = 0;
            message.msg_len = length as c_uint;
        }
        if count == 0 { Err(libc::EAGAIN) } else { Ok(count as c_int) }
    }));

    fn eventfd(value: c_uint, flags: c_int) -> c_int => with(|kernel| kernel.open(Object::Event));
    fn epoll_create1(flags: c_int) -> c_int => with(|kernel| kernel.open(Object::Epoll(Vec::new())));
    fn epoll_ctl(epoll: c_int, operation: c_int, watched: c_int, event: *mut epoll_event) -> c_int => {
        // Tokio also watches a real socket, for signals.
        if !is_simulated_descriptor(watched) {
            return 0;
        }
        let token = (operation != libc::EPOLL_CTL_DEL).then(|| (*event).u64);
        status(with(|kernel| kernel.watch(epoll, watched, token)))
    };
    fn epoll_wait(epoll: c_int, events: *mut epoll_event, most: c_int, timeout_ms: c_int) -> c_int => {
        to_c(await_ready(epoll, most as usize, timeout_ms).map(|tokens| {
            for (at, token) in tokens.iter().enumerate() {
                *events.add(at) = epoll_event { events: (libc::EPOLLIN | libc::EPOLLOUT) as u32, u64: *token };
            }
            tokens.len() as c_int
        }))
    };
}

fn await_ready(epoll: c_int, most: usize, timeout_ms: c_int) -> Result<Vec<u64>, Errno> {
    let take = |kernel: &mut Kernel| match kernel.object(epoll)? {
        Object::Epoll(ready) => Ok(ready.drain(..most.min(ready.len())).collect::<Vec<_>>()),
        _ => Err(libc::EINVAL),
    };
    let ready = with(take)?;
    if !ready.is_empty() || timeout_ms == 0 {
        return Ok(ready);
    }
    let timeout = u64::try_from(timeout_ms).ok().map(Duration::from_millis);
    let deadline = timeout.map(|time| with(|kernel| kernel.now) + time);
    threads::wait(
        Wait::Epoll(with(|kernel| kernel.index_of(epoll))?),
        deadline,
    );
    with(take)
}

fn bound(kernel: &mut Kernel, socket: c_int) -> Result<SocketAddrV4, Errno> {
    match kernel.object(socket)? {
        Object::Socket(Some(address)) => Ok(*address),
        _ => Err(libc::EINVAL),
    }
}

fn from_c(address: &sockaddr_in) -> SocketAddrV4 {
    let ip = Ipv4Addr::from(u32::from_be(address.sin_addr.s_addr));
    SocketAddrV4::new(ip, u16::from_be(address.sin_port))
}

fn in_c(address: SocketAddrV4) -> sockaddr_in {
    sockaddr_in {
        sin_family: libc::AF_INET as libc::sa_family_t,
        sin_port: address.port().to_be(),
        sin_addr: libc::in_addr {
            s_addr: u32::from(*address.ip()).to_be(),
        },
        sin_zero: [0; 8],
    }
}
