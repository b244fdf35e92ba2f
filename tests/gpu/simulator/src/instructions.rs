//! Turns each instruction into an action. Every modifier is matched, so an unknown one is an error too.

/// Evaluates `body` with `T` as the Rust type of a PTX type.
macro_rules! with_type {
    (integers, $kind:expr, $T:ident => $body:expr) => {
        with_type!($kind, $T => $body, ["u16" | "b16" => u16, "s16" => i16, "u32" | "b32" => u32, "s32" => i32,
            "u64" | "b64" => u64, "s64" => i64])
    };
    ($kind:expr, $T:ident => $body:expr, [$($name:pat => $type:ty),+]) => {
        match $kind {
            $($name => {
                type $T = $type;
                $body
            })+
            _ => $crate::instructions::unknown(),
        }
    };
}

mod access;
mod barriers;
mod convert;
mod floats;
mod integers;
mod lanes;
mod matrix;
mod tensor_maps;
mod warpgroup;

pub use self::barriers::MemoryBarrier;
pub use self::tensor_maps::TensorMap;
use crate::Result;
use crate::kernel::Names;
use crate::memory::Block;
use crate::ptx::{self, Instruction};
use crate::warp::{Register, Value, Warp};

type Run<T = ()> = Box<dyn Fn(&mut Warp, &mut Block<'_>) -> Result<T> + Send + Sync>;

pub enum Action {
    Compute(Run),
    /// Runs when all lanes that the register names have arrived.
    Together(Register, Run),
    /// Is tried until it returns true.
    Wait(Run<bool>),
    Barrier(Barrier),
    /// The register has its number, and so many threads meet there.
    NamedBarrier(Register, usize),
    Branch(usize),
    Exit,
}

/// Whom a warp waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Barrier {
    Block,
    Named { id: u32, threads: usize },
    Cluster,
}

/// The operands of one instruction.
struct Operands<'a, 'b> {
    texts: &'a [&'a str],
    names: &'a mut Names<'b>,
}

pub fn compile(instruction: &Instruction<'_>, names: &mut Names<'_>) -> Result<Action> {
    let words = &instruction.words[..];
    let operands = &mut Operands {
        texts: &instruction.operands,
        names,
    };
    match *words {
        ["bra"] | ["bra", "uni"] => Ok(Action::Branch(operands.names.label(operands.text(0)?)?)),
        ["ret" | "exit"] => Ok(Action::Exit),
        ["trap"] => compute(|_, _| Err("the kernel trapped".into())),
        ["bar" | "barrier", "sync"] if operands.texts == ["0"] => {
            Ok(Action::Barrier(Barrier::Block))
        }
        ["bar", "sync"] => Ok(Action::NamedBarrier(
            operands.one(0)?,
            operands.constant(1)?,
        )),
        // A warp counts as arrived only once it waits.
        ["barrier", "cluster", "arrive", ..] => compute(|_, _| Ok(())),
        ["barrier", "cluster", "wait", ..] => Ok(Action::Barrier(Barrier::Cluster)),
        ["mbarrier", ..] | ["cp", "async", "mbarrier", ..] => barriers::compile(words, operands),
        ["cp", "async", "bulk", ..] => tensor_maps::compile(words, operands),
        // Registers are not counted.
        ["setmaxnreg", "inc" | "dec", "sync", "aligned", "u32"] => compute(|_, _| Ok(())),
        // Every store is visible at once.
        ["membar" | "fence", ..] => compute(|_, _| Ok(())),
        // Kernels run one after the other, and there is no cache.
        ["griddepcontrol", "wait" | "launch_dependents"]
        | ["prefetch", "global", "L2"]
        | ["prefetch", "tensormap"]
        | ["createpolicy", "fractional", _, "b64"] => compute(|_, _| Ok(())),
        ["wgmma", ..] => warpgroup::compile(words, operands),
        ["bar" | "shfl" | "vote" | "activemask", ..] => lanes::compile(words, operands),
        ["ld" | "st" | "cvta" | "cp" | "atom" | "red" | "mapa", ..] => {
            access::compile(words, operands)
        }
        ["wmma" | "mma" | "ldmatrix", ..] => matrix::compile(words, operands),
        ["mov" | "selp" | "cvt" | "setp", ..] => convert::compile(words, operands),
        [ref name @ .., kind] if kind.contains('f') => floats::compile(name, kind, operands),
        [ref name @ .., kind] => integers::compile(name, kind, operands),
        [] => unknown(),
    }
}

