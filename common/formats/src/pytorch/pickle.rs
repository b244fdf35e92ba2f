//! Reads the pickle of a dictionary of tensors, without running it.
//!
//! A pickle is a program for a stack machine, and may call any Python function. This reader knows only the
//! instructions and the names that `torch.save` uses for weights. Objects refer to each other by their
//! index, so memory is linear in the input and nothing recurses. Source: Python's `pickletools`, protocol 2.

use std::collections::{BTreeMap, HashMap};

use crate::tensor::Dtype;

/// The most axes of a tensor, and the most bytes of a name. Both are copied for each tensor.
const MAX_PYTORCH_DIMS: usize = 8;
const MAX_PYTORCH_TENSOR_NAME_BYTES: usize = 1024;

/// Where a tensor lies in its storage, counted in elements.
#[derive(Debug)]
pub struct PytorchTensorView<'a> {
    pub storage: &'a str,
    pub dtype: Dtype,
    pub storage_offset: u64,
    pub shape: Vec<u64>,
    pub strides: Vec<u64>,
}

type PickleObjectId = usize;

enum PickleObject<'a> {
    /// `None`, `True` or `False`.
    Constant,
    Number(u64),
    Text(&'a str),
    Tuple(Vec<PickleObjectId>),
    /// Alternating keys and values.
    Dictionary(Vec<PickleObjectId>),
    /// A tensor, with the tuple of arguments that it was built from.
    Tensor(PickleObjectId),
    DictionaryConstructor,
    TensorConstructor,
    StorageType(Dtype),
}

#[derive(Default)]
struct PickleMachine<'a> {
    rest: &'a [u8],
    objects: Vec<PickleObject<'a>>,
    stack: Vec<PickleObjectId>,
    /// Where the unfinished collections begin on the stack.
    marks: Vec<usize>,
    memo: HashMap<u64, PickleObjectId>,
    /// The Python global that was refused, which stopped the reading.
    refused_global: Option<String>,
}

/// Returns the tensors by their names.
pub fn read_tensors(program: &[u8]) -> Result<BTreeMap<&str, PytorchTensorView<'_>>, String> {
    let mut machine = PickleMachine {
        rest: program,
        ..PickleMachine::default()
    };
    machine.run().ok_or_else(|| match machine.refused_global {
        Some(name) => {
            format!("it needs the Python object {name:?}, and Izar runs no code of a model")
        }
        None => "its data.pkl is not a dictionary of tensors".to_owned(),
    })
}

impl<'a> PickleMachine<'a> {
    fn run(&mut self) -> Option<BTreeMap<&'a str, PytorchTensorView<'a>>> {
        while !self.rest.starts_with(b".") {
            self.step()?;
        }
        let PickleObject::Dictionary(items) = &self.objects[*self.stack.last()?] else {
            return None;
        };
        let item =
            |[name, tensor]: &[PickleObjectId; 2]| Some((self.text(*name)?, self.view(*tensor)?));
        items.as_chunks().0.iter().map(item).collect()
    }

    fn step(&mut self) -> Option<()> {
        match self.take(1)?[0] {
            // PROTO
            0x80 => _ = self.take(1)?,
            // MARK
            b'(' => self.marks.push(self.stack.len()),
            // BINPUT, LONG_BINPUT
            opcode @ (b'q' | b'r') => {
                let slot = self.unsigned(if opcode == b'q' { 1 } else { 4 })?;
                self.memo.insert(slot, *self.stack.last()?);
            }
            // BINGET, LONG_BINGET
            opcode @ (b'h' | b'j') => {
                let slot = self.unsigned(if opcode == b'h' { 1 } else { 4 })?;
                self.stack.push(*self.memo.get(&slot)?);
            }
            // SETITEM, SETITEMS
            opcode @ (b's' | b'u') => {
                let new = if opcode == b's' {
                    self.pop(2)?
                } else {
                    self.pop_marked()?
                };
                let PickleObject::Dictionary(items) = &mut self.objects[*self.stack.last()?] else {
                    return None;
                };
                items.extend(new);
            }
            // BUILD, which only attaches the versions of modules.
            b'b' => _ = self.stack.pop()?,
            // BINPERSID: the tuple that describes a storage stands for it.
            b'Q' => {}
            opcode => {
                let object = self.create(opcode)?;
                self.stack.push(self.objects.len());
                self.objects.push(object);
            }
        }
        Some(())
    }

