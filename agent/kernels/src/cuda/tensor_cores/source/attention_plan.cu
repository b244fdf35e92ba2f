// Divides a step's attention among thread blocks, once for all layers.

struct Arguments {
    u32 rows, tasks;
    // No task should have more than its share of all keys among `target_tasks`. A wave has a block for each SM.
    u32 target_tasks, wave_blocks;
    // The partial results that fit into the workspace.
    u32 partial_capacity;
};

// Waves count as balanced if this many percent of their places have a block.
constexpr u32 BALANCE = 85;

// The tile that begins at a row. It has no rows if that row belongs to an earlier one.
INLINE Task tile_at(const uint2* table, u32 row, const Arguments& args) {
    Task tile = {row};
    if (row % TILE_ROWS != 0 && table[row - 1].y == table[row].y) return tile;
    do {
        tile.keys = max(tile.keys, table[row].x);
        ++tile.rows, ++row;
    } while (row % TILE_ROWS != 0 && row < args.rows && table[row].y == table[tile.row].y);
    return tile;
}

// Visits this thread's tiles. The last come first, because those of a prompt have the most keys.
template <typename Visit> INLINE void each_tile(const uint2* table, const Arguments& args, Visit visit) {
#pragma unroll 1
    for (u32 back = threadIdx.x; back < args.rows; back += THREADS) {
        const Task tile = tile_at(table, args.rows - 1 - back, args);
        if (tile.rows) visit(tile, max(splits_of(tile.keys), 1u));
    }
    __syncthreads();
}

INLINE u32 waves_of(u32 tasks, const Arguments& args) { return (tasks * TASK_BLOCKS + args.wave_blocks - 1) / args.wave_blocks; }
INLINE u32 tasks_in(u32 waves, const Arguments& args) { return waves * args.wave_blocks / TASK_BLOCKS; }
INLINE bool is_balanced(u32 tasks, const Arguments& args) { return 100 * tasks * TASK_BLOCKS >= BALANCE * args.wave_blocks * waves_of(tasks, args); }

// The number of tasks from `least` to `most` that is balanced, and near to those `wanted`.
INLINE u32 balanced(u32 wanted, u32 least, u32 most, const Arguments& args) {
    if (is_balanced(wanted, args)) return wanted;
    const u32 waves = waves_of(wanted, args), more = min(tasks_in(waves, args), most), fewer = tasks_in(waves - 1, args);
    return is_balanced(more, args) || fewer < least ? more : fewer;
}

// One block lists the tasks, and the place of each row's partial results. None of its choices changes a result.
KERNEL(const uint2* table,   // [rows]: the start of a `BlockTable`
       Task* tasks,          // [args.tasks]
       u32* partial_slots,   // [rows]
       u32* counters,        // [rows, TASK_BLOCKS]
       const Arguments args) {
    __shared__ u32 tiles, chunks, splits_of_all, taken, wanted, dealt, early, late;
    if (threadIdx.x == 0) tiles = chunks = splits_of_all = taken = wanted = dealt = early = late = 0;
    for (u32 task = threadIdx.x; task < args.tasks; task += THREADS) tasks[task] = Task{};
    for (u32 counter = threadIdx.x; counter < args.rows * TASK_BLOCKS; counter += THREADS) counters[counter] = 0;
    __syncthreads();
    each_tile(table, args, [&](const Task& tile, u32 splits) {
        atomicAdd(&tiles, 1), atomicAdd(&chunks, chunks_of(tile.keys)), atomicAdd(&splits_of_all, splits);
    });

    // Long tiles are cut into pieces, as long as their partial results find room.
    const float pieces_of_chunk = BALANCE / 100.f * args.target_tasks / max(chunks, 1u);
    auto pieces_of = [&](const Task& tile, u32 splits) { return min((u32)(chunks_of(tile.keys) * pieces_of_chunk) + 1, splits); };
    auto find_room = [&](const Task& tile, u32 splits) {
        const u32 place = atomicAdd(&taken, tile.rows * splits);
        return place + tile.rows * splits <= args.partial_capacity ? place : NONE;
    };
    each_tile(table, args, [&](const Task& tile, u32 splits) {
        const u32 pieces = pieces_of(tile, splits), place = pieces > 1 ? find_room(tile, splits) : NONE;
        partial_slots[tile.row] = place;
        atomicAdd(&wanted, place == NONE ? 1 : pieces);
    });

    // The pieces of an unbalanced last wave are cut finer, until they fill it. If they cannot be, that wave goes.
    const u32 all = balanced(wanted, tiles, min(splits_of_all, args.tasks), args);
    const u32 last_wave = max(wanted - tasks_in(waves_of(wanted, args) - 1, args), 1u);
    const bool has_room = taken < args.partial_capacity;
    __syncthreads();
    each_tile(table, args, [&](Task tile, u32 splits) {
        u32 place = partial_slots[tile.row], pieces = place == NONE ? 1 : pieces_of(tile, splits), finer = 0;
        if (all < wanted) {
            const u32 before = atomicAdd(&dealt, pieces - 1), excess = wanted - all, cuts = wanted - tiles;
            pieces -= (before + pieces - 1) * excess / cuts - before * excess / cuts;
        } else if (all > wanted && (place != NONE || has_room)) {
            const u32 lacking = all - wanted, asked = min(pieces * ((lacking + last_wave - 1) / last_wave), splits - pieces);
            finer = min(asked, lacking - min(atomicAdd(&dealt, asked), lacking));
            if (finer && place == NONE) place = find_room(tile, splits);
            if (place != NONE) pieces += finer;
        }
        for (u32 r = 0; r < tile.rows; ++r) partial_slots[tile.row + r] = pieces > 1 ? place + r * splits : NONE;
        // Blocks start in order, so the finest pieces fill the gaps that the others leave.
        Task* own = tasks + (finer ? all - pieces - atomicAdd(&late, pieces) : atomicAdd(&early, pieces));
        const u32 end = splits_of(tile.keys);
#pragma unroll 1
        for (u32 piece = 0; piece < pieces; ++piece) {
            tile.first = piece * end / pieces, tile.end = (piece + 1) * end / pieces;
            own[piece] = tile;
        }
    });
}
