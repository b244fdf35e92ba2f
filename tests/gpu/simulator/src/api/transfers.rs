//! Allocations and copies. Pinned memory is read and written when a copy runs, not when it is queued.

use super::{
    CURRENT, INVALID, Locked, NO_MEMORY, Out, Status, note, require, require_no_recording, submit,
    take, wait,
};
use crate::accounts;
use crate::server::{Card, Server, Transfer, Work};
use crate::settings::SETTINGS;

/// `CUDA_MEMCPY2D`.
#[repr(C)]
struct Rectangle {
    from: Side,
    to: Side,
    width_bytes: usize,
    height: usize,
}

#[repr(C)]
struct Side {
    corner: [usize; 2],
    kind: u32,
    host: usize,
    device: u64,
    _array: usize,
    pitch: usize,
}

const HOST: u32 = 1;

export! {
    fn cuMemGetInfo_v2(server, free: Out<usize>, total: Out<usize>) {
        if SETTINGS.is_dry {
            accounts::record_totals(&server);
        }
        let card = CURRENT.get();
        total.write(SETTINGS.cards[card].bytes);
        free.write(server.cards[card].account.free_bytes(card))
    }
    fn cuMemAlloc_v2(mut server, out: Out<u64>, bytes: usize) {
        server.block("cuMemAlloc");
        out.write(allocate(&mut server, bytes)?)
    }
    fn cuMemAllocAsync(mut server, out: Out<u64>, bytes: usize) { out.write(allocate(&mut server, bytes)?) }
    fn cuMemFree_v2(server, address: u64) {
        let card = &mut wait_for_card(server, "cuMemFree")?.cards[CURRENT.get()];
        release(card, address)?;
        card.memory.free(address)
    }
    fn cuMemFreeAsync(mut server, address: u64, stream: usize) {
        let card = server.streams[stream].card;
        release(&mut server.cards[card], address)?;
        let free: Transfer = Box::new(move |memory| {
            memory.free(address);
            Ok(())
        });
        submit(&mut server, stream, Work::Memory(free))?
    }
    fn cuMemAllocHost_v2(mut server, out: Out<usize>, bytes: usize) {
        server.block("cuMemAllocHost");
        require_no_recording(&server)?;
        let mut pages = memmap2::MmapMut::map_anon(bytes).map_err(|_| NO_MEMORY)?;
        server.pinned.insert(*out.write(pages.as_mut_ptr() as usize), pages)
    }
    fn cuMemFreeHost(server, address: usize) { wait_for_card(server, "cuMemFreeHost")?.pinned.remove(&address) }

    fn cuMemcpyHtoDAsync_v2(mut server, to: u64, from: usize, bytes: usize, stream: usize) {
        upload(&mut server, to, from, bytes, stream)?
    }
    fn cuMemcpyDtoHAsync_v2(server, to: usize, from: u64, bytes: usize, stream: usize) {
        note(format_args!("read {bytes}"));
        drop(download(server, to, from, bytes, stream)?)
    }
    fn cuMemcpyDtoDAsync_v2(mut server, to: u64, from: u64, bytes: usize, stream: usize) {
        let copy: Transfer = Box::new(move |memory| memory.read(from, bytes).and_then(|read| memory.write(to, &read)));
        submit(&mut server, stream, Work::Memory(copy))?
    }
    fn cuMemcpy2DAsync_v2(mut server, rectangle: &Rectangle, stream: usize) {
        let Rectangle { from, to, width_bytes, height } = rectangle;
        require(from.corner == [0, 0] && to.corner == [0, 0] && from.kind != to.kind, INVALID)?;
        for row in 0..*height {
            let (source, target) = (row * from.pitch, row * to.pitch);
            match from.kind {
                HOST => upload(&mut server, to.device + target as u64, from.host + source, *width_bytes, stream)?,
                _ => server = download(server, to.host + target, from.device + source as u64, *width_bytes, stream)?,
            }
        }
    }
}

fn allocate(server: &mut Server, bytes: usize) -> Result<u64, i32> {
    require_no_recording(server)?;
    take(server, accounts::mapped(bytes))?;
    let card = &mut server.cards[CURRENT.get()];
    server.allocations += 1;
    let address = card
        .memory
        .allocate(server.allocations, bytes)
        .ok_or(NO_MEMORY)?;
    card.account.allocated_bytes += bytes;
    note(format_args!("used {}", card.account.allocated_bytes));
    Ok(address)
}

fn release(card: &mut Card, address: u64) -> Status {
    let bytes = card.memory.size(address).ok_or(INVALID)?;
    card.account.allocated_bytes -= bytes;
    card.account.give_back(accounts::mapped(bytes));
    Ok(())
}

/// Freeing waits for all streams of the card.
fn wait_for_card(mut server: Locked, call: &str) -> Result<Locked, i32> {
    server.block(call);
    for stream in 0..server.streams.len() {
        if server.streams[stream].card == CURRENT.get() {
            let end = server.end(stream);
            server = wait(server, end)?;
        }
    }
    Ok(server)
}

fn upload(server: &mut Server, to: u64, from: usize, bytes: usize, stream: usize) -> Status {
    // SAFETY: the caller has these bytes, and pinned memory is freed only after the copy has run.
    let source = move || unsafe { std::slice::from_raw_parts(from as *const u8, bytes) };
    let staged = (!is_pinned(server, from)).then(|| source().to_vec());
    let copy: Transfer = Box::new(move |memory| match staged {
        Some(staged) => memory.write(to, &staged),
        None => memory.write(to, source()),
    });
    submit(server, stream, Work::Memory(copy))
}

fn download(
    mut server: Locked,
    to: usize,
    from: u64,
    bytes: usize,
    stream: usize,
) -> Result<Locked, i32> {
    let copy: Transfer = Box::new(move |memory| {
        let read = memory.read(from, bytes)?;
        // SAFETY: the caller has room for these bytes, and waits below unless they are pinned.
        unsafe { (to as *mut u8).copy_from(read.as_ptr(), bytes) };
        Ok(())
    });
    submit(&mut server, stream, Work::Memory(copy))?;
    let end = server.end(stream);
    if is_pinned(&server, to) {
        Ok(server)
    } else {
        wait(server, end)
    }
}

fn is_pinned(server: &Server, address: usize) -> bool {
    let before = server.pinned.range(..=address).next_back();
    before.is_some_and(|(start, pages)| address < start + pages.len())
}
