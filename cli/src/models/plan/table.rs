//! The table of the ways to run a model on one kind of server.

use izar_scheduler::sizing::report::{ReplicaLayout, ServerReplicaLayouts};

use crate::show;

/// The server's hardware, and a row for each layout.
pub fn format_layouts(server: &ServerReplicaLayouts) -> String {
    let hardware = &server.hardware;
    let row = |layout: &ReplicaLayout| {
        let if_fits = |text: String| show::or_dash(layout.fits.then_some(text));
        vec![
            layout.split.min(hardware.gpus).to_string(),
            layout.quant.to_string(),
            format_memory(layout.weight_bytes),
            if layout.fits { "yes" } else { "no" }.to_owned(),
            if_fits(format_memory(layout.cache_bytes)),
            if_fits(layout.context.to_string()),
            if_fits(layout.requests.to_string()),
        ]
    };
    let rows: Vec<_> = server.layouts.iter().map(row).collect();
    let table = show::table(
        &[
            "GPUS", "QUANT", "WEIGHTS", "FITS", "CACHE", "CONTEXT", "REQUESTS",
        ],
        &rows,
    );
    match hardware.gpus {
        0 => format!("CPU with {}\n{table}", format_memory(hardware.memory_bytes)),
        gpus => format!("{gpus} x {}\n{table}", hardware.name),
    }
}

pub fn format_memory(bytes: u64) -> String {
    match bytes >> 30 {
        0 => format!("{} MiB", bytes.div_ceil(1 << 20)),
        _ => format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30)),
    }
}