impl<'a> Operands<'a, '_> {
    fn text(&self, index: usize) -> Result<&'a str> {
        self.texts
            .get(index)
            .copied()
            .ok_or_else(|| "an operand is missing".into())
    }

    fn one(&mut self, index: usize) -> Result<Register> {
        self.names.operand(self.text(index)?)
    }

    /// A vector in braces, a result with its predicate after `|`, or a single operand.
    fn list(&mut self, index: usize) -> Result<Vec<Register>> {
        let inside = self.text(index)?.trim_matches(['{', '}']);
        inside
            .split([',', '|'])
            .map(|name| self.names.operand(name.trim()))
            .collect()
    }

    fn constant(&self, index: usize) -> Result<usize> {
        Ok(ptx::constant(self.text(index)?).ok_or("an operand must be a constant")? as usize)
    }

    fn all<const N: usize>(&mut self) -> Result<[Register; N]> {
        let registers: Result<Vec<_>> =
            (0..self.texts.len()).map(|index| self.one(index)).collect();
        registers?
            .try_into()
            .map_err(|_| format!("{N} operands are expected"))
    }

    fn unary<A: Value, D: Value>(
        &mut self,
        f: impl Fn(A) -> D + Send + Sync + 'static,
    ) -> Result<Action> {
        let [d, a] = self.all()?;
        compute(move |warp, _| {
            let a = warp.get(a);
            warp.set(d, |lane| f(a[lane]));
            Ok(())
        })
    }

    fn binary<A: Value, B: Value, D: Value>(
        &mut self,
        f: impl Fn(A, B) -> D + Send + Sync + 'static,
    ) -> Result<Action> {
        let [d, a, b] = self.all()?;
        compute(move |warp, _| {
            let a = warp.get(a);
            let b = warp.get(b);
            warp.set(d, |lane| f(a[lane], b[lane]));
            Ok(())
        })
    }

    fn ternary<A: Value, B: Value, C: Value, D: Value>(
        &mut self,
        f: impl Fn(A, B, C) -> D + Send + Sync + 'static,
    ) -> Result<Action> {
        self.counted(0, f)
    }

    /// Like [`Operands::ternary`], with this many multiply-adds in each lane.
    fn counted<A: Value, B: Value, C: Value, D: Value>(
        &mut self,
        count: u32,
        f: impl Fn(A, B, C) -> D + Send + Sync + 'static,
    ) -> Result<Action> {
        let [d, a, b, c] = self.all()?;
        compute(move |warp, block| {
            let a = warp.get(a);
            let b = warp.get(b);
            let c = warp.get(c);
            warp.set(d, |lane| f(a[lane], b[lane], c[lane]));
            block.counters.scalar += u64::from(count * warp.active.count_ones());
            Ok(())
        })
    }
}

fn compute(
    run: impl Fn(&mut Warp, &mut Block<'_>) -> Result + Send + Sync + 'static,
) -> Result<Action> {
    Ok(Action::Compute(Box::new(run)))
}

fn together(
    members: Register,
    run: impl Fn(&mut Warp, &mut Block<'_>) -> Result + Send + Sync + 'static,
) -> Result<Action> {
    Ok(Action::Together(members, Box::new(run)))
}

fn unknown<T>() -> Result<T> {
    Err("unknown instruction".into())
}
