//! Graphs, and the events through which further streams join their recording.
//!
//! A graph is replayed on the streams that it was recorded on, so a missing wait shows as it would
//! without a graph.

use std::cell::Cell;
use std::collections::HashMap;

use super::launches::count_launch;
use super::{CAPTURING, CURRENT, INVALID, Out, Status, create, note, require, submit, take, wait};
use crate::accounts::NODE_BYTES;
use crate::server::{Event, Node, Part, Server, Work};
use crate::settings::SETTINGS;

const UNJOINED: i32 = 904;

/// The mode in which a thread must respect the recordings of all others.
const GLOBAL: u32 = 0;

thread_local!(static MODE: Cell<u32> = const { Cell::new(GLOBAL) });

export! {
    fn cuEventCreate(mut server, out: Out<usize>) { out.write(create(&mut server.events, Event::Unset)) }
    fn cuEventRecord(mut server, event: usize, stream: usize) {
        server.events[event] = match server.streams[stream].recording {
            Some(graph) => Event::Recorded { graph, node: create(&mut server.graphs[graph], (stream, Node::Mark)) },
            None => Event::At(server.end(stream)),
        }
    }
    fn cuEventSynchronize(server, event: usize) {
        // A thread without a context may wait for an event.
        let card = match server.events[event] {
            Event::At(position) => server.streams[position.stream].card,
            _ => CURRENT.get(),
        };
        if !SETTINGS.is_dry {
            SETTINGS.record("calls", format_args!("{card} wait"));
        }
        match server.events[event] {
            Event::Unset => {}
            Event::At(position) => drop(wait(server, position)?),
            Event::Recorded { .. } => return Err(CAPTURING),
        }
    }
    fn cuStreamWaitEvent(mut server, stream: usize, event: usize) {
        match server.events[event] {
            Event::Unset => {}
            Event::At(position) => submit(&mut server, stream, Work::Wait(position))?,
            Event::Recorded { graph, node } => {
                require(*server.streams[stream].recording.get_or_insert(graph) == graph, CAPTURING)?;
                server.graphs[graph].push((stream, Node::Wait(node)))
            }
        }
    }

    fn cuThreadExchangeStreamCaptureMode(_, mode: &mut u32) { *mode = MODE.replace(*mode) }
    fn cuStreamBeginCapture_v2(mut server, stream: usize) {
        server.streams[stream].recording = Some(create(&mut server.graphs, Vec::new()))
    }
    fn cuStreamEndCapture(mut server, stream: usize, out: Out<usize>) {
        let graph = server.streams[stream].recording.ok_or(INVALID)?;
        for other in &mut server.streams {
            other.recording.take_if(|own| *own == graph);
        }
        require(is_joined(&server.graphs[graph], stream), UNJOINED)?;
        if SETTINGS.corrupts("graphs") && let Some((_, first)) = server.graphs[graph].first_mut() {
            *first = Node::Mark;
        }
        out.write(graph)
    }
    // CubeCL looks for nodes that allocate, which cannot be recorded here.
    fn cuGraphGetNodes(_, _graph: usize, _nodes: usize, count: Out<usize>) { count.write(0) }
    fn cuGraphInstantiateWithFlags(mut server, out: Out<usize>, graph: usize) {
        let work = server.graphs[graph].iter().filter(|(_, node)| matches!(node, Node::Launch(_) | Node::Collective(_)));
        let bytes = work.count() * NODE_BYTES;
        take(&mut server, bytes)?;
        out.write(graph)
    }
    fn cuGraphUpload(_) {}
    fn cuGraphDestroy(_) {}
    fn cuGraphExecDestroy(_) {}
    fn cuGraphLaunch(mut server, graph: usize) {
        note(format_args!("graph"));
        count_launch(&mut server)?;
        let mut positions = Vec::new();
        for (stream, node) in server.graphs[graph].clone() {
            positions.push(server.end(stream));
            let work = match node {
                Node::Mark => continue,
                Node::Wait(mark) => Work::Wait(positions[mark]),
                Node::Launch(launch) => Work::Launch(launch),
                Node::Collective(part) => Work::Collective(Part { is_replayed: true, ..part }),
            };
            submit(&mut server, stream, work)?
        }
    }
}

export_plain! {
    fn cuEventDestroy_v2() {}
}

/// Nothing may allocate or wait while a graph is recorded: on any card, unless the thread is exempt.
pub fn require_no_recording(server: &Server) -> Status {
    let mut recording = server.streams.iter().filter(|own| own.recording.is_some());
    let is_allowed = recording.all(|own| MODE.get() != GLOBAL && own.card != CURRENT.get());
    require(is_allowed, CAPTURING)
}

/// Whether the stream that began a recording waits for the work of all others in it.
fn is_joined(graph: &[(usize, Node)], origin: usize) -> bool {
    let mut last_work = HashMap::new();
    for (index, (stream, node)) in graph.iter().enumerate() {
        match node {
            Node::Launch(_) | Node::Collective(_) if *stream != origin => {
                last_work.insert(*stream, index);
            }
            Node::Wait(mark) if *stream == origin => {
                last_work.retain(|other, work| *other != graph[*mark].0 || *work > *mark);
            }
            _ => {}
        }
    }
    last_work.is_empty()
}