    fn create(&mut self, opcode: u8) -> Option<PickleObject<'a>> {
        Some(match opcode {
            b'N' | 0x88 | 0x89 => PickleObject::Constant,
            b'K' => PickleObject::Number(self.unsigned(1)?),
            b'M' => PickleObject::Number(self.unsigned(2)?),
            b'J' => PickleObject::Number(self.unsigned(4)?),
            0x8a => {
                let bytes = self.unsigned(1)?;
                PickleObject::Number(self.unsigned(bytes as usize)?)
            }
            b'X' => {
                let bytes = self.unsigned(4)?;
                PickleObject::Text(str::from_utf8(self.take(bytes as usize)?).ok()?)
            }
            b')' => PickleObject::Tuple(Vec::new()),
            0x85..=0x87 => PickleObject::Tuple(self.pop(usize::from(opcode - 0x84))?),
            b't' => PickleObject::Tuple(self.pop_marked()?),
            b'}' => PickleObject::Dictionary(Vec::new()),
            b'c' => self.global()?,
            // REDUCE, which calls a function.
            b'R' => {
                let arguments = self.stack.pop()?;
                match self.objects[self.stack.pop()?] {
                    PickleObject::DictionaryConstructor => PickleObject::Dictionary(Vec::new()),
                    PickleObject::TensorConstructor => PickleObject::Tensor(arguments),
                    _ => return None,
                }
            }
            _ => return None,
        })
    }

    fn global(&mut self) -> Option<PickleObject<'a>> {
        Some(match (self.line()?, self.line()?) {
            ("collections", "OrderedDict") => PickleObject::DictionaryConstructor,
            ("torch._utils", "_rebuild_tensor_v2") => PickleObject::TensorConstructor,
            ("torch", "FloatStorage") => PickleObject::StorageType(Dtype::F32),
            ("torch", "HalfStorage") => PickleObject::StorageType(Dtype::F16),
            ("torch", "BFloat16Storage") => PickleObject::StorageType(Dtype::BF16),
            ("torch", "IntStorage") => PickleObject::StorageType(Dtype::I32),
            ("torch", "LongStorage") => PickleObject::StorageType(Dtype::I64),
            (module, name) => {
                self.refused_global = Some(format!("{module:.60}.{name:.60}"));
                return None;
            }
        })
    }

    fn view(&self, id: PickleObjectId) -> Option<PytorchTensorView<'a>> {
        let PickleObject::Tensor(arguments) = self.objects[id] else {
            return None;
        };
        let [storage, offset, shape, strides] = *self.tuple(arguments)?.first_chunk()?;
        let [_, storage_type, key] = *self.tuple(storage)?.first_chunk()?;
        let PickleObject::StorageType(dtype) = self.objects[storage_type] else {
            return None;
        };
        let number = |id: &PickleObjectId| match self.objects[*id] {
            PickleObject::Number(number) => Some(number),
            _ => None,
        };
        let axes = |id| {
            self.tuple(id)
                .filter(|axes| axes.len() <= MAX_PYTORCH_DIMS)?
                .iter()
                .map(number)
                .collect::<Option<Vec<_>>>()
        };
        let view = PytorchTensorView {
            storage: self.text(key)?,
            dtype,
            storage_offset: number(&offset)?,
            shape: axes(shape)?,
            strides: axes(strides)?,
        };
        (view.shape.len() == view.strides.len()).then_some(view)
    }

    fn tuple(&self, id: PickleObjectId) -> Option<&[PickleObjectId]> {
        match &self.objects[id] {
            PickleObject::Tuple(items) => Some(items),
            _ => None,
        }
    }

    fn text(&self, id: PickleObjectId) -> Option<&'a str> {
        match self.objects[id] {
            PickleObject::Text(text) if text.len() <= MAX_PYTORCH_TENSOR_NAME_BYTES => Some(text),
            _ => None,
        }
    }

    fn pop(&mut self, count: usize) -> Option<Vec<PickleObjectId>> {
        Some(self.stack.split_off(self.stack.len().checked_sub(count)?))
    }

    fn pop_marked(&mut self) -> Option<Vec<PickleObjectId>> {
        let mark = self.marks.pop()?;
        self.pop(self.stack.len().checked_sub(mark)?)
    }

    fn take(&mut self, bytes: usize) -> Option<&'a [u8]> {
        self.rest.split_off(..bytes)
    }

    fn unsigned(&mut self, bytes: usize) -> Option<u64> {
        let mut number = [0; 8];
        number.get_mut(..bytes)?.copy_from_slice(self.take(bytes)?);
        Some(u64::from_le_bytes(number))
    }

    fn line(&mut self) -> Option<&'a str> {
        let end = self.rest.iter().position(|byte| *byte == b'\n')?;
        str::from_utf8(&self.take(end + 1)?[..end]).ok()
    }
}
