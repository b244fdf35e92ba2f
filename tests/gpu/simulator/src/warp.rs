//! The state of a warp: its registers, each with a value for every lane.

use half::{bf16, f16};

pub const LANES: usize = 32;

pub type Lanes<T> = [T; LANES];

/// A bit for each lane.
pub type Mask = u32;

/// A register or a constant. One of 64 bits has its high half in the next slot.
#[derive(Debug, Clone, Copy)]
pub struct Register {
    pub slot: usize,
    pub is_wide: bool,
}

#[derive(Default)]
pub struct Warp {
    /// Its place in the block.
    pub index: usize,
    /// The lanes that execute the current instruction.
    pub active: Mask,
    pub slots: Vec<Slot>,
    /// Asynchronous copies that have not arrived, and the groups that each lane has committed.
    pub copies: Vec<Copying>,
    pub groups: Lanes<usize>,
}

#[derive(Clone, Copy)]
#[repr(align(64))]
pub struct Slot(pub Lanes<u32>);

/// One lane's bytes on their way to shared memory, inverted as they are stored.
#[derive(Clone)]
pub struct Copying {
    pub lane: usize,
    pub group: usize,
    pub offset: usize,
    pub bytes: [u8; 16],
    pub size: usize,
}

impl Copying {
    pub fn finish(self, shared: &mut [u8]) {
        shared[self.offset..][..self.size].copy_from_slice(&self.bytes[..self.size]);
    }
}

/// A type that registers can hold. Signed integers extend their sign.
pub trait Value: Copy + 'static {
    fn decode(bits: u64) -> Self;
    fn encode(self) -> u64;
}

macro_rules! values {
    ($($type:ty),+ => |$bits:ident| $decode:expr, |$value:ident| $encode:expr) => {$(
        impl Value for $type {
            #[inline(always)]
            fn decode($bits: u64) -> Self {
                $decode
            }
            #[inline(always)]
            fn encode(self) -> u64 {
                let $value = self;
                $encode
            }
        }
    )+};
}
values!(u8, i8, u16, i16, u32, i32, u64, i64 => |bits| bits as _, |value| value as _);
values!(f16, bf16, f32, f64 => |bits| Self::from_bits(bits as _), |value| value.to_bits() as _);
values!(bool => |bits| bits & 1 == 1, |value| value.into());

impl Warp {
    #[inline(always)]
    pub fn get<T: Value>(&self, register: Register) -> Lanes<T> {
        let low = &self.slots[register.slot].0;
        if size_of::<T>() < 8 || !register.is_wide {
            return each(|lane| T::decode(low[lane].into()));
        }
        let high = &self.slots[register.slot + 1].0;
        each(|lane| T::decode(u64::from(low[lane]) | u64::from(high[lane]) << 32))
    }

    /// Writes the active lanes.
    #[inline(always)]
    pub fn set<T: Value>(&mut self, register: Register, value: impl FnMut(usize) -> T) {
        let values = each(value);
        self.write(register.slot, each(|lane| values[lane].encode() as u32));
        if register.is_wide {
            self.write(
                register.slot + 1,
                each(|lane| (values[lane].encode() >> 32) as u32),
            );
        }
    }

    /// The lanes in which a predicate is true.
    pub fn mask(&self, predicate: Register) -> Mask {
        let bits = &self.slots[predicate.slot].0;
        (0..LANES).fold(0, |mask, lane| mask | (bits[lane] & 1) << lane)
    }

    #[inline(always)]
    fn write(&mut self, slot: usize, new: Lanes<u32>) {
        let old = &mut self.slots[slot].0;
        let active = self.active;
        match active {
            Mask::MAX => *old = new,
            _ => {
                *old = each(|lane| {
                    if has(active, lane) {
                        new[lane]
                    } else {
                        old[lane]
                    }
                })
            }
        }
    }
}

/// Like `array::from_fn`, but always inlined, so that the compiler uses vector instructions.
#[inline(always)]
pub fn each<T: Value>(mut value: impl FnMut(usize) -> T) -> Lanes<T> {
    let mut values = [T::decode(0); LANES];
    for (lane, place) in values.iter_mut().enumerate() {
        *place = value(lane);
    }
    values
}

#[inline(always)]
pub fn has(mask: Mask, lane: usize) -> bool {
    mask >> lane & 1 == 1
}

pub fn lanes(mask: Mask) -> impl Iterator<Item = usize> {
    (0..LANES).filter(move |lane| has(mask, *lane))
}
