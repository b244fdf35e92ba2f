//! The contents of a GGUF file: metadata values and ggml's tensor types.

/// A metadata value. Integers and floats keep their value, but not their width.
#[derive(Debug, Clone, PartialEq)]
pub enum GgufValue {
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    Bool(bool),
    String(String),
    Array(Vec<GgufValue>),
}

impl GgufValue {
    pub fn as_u64(&self) -> Option<u64> {
        match self {
            Self::Unsigned(n) => Some(*n),
            Self::Signed(n) => (*n).try_into().ok(),
            _ => None,
        }
    }
    pub fn as_f64(&self) -> Option<f64> {
        match self {
            Self::Float(n) => Some(*n),
            Self::Unsigned(n) => Some(*n as f64),
            Self::Signed(n) => Some(*n as f64),
            _ => None,
        }
    }
    pub fn as_bool(&self) -> Option<bool> {
        if let Self::Bool(b) = self {
            Some(*b)
        } else {
            None
        }
    }
    pub fn as_str(&self) -> Option<&str> {
        if let Self::String(s) = self {
            Some(s)
        } else {
            None
        }
    }
    pub fn as_array(&self) -> Option<&[GgufValue]> {
        if let Self::Array(a) = self {
            Some(a)
        } else {
            None
        }
    }
}

macro_rules! types {
    ($($name:ident = $id:literal, $text:literal, $elements:literal elements in $bytes:literal bytes;)*) => {
        /// The format of a tensor's numbers: blocks with a fixed number of elements and bytes,
        /// along the innermost axis.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[allow(non_camel_case_types, reason = "ggml's own names")]
        pub enum GgmlType {
            $($name,)*
        }

        impl GgmlType {
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// Finds the type for an id, if its size is known.
            pub fn from_id(id: u32) -> Option<Self> {
                match id {
                    $($id => Some(Self::$name),)*
                    _ => None,
                }
            }
            /// The id used in files (`enum ggml_type`).
            pub fn id(self) -> u32 {
                match self {
                    $(Self::$name => $id,)*
                }
            }
            pub fn block_elements(self) -> u64 {
                match self {
                    $(Self::$name => $elements,)*
                }
            }
            pub fn block_bytes(self) -> u64 {
                match self {
                    $(Self::$name => $bytes,)*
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

types! {
    F32 = 0, "F32", 1 elements in 4 bytes;
    F16 = 1, "F16", 1 elements in 2 bytes;
    Q4_0 = 2, "Q4_0", 32 elements in 18 bytes;
    Q4_1 = 3, "Q4_1", 32 elements in 20 bytes;
    Q5_0 = 6, "Q5_0", 32 elements in 22 bytes;
    Q5_1 = 7, "Q5_1", 32 elements in 24 bytes;
    Q8_0 = 8, "Q8_0", 32 elements in 34 bytes;
    Q2_K = 10, "Q2_K", 256 elements in 84 bytes;
    Q3_K = 11, "Q3_K", 256 elements in 110 bytes;
    Q4_K = 12, "Q4_K", 256 elements in 144 bytes;
    Q5_K = 13, "Q5_K", 256 elements in 176 bytes;
    Q6_K = 14, "Q6_K", 256 elements in 210 bytes;
    IQ4_NL = 20, "IQ4_NL", 32 elements in 18 bytes;
    IQ4_XS = 23, "IQ4_XS", 256 elements in 136 bytes;
    I32 = 26, "I32", 1 elements in 4 bytes;
    BF16 = 30, "BF16", 1 elements in 2 bytes;
    MXFP4 = 39, "MXFP4", 32 elements in 17 bytes;
}

/// ggml's other types, by id. Such files are valid, but not supported here.
const UNSUPPORTED_GGML_TYPES: &[(u32, &str)] = &[
    (9, "Q8_1"),
    (15, "Q8_K"),
    (16, "IQ2_XXS"),
    (17, "IQ2_XS"),
    (18, "IQ3_XXS"),
    (19, "IQ1_S"),
    (21, "IQ3_S"),
    (22, "IQ2_S"),
    (24, "I8"),
    (25, "I16"),
    (27, "I64"),
    (28, "F64"),
    (29, "IQ1_M"),
    (34, "TQ1_0"),
    (35, "TQ2_0"),
    (40, "NVFP4"),
    (41, "Q1_0"),
];

/// The name of an unsupported type.
pub(super) fn unsupported_name(id: u32) -> String {
    let known = UNSUPPORTED_GGML_TYPES
        .iter()
        .find(|(other, _)| *other == id);
    known.map_or_else(
        || format!("the unknown ggml type {id}"),
        |(_, name)| (*name).to_owned(),
    )
}

/// The names of the supported types, for error messages.
pub(super) fn supported_names() -> String {
    GgmlType::ALL
        .iter()
        .map(|kind| kind.name())
        .collect::<Vec<_>>()
        .join(", ")
}

impl std::fmt::Display for GgmlType {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}
