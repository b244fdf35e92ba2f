//! Turns a module into a kernel: gives each name a register or an address, and each instruction an action.

use std::collections::HashMap;
use std::ops::Range;

use crate::Result;
use crate::instructions::{self, Action};
use crate::ptx::{self, Statement};
use crate::warp::Register;

/// The special registers, which take the first slots.
pub const SPECIAL: [&str; 13] = [
    "%tid.x",
    "%tid.y",
    "%tid.z",
    "%ntid.x",
    "%ntid.y",
    "%ntid.z",
    "%ctaid.x",
    "%ctaid.y",
    "%ctaid.z",
    "%nctaid.x",
    "%nctaid.y",
    "%nctaid.z",
    "%laneid",
];

/// A module has one kernel.
#[derive(Default)]
pub struct Kernel {
    pub name: String,
    pub steps: Vec<Step>,
    pub slots: usize,
    pub constants: HashMap<u64, Register>,
    /// Where each argument lies among the parameters.
    pub parameters: Vec<Range<usize>>,
    pub static_shared_bytes: usize,
    pub local_bytes: usize,
    /// Their results may rightly depend on the order of the warps.
    pub has_atomics: bool,
    /// Whether it may start before earlier kernels have ended.
    pub waits_for_grid: bool,
}

pub struct Step {
    /// A predicate, and whether it is negated.
    pub guard: Option<(Register, bool)>,
    pub action: Action,
    pub text: Box<str>,
}

/// The names that an instruction can use.
#[derive(Default)]
pub struct Names<'a> {
    kernel: Kernel,
    /// The innermost is last.
    scopes: Vec<Scope<'a>>,
    addresses: HashMap<&'a str, usize>,
    labels: HashMap<&'a str, usize>,
}

#[derive(Default)]
struct Scope<'a> {
    /// Whether each register, or each numbered family of them, has 64 bits.
    declared: HashMap<&'a str, bool>,
    used: HashMap<String, Register>,
}

impl Kernel {
    pub fn compile(module: &str) -> Result<Self> {
        let text = ptx::clean(module);
        let statements = ptx::parse(&text)?;
        let mut names = Names::default();
        names.kernel.slots = SPECIAL.len();
        names.lay_out(&statements)?;
        for statement in &statements {
            match statement {
                Statement::Open => names.scopes.push(Scope::default()),
                Statement::Close => drop(names.scopes.pop()),
                Statement::Declaration(words) => names.declare_registers(words)?,
                Statement::Instruction(instruction) => {
                    let text = instruction
                        .text
                        .split_whitespace()
                        .collect::<Vec<_>>()
                        .join(" ");
                    let name = names.kernel.name.clone();
                    let at = |error| format!("{name}: {error}, in `{text}`");
                    let action = instructions::compile(instruction, &mut names).map_err(at)?;
                    let guard = instruction
                        .guard
                        .map(|guard| names.predicate(guard))
                        .transpose()
                        .map_err(at)?;
                    names.kernel.has_atomics |= matches!(instruction.words[0], "atom" | "red");
                    names.kernel.waits_for_grid |= instruction.words == ["griddepcontrol", "wait"];
                    names.kernel.steps.push(Step {
                        guard,
                        action,
                        text: text.into(),
                    });
                }
                Statement::Entry(_) | Statement::Label(_) => {}
            }
        }
        Ok(names.kernel)
    }
}

impl<'a> Names<'a> {
    /// Resolves a register, a constant, or the address of a variable.
    pub fn operand(&mut self, name: &str) -> Result<Register> {
        let slots = &mut self.kernel.slots;
        let mut allocate = |is_wide| {
            let slot = *slots;
            *slots += 1 + usize::from(is_wide);
            Register { slot, is_wide }
        };
        if name == "_" {
            return Ok(allocate(false));
        }
        if let Some(slot) = SPECIAL.iter().position(|special| *special == name) {
            return Ok(Register {
                slot,
                is_wide: false,
            });
        }
        let family = name.trim_end_matches(|character: char| character.is_ascii_digit());
        for scope in self.scopes.iter_mut().rev() {
            if let Some(is_wide) = scope.declared.get(name).or(scope.declared.get(family)) {
                return Ok(*scope
                    .used
                    .entry(name.to_owned())
                    .or_insert_with(|| allocate(*is_wide)));
            }
        }
        let bits = match name {
            "WARP_SZ" => Some(32),
            _ => self
                .addresses
                .get(name)
                .map(|address| *address as u64)
                .or(ptx::constant(name)),
        };
        let bits = bits.ok_or_else(|| format!("unknown operand `{name}`"))?;
        Ok(*self
            .kernel
            .constants
            .entry(bits)
            .or_insert_with(|| allocate(true)))
    }

