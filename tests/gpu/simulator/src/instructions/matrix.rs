//! Tensor cores: `mma.sync`, `ldmatrix` and `wmma`, with sums in f32.
//!
//! A register of a factor holds a tile of 8 rows by 16 bytes along K: lane `l` has word `l % 4` of row
//! `l / 4`. The rows of B are its N. A pair of registers holds 8 by 8 sums in the same way. Tiles go
//! down first. That is the layout of `mma.sync`. The one of `wmma` is unspecified, so here its lanes
//! are permuted, in a way that depends on the order of the warps.

use std::array::from_fn;

use half::f16;
use half::slice::{HalfBitsSliceExt, HalfFloatSliceExt};

use super::access::Address;
use super::{Action, Operands, together, unknown};
use crate::Result;
use crate::memory::Block;
use crate::warp::{LANES, Lanes, Mask, Register, Warp, each};

#[derive(Clone, Copy, PartialEq)]
pub enum Factor {
    F16,
    Bf16,
    Tf32,
}

/// A factor by K, then by its rows.
type Columns = [[f32; 32]; 16];

/// The registers that hold a matrix.
struct Fragment {
    registers: Vec<Register>,
    rows: usize,
    is_opaque: bool,
    /// Whether memory holds it with its rows side by side.
    is_transposed: bool,
}

/// Where a `wmma` fragment lies in memory.
struct Place {
    address: Address,
    stride: Register,
    element_bytes: usize,
    is_transposed: bool,
}

pub fn compile(words: &[&str], operands: &mut Operands<'_, '_>) -> Result<Action> {
    match *words {
        [
            "ldmatrix",
            "sync",
            "aligned",
            "m8n8",
            "x1" | "x2" | "x4",
            ref rest @ ..,
            "b16",
        ] => {
            let space = rest.strip_prefix(&["trans"]);
            load_tiles(operands, space.unwrap_or(rest), space.is_some())
        }
        [
            "mma",
            "sync",
            "aligned",
            shape @ ("m16n8k8" | "m16n8k16"),
            "row",
            "col",
            "f32",
            a,
            b,
            "f32",
        ] if a == b => multiply(operands, sizes(shape)?, Factor::of(a)?, None),
        [
            "wmma",
            "mma",
            "sync",
            "aligned",
            a,
            b,
            shape,
            "f32",
            ref factors @ ..,
            "f32",
        ] => {
            let factor = Factor::of(factors.first().unwrap_or(&"f16"))?;
            multiply(
                operands,
                sizes(shape)?,
                factor,
                Some([a == "col", b == "row"]),
            )
        }
        [
            "wmma",
            "load",
            which @ ("a" | "b"),
            "sync",
            "aligned",
            layout,
            shape,
            ref space @ ..,
            kind,
        ] => {
            let [m, n, _] = sizes(shape)?;
            let factor = Factor::of(kind)?;
            let (rows, is_transposed) = if which == "a" {
                (m, layout == "col")
            } else {
                (n, layout == "row")
            };
            let fragment = Fragment {
                registers: operands.list(0)?,
                rows,
                is_opaque: true,
                is_transposed,
            };
            let place = Place {
                address: Address::of(operands, 1, space)?,
                stride: operands.one(2)?,
                element_bytes: 4 / factor.per_word(),
                is_transposed,
            };
            whole_warp(operands, move |warp, block| {
                fragment.load_factor(&place, warp, block)
            })
        }
        [
            "wmma",
            name @ ("load" | "store"),
            "c" | "d",
            "sync",
            "aligned",
            layout,
            shape,
            ref space @ ..,
            "f32",
        ] => {
            let is_load = name == "load";
            let fragment = Fragment {
                registers: operands.list((!is_load).into())?,
                rows: sizes(shape)?[0],
                is_opaque: true,
                is_transposed: false,
            };
            let place = Place {
                address: Address::of(operands, is_load.into(), space)?,
                stride: operands.one(2)?,
                element_bytes: 4,
                is_transposed: layout == "col",
            };
            whole_warp(operands, move |warp, block| {
                fragment.transfer_sums(is_load, &place, warp, block)
            })
        }
        _ => unknown(),
    }
}

