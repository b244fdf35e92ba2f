//! Reduces a kernel to its accesses of global memory, and whatever their addresses and its branches
//! depend on. Such a *trace* is quick enough for layers of real models. It stores arbitrary numbers.

use std::collections::HashSet;

use crate::ptx::{Instruction, Statement};

/// Returns `None` for a kernel that leaves the tensor cores alone, or takes addresses from shared memory.
pub fn of(mut statements: Vec<Statement<'_>>) -> Option<Vec<Statement<'_>>> {
    let all = statements.iter().filter_map(|statement| match statement {
        Statement::Instruction(instruction) => Some(instruction),
        _ => None,
    });
    all.clone()
        .find(|instruction| instruction.words.contains(&"mma"))?;
    let mut needed = HashSet::new();
    let mut known = usize::MAX;
    while std::mem::replace(&mut known, needed.len()) != needed.len() {
        for instruction in all.clone().rev() {
            let sources = match (is_needed(instruction, &needed), global_address(instruction)) {
                (true, _) if matches!(instruction.words[..], ["ld" | "atom", "shared", ..]) => {
                    return None;
                }
                // Votes only skip arithmetic, so a trace may take either branch.
                (true, _) if instruction.words[0] == "vote" => &instruction.operands[2..],
                (true, _) => &instruction.operands[..],
                (false, Some(address)) => address,
                (false, None) => continue,
            };
            needed.extend(
                sources
                    .iter()
                    .chain(&instruction.guard)
                    .flat_map(|text| names(text)),
            );
        }
    }
    statements.retain_mut(|statement| {
        let Statement::Instruction(instruction) = statement else {
            return true;
        };
        let is_kept = is_needed(instruction, &needed) || global_address(instruction).is_some();
        if instruction.words[0] == "cp" {
            instruction.words = vec!["cp", "traced"];
        }
        is_kept
    });
    Some(statements)
}

fn is_needed(instruction: &Instruction<'_>, needed: &HashSet<&str>) -> bool {
    match instruction.words[..] {
        ["bra" | "ret" | "exit" | "bar" | "barrier", ..] => true,
        ["st" | "cp", ..] | ["wmma", "store", ..] => false,
        _ => instruction
            .operands
            .iter()
            .take(1)
            .flat_map(|results| names(results))
            .any(|name| needed.contains(name)),
    }
}

/// The operands that say which bytes of global memory an instruction reaches.
fn global_address<'a, 'b>(instruction: &'b Instruction<'a>) -> Option<&'b [&'a str]> {
    match instruction.words[..] {
        [_, "shared" | "param" | "local", ..] => None,
        ["st", ..] => Some(&instruction.operands[..1]),
        ["ld", ..] | ["cp", "async", "ca" | "cg", ..] => Some(&instruction.operands[1..]),
        _ => None,
    }
}

fn names(operand: &str) -> impl Iterator<Item = &str> {
    operand
        .split(['[', ']', '{', '}', ',', '+', '|', '!', ' '])
        .filter(|name| !name.is_empty())
}
