//! Handles model folders as they are downloaded from a hub: with the weights in several formats, with Git LFS pointers
//! instead of files, and with files that an editor on Windows has saved.

use std::io;

/// How a Git LFS pointer begins.
pub(crate) const LFS_POINTER_PREFIX: &[u8] = b"version https://git-lfs";

/// Whether a file of this name holds a checkpoint's tensors.
pub fn is_weights(name: &str) -> bool {
    name.ends_with(".safetensors") || is_pytorch(name)
}

/// Whether a file of this name is what `torch.save` writes, or a shard of that.
pub fn is_pytorch(name: &str) -> bool {
    name == "pytorch_model.bin" || (name.starts_with("pytorch_model-") && name.ends_with(".bin"))
}

/// Chooses the files with the weights of a folder that has no index, in the order of preference of
/// transformers. Variants such as `model.fp32-00001-of-00002.safetensors` repeat the same tensors.
pub fn choose_weight_files<'a>(names: &[&'a str]) -> Vec<&'a str> {
    let forms: [fn(&str) -> bool; 3] = [
        |name| name == "model.safetensors",
        |name| name.ends_with(".safetensors"),
        is_pytorch,
    ];
    let files =
        |form: fn(&str) -> bool| Vec::from_iter(names.iter().copied().filter(|name| form(name)));
    forms
        .into_iter()
        .map(files)
        .find(|files| !files.is_empty())
        .unwrap_or_default()
}

/// The content of a text file, without a byte order mark.
pub fn decode_text(bytes: &[u8]) -> io::Result<&str> {
    refuse_lfs_pointer(bytes)?;
    let text = str::from_utf8(bytes)
        .map_err(|_| io::Error::other("it is not UTF-8; save it in that encoding"))?;
    Ok(text.trim_start_matches('\u{feff}'))
}

/// Refuses a file that begins like a Git LFS pointer.
pub(crate) fn refuse_lfs_pointer(beginning: &[u8]) -> io::Result<()> {
    if beginning.starts_with(LFS_POINTER_PREFIX) {
        Err(io::Error::other(
            "it is a Git LFS pointer, not the file itself; run `git lfs pull` in its folder, or use `izar models pull`",
        ))
    } else {
        Ok(())
    }
}