    pub fn label(&self, name: &str) -> Result<usize> {
        self.labels
            .get(name)
            .copied()
            .ok_or_else(|| format!("unknown label `{name}`"))
    }

    fn predicate(&mut self, text: &str) -> Result<(Register, bool)> {
        Ok((
            self.operand(text.trim_start_matches('!'))?,
            text.starts_with('!'),
        ))
    }

    /// Finds the labels, and places the variables.
    fn lay_out(&mut self, statements: &[Statement<'a>]) -> Result {
        let mut steps = 0;
        let mut parameter_bytes = 0;
        let mut dynamic = Vec::new();
        for statement in statements {
            let kernel = &mut self.kernel;
            match statement {
                Statement::Entry(name) if kernel.name.is_empty() => kernel.name = name.to_string(),
                Statement::Entry(_) => return Err("a module has several kernels".into()),
                Statement::Instruction(_) => steps += 1,
                Statement::Label(label) if self.labels.contains_key(label) => {
                    return Err(format!("the label `{label}` stands twice"));
                }
                Statement::Label(label) => drop(self.labels.insert(label, steps)),
                Statement::Declaration(words) => {
                    let used = match words[..] {
                        ["param", ..] => &mut parameter_bytes,
                        ["shared", ..] => &mut kernel.static_shared_bytes,
                        ["local", ..] => &mut kernel.local_bytes,
                        ["extern", "shared", ..] => {
                            dynamic.push(words);
                            continue;
                        }
                        // Headers declare globals that no kernel uses. One that does gets an error.
                        ["reg" | "pragma" | "global", ..] => continue,
                        _ => return Err(format!("unknown directive `{}`", words.join(" "))),
                    };
                    let (name, place) = place(words, used)?;
                    self.addresses.insert(name, place.start);
                    if words[0] == "param" {
                        kernel.parameters.push(place);
                    }
                }
                Statement::Open | Statement::Close => {}
            }
        }
        for words in dynamic {
            let (name, place) = place(words, &mut self.kernel.static_shared_bytes)?;
            self.addresses.insert(name, place.start);
        }
        self.kernel.local_bytes = self.kernel.local_bytes.next_multiple_of(16);
        Ok(())
    }

    fn declare_registers(&mut self, words: &[&'a str]) -> Result {
        if let ["reg", kind, names @ ..] = words {
            let scope = self
                .scopes
                .last_mut()
                .ok_or("a register stands outside of the kernel")?;
            for name in names {
                let family = name.split_once('<').map_or(*name, |(family, _)| family);
                scope.declared.insert(family, ptx::size_of(kind)? == 8);
            }
        }
        Ok(())
    }
}

/// Places a variable after the `used` bytes of its space. Returns its name and its bytes.
fn place<'a>(words: &[&'a str], used: &mut usize) -> Result<(&'a str, Range<usize>)> {
    let number = |text: &str| {
        text.parse::<usize>()
            .map_err(|_| format!("`{text}` is not a size"))
    };
    let (alignment, kind, name) = match *words {
        [.., "align", alignment, kind, name] => (number(alignment)?, kind, name),
        [_, kind, .., name] => (ptx::size_of(kind)?, kind, name),
        _ => return Err(format!("unknown directive `{}`", words.join(" "))),
    };
    let (name, count) = match name.trim_end_matches(']').split_once('[') {
        Some((name, "")) => (name, 0),
        Some((name, count)) => (name, number(count)?),
        None => (name, 1),
    };
    let start = used.next_multiple_of(alignment);
    *used = start + count * ptx::size_of(kind)?;
    Ok((name, start..*used))
}