/// Only `wmma` has `transposed`, for both factors.
fn multiply(
    operands: &mut Operands<'_, '_>,
    [m, n, k]: [usize; 3],
    factor: Factor,
    transposed: Option<[bool; 2]>,
) -> Result<Action> {
    let mut fragment = |index, rows, is_transposed| -> Result<_> {
        Ok(Fragment {
            registers: operands.list(index)?,
            rows,
            is_opaque: transposed.is_some(),
            is_transposed,
        })
    };
    let [a, b] = transposed.unwrap_or_default();
    let d = fragment(0, m, false)?;
    let a = fragment(1, m, a)?;
    let b = fragment(2, n, b)?;
    let c = fragment(3, m, false)?;
    if transposed.is_none() && k == 16 {
        return whole_warp(operands, move |warp, block| {
            multiply_16_8_16(
                warp,
                factor,
                [&d, &a, &b, &c].map(|fragment| &fragment.registers[..]),
            );
            block.counters.tensor += (m * n * k) as u64;
            Ok(())
        });
    }
    whole_warp(operands, move |warp, block| {
        let a = a.factor(factor, k, warp, block);
        let b = b.factor(factor, k, warp, block);
        let mut products = [[0.0; 32]; 32];
        for (row, products) in products[..m].iter_mut().enumerate() {
            *products = (0..k).fold([0.0; 32], |sums, at| {
                each(|column| a[at][row].mul_add(b[at][column], sums[column]))
            });
        }
        // The result may overwrite the old sums in any order.
        let old: Vec<Lanes<f32>> = c
            .registers
            .iter()
            .map(|register| warp.get(*register))
            .collect();
        for (index, register) in d.registers.iter().enumerate() {
            let place = d.sum_at(index, block);
            warp.set(*register, |lane| {
                let (row, column) = place(lane);
                old[index][lane] + products[row % 32][column % 32]
            });
        }
        block.counters.tensor += (m * n * k) as u64;
        Ok(())
    })
}

/// A quicker form for the instruction that takes most of the time.
fn multiply_16_8_16(warp: &mut Warp, factor: Factor, [d, a, b, c]: [&[Register]; 4]) {
    let words = |register: Register| warp.slots[register.slot].0;
    let (a, b) = (
        from_fn(|index| words(a[index])),
        from_fn(|index| words(b[index])),
    );
    let old = from_fn(|index| warp.get(c[index]));
    for (register, sums) in d.iter().zip(multiply_fragments(factor, &a, &b, old)) {
        warp.set(*register, |lane| sums[lane]);
    }
}

/// Adds the product of the fragments of 16 by 16 and of 8 by 16 numbers to `old`.
pub fn multiply_fragments(
    factor: Factor,
    a: &[Lanes<u32>; 4],
    b: &[Lanes<u32>; 2],
    old: [Lanes<f32>; 4],
) -> [Lanes<f32>; 4] {
    let tile = |words: &Lanes<u32>| {
        let mut tile = [[0.0_f32; 8]; 8];
        let halves = words.map(|word| [word as u16, (word >> 16) as u16]);
        let halves = halves.as_flattened();
        let numbers = tile.as_flattened_mut();
        match factor {
            Factor::F16 => halves
                .reinterpret_cast::<f16>()
                .convert_to_f32_slice(numbers),
            _ => numbers
                .iter_mut()
                .zip(halves)
                .for_each(|(to, bits)| *to = f32::from_bits(u32::from(*bits) << 16)),
        }
        tile
    };
    let mut products = [[[0.0_f32; 8]; 8]; 2];
    for (a, b) in a.chunks(2).zip(b) {
        let b = tile(b);
        // Hiding the columns from the optimizer makes it treat each as one vector.
        let columns: [[f32; 8]; 8] = std::hint::black_box(from_fn(|k| from_fn(|n| b[n][k])));
        for (products, a) in products.iter_mut().zip(a) {
            for (sums, row) in products.iter_mut().zip(&tile(a)) {
                *sums = std::hint::black_box((0..8).fold(*sums, |sums, k| {
                    from_fn(|n| row[k].mul_add(columns[k][n], sums[n]))
                }));
            }
        }
    }
    from_fn(|index| {
        let products = products[index / 2].as_flattened();
        each(|lane| old[index][lane] + products[2 * lane + index % 2])
    })
}

/// `ldmatrix`: eight lanes name the rows of each tile.
fn load_tiles(
    operands: &mut Operands<'_, '_>,
    space: &[&str],
    is_transposed: bool,
) -> Result<Action> {
    let registers = operands.list(0)?;
    let address = Address::of(operands, 1, space)?;
    whole_warp(operands, move |warp, block| {
        warp.active = Mask::MAX >> (LANES - 8 * registers.len());
        let rows = block.load::<16>(warp, &address.get(warp))?;
        warp.active = Mask::MAX;
        for (register, tile) in registers.iter().zip(rows.chunks(8)) {
            let words = &tile.as_flattened().as_chunks().0[..LANES];
            let element = |row: usize, column: usize| {
                u32::from(u16::from_le_bytes(tile[row].as_chunks().0[column]))
            };
            if is_transposed {
                warp.set(*register, |lane| {
                    element(lane % 4 * 2, lane / 4) | element(lane % 4 * 2 + 1, lane / 4) << 16
                })
            } else {
                warp.set(*register, |lane| u32::from_le_bytes(words[lane]))
            }
        }
        Ok(())
    })
}

impl Fragment {
    /// The row and the word of a tile that each lane holds.
    fn word_at(&self, tile: usize, block: &Block<'_>) -> impl Fn(usize) -> (usize, usize) + use<> {
        let permutation = 5 * usize::from(self.is_transposed)
            + 10 * usize::from(self.is_opaque && block.is_reversed);
        let top = tile % (self.rows / 8) * 8;
        let left = tile / (self.rows / 8) * 4;
        move |lane| {
            (
                top + (lane ^ permutation) / 4,
                left + (lane ^ permutation) % 4,
            )
        }
    }

