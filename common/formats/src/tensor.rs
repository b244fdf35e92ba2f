//! Describes a tensor in a safetensors or PyTorch file: its dtype, its shape and where its bytes are. Dtypes have the
//! names that safetensors gives them.

use std::fmt;

/// One tensor of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointTensor {
    pub name: String,
    pub dtype: Dtype,
    /// Elements along each axis, outermost first.
    pub shape: Vec<u64>,
    /// Where its bytes begin in the file.
    pub offset: u64,
    pub bytes: u64,
    /// Set for a column-major matrix: the elements from the beginning of one column to the next.
    pub(crate) column_stride: Option<u64>,
}

impl CheckpointTensor {
    /// The number of elements.
    pub fn elements(&self) -> u64 {
        self.bytes * 8 / self.dtype.bits()
    }
}

macro_rules! dtypes {
    ($($name:ident = $text:literal, $bits:literal bits;)*) => {
        /// A number format.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[allow(non_camel_case_types, reason = "the format's own names")]
        pub enum Dtype {
            $($name,)*
        }

        impl Dtype {
            /// The size of one number in bits.
            pub fn bits(self) -> u64 {
                match self {
                    $(Self::$name => $bits,)*
                }
            }
            pub(crate) fn find(name: &str) -> Option<Self> {
                match name {
                    $($text => Some(Self::$name),)*
                    _ => None,
                }
            }
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }
        }
    };
}

dtypes! {
    BOOL = "BOOL", 8 bits;
    F4 = "F4", 4 bits;
    F6_E2M3 = "F6_E2M3", 6 bits;
    F6_E3M2 = "F6_E3M2", 6 bits;
    U8 = "U8", 8 bits;
    I8 = "I8", 8 bits;
    F8_E5M2 = "F8_E5M2", 8 bits;
    F8_E4M3 = "F8_E4M3", 8 bits;
    F8_E8M0 = "F8_E8M0", 8 bits;
    F8_E4M3FNUZ = "F8_E4M3FNUZ", 8 bits;
    F8_E5M2FNUZ = "F8_E5M2FNUZ", 8 bits;
    U16 = "U16", 16 bits;
    I16 = "I16", 16 bits;
    F16 = "F16", 16 bits;
    BF16 = "BF16", 16 bits;
    U32 = "U32", 32 bits;
    I32 = "I32", 32 bits;
    F32 = "F32", 32 bits;
    C64 = "C64", 64 bits;
    U64 = "U64", 64 bits;
    I64 = "I64", 64 bits;
    F64 = "F64", 64 bits;
}

impl fmt::Display for Dtype {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
