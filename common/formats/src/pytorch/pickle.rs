//! Reads the pickle of a dictionary of tensors, without running it.
//!
//! A pickle is a program for a stack machine, and may call any Python function. This reader knows only the
//! instructions and the names that `torch.save` uses for weights. Objects refer to each other by their
//! index, so memory is linear in the input and nothing recurses. Source: Python's `pickletools`, protocol 2.

use std::collections::{BTreeMap, HashMap};

use crate::tensor::Dtype;

/// The most axes of a tensor, and the most bytes of a name. Both are copied for each tensor.
const AXIS_LIMIT: usize = 8;
const NAME_BYTES: usize = 1024;

/// Where a tensor lies in its storage, counted in numbers.
#[derive(Debug)]
pub struct View<'a> {
    pub storage: &'a str,
    pub dtype: Dtype,
    pub first: u64,
    pub shape: Vec<u64>,
    pub strides: Vec<u64>,
}

type Id = usize;

enum Object<'a> {
    /// `None`, `True` or `False`.
    Constant,
    Number(u64),
    Text(&'a str),
    Tuple(Vec<Id>),
    /// Keys and values in turn.
    Dictionary(Vec<Id>),
    /// With the arguments that it was built from.
    Tensor(Id),
    NewDictionary,
    NewTensor,
    StorageType(Dtype),
}

#[derive(Default)]
struct Machine<'a> {
    rest: &'a [u8],
    objects: Vec<Object<'a>>,
    stack: Vec<Id>,
    /// Where the unfinished collections begin on the stack.
    marks: Vec<usize>,
    memo: HashMap<u64, Id>,
    /// The name that stopped the reading.
    refused: Option<String>,
}

/// Returns the tensors by their names.
pub fn tensors(program: &[u8]) -> Result<BTreeMap<&str, View<'_>>, String> {
    let mut machine = Machine {
        rest: program,
        ..Machine::default()
    };
    machine.run().ok_or_else(|| match machine.refused {
        Some(name) => {
            format!("it needs the Python object {name:?}, and Izar runs no code of a model")
        }
        None => "its data.pkl is not a dictionary of tensors".to_owned(),
    })
}

impl<'a> Machine<'a> {
    fn run(&mut self) -> Option<BTreeMap<&'a str, View<'a>>> {
        while !self.rest.starts_with(b".") {
            self.step()?;
        }
        let Object::Dictionary(items) = &self.objects[*self.stack.last()?] else {
            return None;
        };
        let item = |[name, tensor]: &[Id; 2]| Some((self.text(*name)?, self.view(*tensor)?));
        items.as_chunks().0.iter().map(item).collect()
    }

    fn step(&mut self) -> Option<()> {
        match self.take(1)?[0] {
            // PROTO
            0x80 => _ = self.take(1)?,
            // MARK
            b'(' => self.marks.push(self.stack.len()),
            // BINPUT, LONG_BINPUT
            code @ (b'q' | b'r') => {
                let slot = self.unsigned(if code == b'q' { 1 } else { 4 })?;
                self.memo.insert(slot, *self.stack.last()?);
            }
            // BINGET, LONG_BINGET
            code @ (b'h' | b'j') => {
                let slot = self.unsigned(if code == b'h' { 1 } else { 4 })?;
                self.stack.push(*self.memo.get(&slot)?);
            }
            // SETITEM, SETITEMS
            code @ (b's' | b'u') => {
                let new = if code == b's' {
                    self.pop(2)?
                } else {
                    self.pop_marked()?
                };
                let Object::Dictionary(items) = &mut self.objects[*self.stack.last()?] else {
                    return None;
                };
                items.extend(new);
            }
            // BUILD, which only attaches the versions of modules.
            b'b' => _ = self.stack.pop()?,
            // BINPERSID: the tuple that describes a storage stands for it.
            b'Q' => {}
            code => {
                let object = self.create(code)?;
                self.stack.push(self.objects.len());
                self.objects.push(object);
            }
        }
        Some(())
    }

    fn create(&mut self, code: u8) -> Option<Object<'a>> {
        Some(match code {
            b'N' | 0x88 | 0x89 => Object::Constant,
            b'K' => Object::Number(self.unsigned(1)?),
            b'M' => Object::Number(self.unsigned(2)?),
            b'J' => Object::Number(self.unsigned(4)?),
            0x8a => {
                let bytes = self.unsigned(1)?;
                Object::Number(self.unsigned(bytes as usize)?)
            }
            b'X' => {
                let bytes = self.unsigned(4)?;
                Object::Text(str::from_utf8(self.take(bytes as usize)?).ok()?)
            }
            b')' => Object::Tuple(Vec::new()),
            0x85..=0x87 => Object::Tuple(self.pop(usize::from(code - 0x84))?),
            b't' => Object::Tuple(self.pop_marked()?),
            b'}' => Object::Dictionary(Vec::new()),
            b'c' => self.global()?,
            // REDUCE, which calls a function.
            b'R' => {
                let arguments = self.stack.pop()?;
                match self.objects[self.stack.pop()?] {
                    Object::NewDictionary => Object::Dictionary(Vec::new()),
                    Object::NewTensor => Object::Tensor(arguments),
                    _ => return None,
                }
            }
            _ => return None,
        })
    }

    fn global(&mut self) -> Option<Object<'a>> {
        Some(match (self.line()?, self.line()?) {
            ("collections", "OrderedDict") => Object::NewDictionary,
            ("torch._utils", "_rebuild_tensor_v2") => Object::NewTensor,
            ("torch", "FloatStorage") => Object::StorageType(Dtype::F32),
            ("torch", "HalfStorage") => Object::StorageType(Dtype::F16),
            ("torch", "BFloat16Storage") => Object::StorageType(Dtype::BF16),
            ("torch", "IntStorage") => Object::StorageType(Dtype::I32),
            ("torch", "LongStorage") => Object::StorageType(Dtype::I64),
            (module, name) => {
                self.refused = Some(format!("{module:.60}.{name:.60}"));
                return None;
            }
        })
    }

    fn view(&self, id: Id) -> Option<View<'a>> {
        let Object::Tensor(arguments) = self.objects[id] else {
            return None;
        };
        let [storage, first, shape, strides] = *self.tuple(arguments)?.first_chunk()?;
        let [_, kind, key] = *self.tuple(storage)?.first_chunk()?;
        let Object::StorageType(dtype) = self.objects[kind] else {
            return None;
        };
        let number = |id: &Id| match self.objects[*id] {
            Object::Number(number) => Some(number),
            _ => None,
        };
        let axes = |id| {
            self.tuple(id)
                .filter(|axes| axes.len() <= AXIS_LIMIT)?
                .iter()
                .map(number)
                .collect::<Option<Vec<_>>>()
        };
        let view = View {
            storage: self.text(key)?,
            dtype,
            first: number(&first)?,
            shape: axes(shape)?,
            strides: axes(strides)?,
        };
        (view.shape.len() == view.strides.len()).then_some(view)
    }

    fn tuple(&self, id: Id) -> Option<&[Id]> {
        match &self.objects[id] {
            Object::Tuple(items) => Some(items),
            _ => None,
        }
    }

    fn text(&self, id: Id) -> Option<&'a str> {
        match self.objects[id] {
            Object::Text(text) if text.len() <= NAME_BYTES => Some(text),
            _ => None,
        }
    }

    fn pop(&mut self, count: usize) -> Option<Vec<Id>> {
        Some(self.stack.split_off(self.stack.len().checked_sub(count)?))
    }

    fn pop_marked(&mut self) -> Option<Vec<Id>> {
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