    /// The row and the column of the sum that each lane holds in a register.
    fn sum_at(&self, index: usize, block: &Block<'_>) -> impl Fn(usize) -> (usize, usize) + use<> {
        let place = self.word_at(index / 2, block);
        move |lane| (place(lane).0, 2 * place(lane).1 + index % 2)
    }

    fn factor(&self, factor: Factor, k: usize, warp: &Warp, block: &Block<'_>) -> Columns {
        let mut columns = [[0.0; 32]; 16];
        let per_word = factor.per_word();
        for (tile, register) in self.registers[..self.rows * k / per_word / LANES]
            .iter()
            .enumerate()
        {
            let place = self.word_at(tile, block);
            let words = warp.get::<u32>(*register);
            for half in 0..per_word {
                let numbers = match factor {
                    Factor::F16 => {
                        each(|lane| f16::from_bits((words[lane] >> (16 * half)) as u16).to_f32())
                    }
                    Factor::Bf16 => each(|lane| f32::from_bits(words[lane] >> (16 * half) << 16)),
                    Factor::Tf32 => each(|lane| f32::from_bits(words[lane] & !0x1fff)),
                };
                for (lane, number) in numbers.into_iter().enumerate() {
                    let (row, word) = place(lane);
                    columns[(word * per_word + half) % 16][row % 32] = number;
                }
            }
        }
        columns
    }

    /// A factor has 32 bytes along K. In f16, it has more registers than tiles; they stay unused.
    fn load_factor(&self, place: &Place, warp: &mut Warp, block: &mut Block<'_>) -> Result {
        let address = place.locate(warp)?;
        let per_word = 4 / place.element_bytes;
        for (tile, register) in self.registers[..self.rows / 4].iter().enumerate() {
            let at = self.word_at(tile, block);
            let addresses = |half| each(|lane| address((at(lane).0, at(lane).1 * per_word + half)));
            if self.is_transposed && per_word == 2 {
                let low = block.load::<2>(warp, &addresses(0))?;
                let high = block.load::<2>(warp, &addresses(1))?;
                warp.set(*register, |lane| {
                    u32::from_le_bytes([low[lane][0], low[lane][1], high[lane][0], high[lane][1]])
                });
            } else {
                let words = block.load(warp, &addresses(0))?;
                warp.set(*register, |lane| u32::from_le_bytes(words[lane]));
            }
        }
        Ok(())
    }

    fn transfer_sums(
        &self,
        is_load: bool,
        place: &Place,
        warp: &mut Warp,
        block: &mut Block<'_>,
    ) -> Result {
        let address = place.locate(warp)?;
        for (index, register) in self.registers.iter().enumerate() {
            let at = self.sum_at(index, block);
            let addresses = each(|lane| address(at(lane)));
            if is_load {
                let sums = block.load(warp, &addresses)?;
                warp.set(*register, |lane| u32::from_le_bytes(sums[lane]));
            } else {
                block.store(warp, &addresses, warp.get(*register).map(u32::to_le_bytes))?;
            }
        }
        Ok(())
    }
}

impl Place {
    /// Returns the address of each row and column.
    fn locate(&self, warp: &Warp) -> Result<impl Fn((usize, usize)) -> u64 + use<>> {
        let starts = self.address.get(warp);
        let strides = warp.get::<u32>(self.stride);
        let start = starts[0];
        let stride = strides[0] as usize * self.element_bytes;
        if starts != [start; LANES] || strides != [strides[0]; LANES] {
            return Err("the lanes name different matrices".into());
        }
        if !start.is_multiple_of(32) || !stride.is_multiple_of(16) {
            return Err("a matrix is misaligned: it needs 32 bytes, and its stride 16".into());
        }
        let (down, across) = if self.is_transposed {
            (self.element_bytes, stride)
        } else {
            (stride, self.element_bytes)
        };
        Ok(move |(row, column): (usize, usize)| start + (row * down + column * across) as u64)
    }
}

impl Factor {
    pub fn of(kind: &str) -> Result<Self> {
        match kind {
            "f16" => Ok(Self::F16),
            "bf16" => Ok(Self::Bf16),
            "tf32" => Ok(Self::Tf32),
            _ => unknown(),
        }
    }

    fn per_word(self) -> usize {
        if self == Self::Tf32 { 1 } else { 2 }
    }
}

fn sizes(shape: &str) -> Result<[usize; 3]> {
    match shape {
        "m16n8k8" => Ok([16, 8, 8]),
        "m16n8k16" => Ok([16, 8, 16]),
        "m16n16k8" => Ok([16, 16, 8]),
        "m16n16k16" => Ok([16, 16, 16]),
        "m8n32k16" => Ok([8, 32, 16]),
        "m32n8k16" => Ok([32, 8, 16]),
        _ => unknown(),
    }
}

pub fn whole_warp(
    operands: &mut Operands<'_, '_>,
    run: impl Fn(&mut Warp, &mut Block<'_>) -> Result + Send + Sync + 'static,
) -> Result<Action> {
    together(
        operands.names.operand("-1")?,
        move |warp, block| match warp.active {
            Mask::MAX => run(warp, block),
            lanes => Err(format!("only the lanes {lanes:#010x} take part")),
        },
    )
}
